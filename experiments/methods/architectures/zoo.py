"""Published architectures at a reduced size, with random weights. A library is imported when a model needs it."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import scaled_dot_product_attention

WIDTH: Final = 128
HEADS: Final = 8
LAYERS: Final = 3
POSITIONS: Final = 32
CLASSES: Final = 10
BATCH_SIZE: Final = 2

Inputs = dict[str, Tensor] | Tensor


class Architecture(NamedTuple):
    """How to build a model and a batch for it."""

    build: Callable[..., nn.Module]
    """Takes the size of the vocabulary if the model has `embeddings`."""
    inputs: Callable[[], Inputs]
    embeddings: int = 0
    """The percentage of parameters that grow with the vocabulary, as in the published model."""
    is_plain: bool = True
    """Whether it is a transformer of one width, without convolutional stages."""


class NanoBlock(nn.Module):
    """The block of nanoGPT."""

    def __init__(self) -> None:
        super().__init__()
        self.n_head, self.n_embd = HEADS, WIDTH
        self.norm, self.c_attn, self.c_proj = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x: Tensor) -> Tensor:
        """Add causal attention, then the MLP."""
        batch, length, width = x.size()
        parts = self.c_attn(self.norm(x)).split(self.n_embd, dim=2)
        q, k, v = (each.view(batch, length, self.n_head, width // self.n_head).transpose(1, 2) for each in parts)
        attended = scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.c_proj(attended.transpose(1, 2).contiguous().view(batch, length, width))
        return x + self.mlp(x)


class LanguageModel(nn.Module):
    """Learned positions and a tied output layer around `body`."""

    def __init__(self, body: nn.Module, vocabulary: int) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(vocabulary, WIDTH), nn.Embedding(POSITIONS, WIDTH)
        self.body, self.norm, self.head = body, nn.LayerNorm(WIDTH), nn.Linear(WIDTH, vocabulary, bias=False)
        self.tokens.weight = self.head.weight

    def forward(self, ids: Tensor) -> Tensor:
        """Return the logits of every position."""
        return self.head(self.norm(self.body(self.tokens(ids) + self.positions(torch.arange(ids.shape[1])))))


def nanogpt(vocabulary: int) -> nn.Module:
    return LanguageModel(nn.Sequential(*(NanoBlock() for _ in range(LAYERS))), vocabulary)


def transformer_encoder(vocabulary: int) -> nn.Module:
    layer = nn.TransformerEncoderLayer(WIDTH, HEADS, 4 * WIDTH, batch_first=True)
    return LanguageModel(nn.TransformerEncoder(layer, LAYERS), vocabulary)


def from_torchvision(name: str) -> nn.Module:
    from torchvision import models

    if name == "resnet":
        block, norm = models.resnet.BasicBlock, partial(nn.GroupNorm, 32)
        return models.ResNet(block, [1, 1, 1, 1], CLASSES, norm_layer=norm)
    if name == "convnext":
        stages = [models.convnext.CNBlockConfig(*each) for each in ((32, 64, 1), (64, 128, 2), (128, None, 1))]
        return models.ConvNeXt(stages, num_classes=CLASSES)
    if name == "swin":
        return models.SwinTransformer([2, 2], 64, [2, 2], [4, 8], [4, 4], num_classes=CLASSES)
    model = models.VisionTransformer(32, 4, LAYERS, HEADS, WIDTH, 4 * WIDTH, num_classes=CLASSES)
    model.heads.head.reset_parameters()  # it starts at zero
    return model


def from_timm(name: str) -> nn.Module:
    from timm import models

    if name == "swin":
        return models.SwinTransformer(
            32, 2, num_classes=CLASSES, embed_dim=64, depths=(2, 2), num_heads=(4, 8), window_size=4
        )
    return models.VisionTransformer(32, 4, num_classes=CLASSES, embed_dim=WIDTH, depth=LAYERS, num_heads=HEADS)


def hugging_face(name: str, **settings: Any) -> Callable[..., nn.Module]:
    """Return a function that builds this class of transformers."""

    def build(vocabulary: int | None = None) -> nn.Module:
        import transformers

        transformers.logging.set_verbosity_error()
        kind, given = getattr(transformers, name), dict(settings)
        if vocabulary and "text_config" in given:
            given["text_config"] = given["text_config"] | {"vocab_size": vocabulary}
        elif vocabulary:
            given["vocab_size"] = vocabulary
        return kind(kind.config_class(**given))

    return build


def ids() -> Tensor:
    return torch.randint(3, 50, (BATCH_SIZE, 7))


def images(size: int = 32) -> Tensor:
    return torch.randn(BATCH_SIZE, 3, size, size)


def text() -> Inputs:
    mask = torch.ones(BATCH_SIZE, 7, dtype=torch.long)
    mask[0, -2:] = 0
    return {"input_ids": ids(), "attention_mask": mask}


def two_texts() -> Inputs:
    return text() | {"decoder_input_ids": ids()[:, :5]}


def pixels(size: int = 32) -> Inputs:
    return {"pixel_values": images(size)}


def speech() -> Inputs:
    return {"input_features": torch.randn(BATCH_SIZE, 16, 2 * POSITIONS), "decoder_input_ids": ids()}


def waveform() -> Inputs:
    return {"input_values": torch.randn(BATCH_SIZE, 4000)}


SHAPE: Final = {"hidden_size": WIDTH, "num_hidden_layers": LAYERS, "num_attention_heads": HEADS}
TOKENS: Final = {"pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
TEXT: Final = SHAPE | TOKENS | {"max_position_embeddings": POSITIONS}
LABELS: Final = {"num_labels": CLASSES}
VISION: Final = SHAPE | LABELS | {"image_size": 32, "patch_size": 4}
TIED: Final = TEXT | {"tie_word_embeddings": True}
ENCODER_DECODER: Final = (
    TOKENS
    | {"d_model": WIDTH, "decoder_start_token_id": 1}
    | {
        f"{half}_{key}": value
        for half in ("encoder", "decoder")
        for key, value in (("layers", 2), ("attention_heads", HEADS), ("ffn_dim", 4 * WIDTH))
    }
)

# fmt: off
DEVELOPMENT: Final = {
    "resnet_groupnorm": Architecture(partial(from_torchvision, "resnet"), partial(images, 64), is_plain=False),
    "convnext": Architecture(partial(from_torchvision, "convnext"), images, is_plain=False),
    "vit_torchvision": Architecture(partial(from_torchvision, "vit"), images),
    "vit_timm": Architecture(partial(from_timm, "vit"), images),
    "vit_hf": Architecture(hugging_face("ViTForImageClassification", **VISION, intermediate_size=512), pixels),
    "dinov2": Architecture(hugging_face("Dinov2ForImageClassification", **VISION), pixels),
    "swin_torchvision": Architecture(partial(from_torchvision, "swin"), images, is_plain=False),
    "swin_timm": Architecture(partial(from_timm, "swin"), images, is_plain=False),
    "swin_hf": Architecture(hugging_face(
        "SwinForImageClassification", **LABELS, image_size=32, patch_size=2, embed_dim=64, depths=[2, 2],
        num_heads=[4, 8], window_size=4), pixels, is_plain=False),
    "bert": Architecture(hugging_face(
        "BertForSequenceClassification", **TEXT, **LABELS, intermediate_size=512), text, 21),
    "distilbert": Architecture(hugging_face(
        "DistilBertForSequenceClassification", **TEXT, **LABELS, hidden_dim=512), text, 35),
    "gpt2": Architecture(hugging_face("GPT2LMHeadModel", **TEXT), text, 31),
    "llama": Architecture(hugging_face(
        "LlamaForCausalLM", **TIED, intermediate_size=512, num_key_value_heads=2), text, 21),
    "qwen2": Architecture(hugging_face(
        "Qwen2ForCausalLM", **TIED | {"hidden_size": 112, "num_attention_heads": 14}, intermediate_size=608,
        num_key_value_heads=2), text, 28),
    "qwen3": Architecture(hugging_face(
        "Qwen3ForCausalLM", **TIED, intermediate_size=384, num_key_value_heads=4, head_dim=32), text, 26),
    "mistral": Architecture(hugging_face(
        "MistralForCausalLM", **TEXT, intermediate_size=448, num_key_value_heads=2), text, 4),
    "bloom": Architecture(hugging_face("BloomForCausalLM", **SHAPE, **TOKENS), text, 30),
    "t5": Architecture(hugging_face(
        "T5ForConditionalGeneration", d_model=WIDTH, d_kv=16, d_ff=512, num_layers=2, num_heads=HEADS), two_texts, 11),
    "whisper": Architecture(hugging_face(
        "WhisperForConditionalGeneration", **ENCODER_DECODER, num_mel_bins=16, max_source_positions=POSITIONS,
        max_target_positions=POSITIONS), speech, 16),
    "nanogpt": Architecture(nanogpt, ids, 31),
    "transformer_encoder": Architecture(transformer_encoder, ids, 21),
}
HELD_OUT: Final = {
    "deberta_v2": Architecture(hugging_face(
        "DebertaV2ForSequenceClassification", **TEXT, **LABELS, intermediate_size=512, pooler_hidden_size=WIDTH,
        relative_attention=True, position_buckets=16, pos_att_type=["p2c", "c2p"], share_att_key=True,
        norm_rel_ebd="layer_norm", position_biased_input=False, conv_kernel_size=3, conv_act="gelu"), text, 22),
    "modernbert": Architecture(hugging_face(
        "ModernBertForSequenceClassification", **TEXT, **LABELS, intermediate_size=192, cls_token_id=1,
        sep_token_id=2), text, 26),
    "opt": Architecture(hugging_face("OPTForCausalLM", **TEXT, ffn_dim=512, word_embed_proj_dim=WIDTH), text, 31),
    "gpt_neox": Architecture(hugging_face("GPTNeoXForCausalLM", **TEXT, intermediate_size=512), text, 15),
    "phi3": Architecture(hugging_face("Phi3ForCausalLM", **TEXT, intermediate_size=344), text, 5),
    "gemma2": Architecture(hugging_face(
        "Gemma2ForCausalLM", **TEXT, intermediate_size=512, num_key_value_heads=4, head_dim=16,
        query_pre_attn_scalar=16), text, 23),
    "bart": Architecture(hugging_face(
        "BartForConditionalGeneration", **ENCODER_DECODER, max_position_embeddings=POSITIONS), two_texts, 28),
    "clip": Architecture(hugging_face(
        "CLIPModel", projection_dim=WIDTH, text_config=TEXT | {"num_hidden_layers": 2, "intermediate_size": 512},
        vision_config=VISION | {"num_hidden_layers": 2, "hidden_size": 192, "num_attention_heads": 12,
        "intermediate_size": 768}), lambda: text() | pixels(), 17),
    "wav2vec2": Architecture(hugging_face(
        "Wav2Vec2ForCTC", **SHAPE, vocab_size=CLASSES, intermediate_size=512, conv_dim=[48] * 7,
        num_conv_pos_embeddings=32, layerdrop=0.0, mask_time_length=2), waveform, is_plain=False),
    "segformer": Architecture(hugging_face(
        "SegformerForSemanticSegmentation", **LABELS, depths=[1, 1, 1, 1]), partial(pixels, 64), is_plain=False),
}
# fmt: on
ARCHITECTURES: Final = DEVELOPMENT | HELD_OUT


def count_parameters(model: nn.Module) -> int:
    return sum(each.numel() for each in model.parameters())


def build(name: str) -> tuple[nn.Module, Inputs]:
    """Return a model and a batch. The vocabulary is odd, so that it equals no other size."""
    architecture, arguments = ARCHITECTURES[name], []
    if share := architecture.embeddings:
        small, large = (count_parameters(architecture.build(size)) for size in (100, 200))
        per_token, rest = (large - small) / 100, 2 * small - large
        arguments = [int(share / (100 - share) * rest / per_token) | 1]
    torch.manual_seed(0)
    return architecture.build(*arguments), architecture.inputs()


def logits(model: nn.Module, inputs: Inputs) -> Tensor:
    """Return the model's logits, with the classes last."""
    output = model(**inputs) if isinstance(inputs, dict) else model(inputs)
    if not isinstance(output, Tensor):
        output = output["logits_per_image" if "logits_per_image" in output else "logits"]
    return output.movedim(1, -1) if output.dim() == 4 else output
