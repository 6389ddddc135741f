"""Small transformers of several families, each with an example. Each layer has four heads, or groups of them."""

import pytest
import torch
from devices import DEVICE
from torch import nn
from torch.nn import functional

TOKENS = torch.randint(3, 50, (2, 7), generator=torch.Generator().manual_seed(0)).to(DEVICE)
MASK = (torch.arange(7) < torch.tensor([[5], [7]])).long().to(DEVICE)
TEXT = {"input_ids": TOKENS, "attention_mask": MASK}
IMAGES = {"pixel_values": torch.randn(2, 3, 16, 16, generator=torch.Generator().manual_seed(0)).to(DEVICE)}
SIZES = {"hidden_size": 32, "num_hidden_layers": 3, "num_attention_heads": 4, "intermediate_size": 128}
TEXT_SIZES = SIZES | {"vocab_size": 50, "max_position_embeddings": 16}
BART_SIZES = {"layers": 1, "attention_heads": 4, "ffn_dim": 128}
FAMILIES = {
    "bert": ("BertForSequenceClassification", TEXT_SIZES, TEXT),
    "gpt2": ("GPT2LMHeadModel", {"n_embd": 32, "n_layer": 3, "n_head": 4, "vocab_size": 50, "n_positions": 16}, TEXT),
    "llama": (
        "LlamaForCausalLM",
        TEXT_SIZES | {"num_attention_heads": 8, "head_dim": 4, "num_key_value_heads": 4, "tie_word_embeddings": True},
        TEXT,
    ),
    "one key": ("LlamaForCausalLM", TEXT_SIZES | {"num_key_value_heads": 1}, TEXT),
    "phi3": ("Phi3ForCausalLM", TEXT_SIZES | {"pad_token_id": 0}, TEXT),
    "bart": (
        "BartForConditionalGeneration",
        {"d_model": 32, "vocab_size": 50, "max_position_embeddings": 16}
        | {f"{side}coder_{key}": size for side in ("en", "de") for key, size in BART_SIZES.items()},
        TEXT,
    ),
    "t5": (
        "T5ForConditionalGeneration",
        {"d_model": 32, "d_kv": 8, "d_ff": 128, "num_layers": 3, "num_heads": 4, "vocab_size": 50},
        TEXT | {"decoder_input_ids": TOKENS[:, :5]},
    ),
    "vit": ("ViTForImageClassification", SIZES | {"image_size": 16, "patch_size": 8}, IMAGES),
    "swin": (
        "SwinForImageClassification",
        {"image_size": 16, "patch_size": 2, "embed_dim": 32, "depths": [2, 2], "num_heads": [4, 4], "window_size": 4},
        IMAGES,
    ),
    "bloom": ("BloomForCausalLM", {"hidden_size": 32, "n_layer": 3, "n_head": 4, "vocab_size": 50}, TEXT),
}


class Layer(nn.Module):
    """Attention as people write it. `how` says where its sizes come from."""

    def __init__(self, how="attributes", width=32, heads=4):
        super().__init__()
        self.how, self.heads, self.head_dim, self.inner, self.width = how, heads, width // heads, width, width
        self.norm, self.qkv, self.out = nn.LayerNorm(width), nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.mlp = nn.Sequential(nn.RMSNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))

    def forward(self, x):
        batch, length, width = x.shape
        assert width == self.width
        heads = 4 if self.how == "literal" else self.heads
        fused = self.qkv(self.norm(x)).view(batch, length, 3, heads, self.head_dim)
        mixed = functional.scaled_dot_product_attention(*fused.permute(2, 0, 3, 1, 4)).transpose(1, 2)
        x = x + self.out(mixed.reshape(batch, length, width if self.how == "shape" else self.inner))
        return x + self.mlp(x)


def stack(*layers, width=32):
    return nn.Sequential(nn.Embedding(50, width), *layers, nn.LayerNorm(width), nn.Linear(width, 5))


def transformer(name):
    """Return a model in evaluation mode, and its example."""
    torch.manual_seed(0)
    if name == "plain":
        return stack(Layer(), Layer(), Layer()).eval(), TOKENS
    if name == "torch":
        return stack(nn.TransformerEncoder(nn.TransformerEncoderLayer(32, 4, 128, batch_first=True), 3)).eval(), TOKENS
    class_name, sizes, example = FAMILIES[name]
    kind = getattr(pytest.importorskip("transformers"), class_name)
    return kind(kind.config_class(**sizes)).eval(), example


def logits(model, example):
    return model(**example).logits if isinstance(example, dict) else model(example)


def count(model):
    return sum(each.numel() for each in model.parameters())
