"""`llama`: against transformers' class, its start, its options and pruning."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from structlearn.models import Net, build
from structlearn.structure import Plan, Structure

TRANSFORMERS_NAMES = {
    "features.0.": "model.embed_tokens.",
    "features.1.": "model.layers.",
    "features.2.": "model.norm.",
    "attention.branch.norm.": "input_layernorm.",
    "attention.branch.heads.query.": "self_attn.q_proj.",
    "attention.branch.heads.key.": "self_attn.k_proj.",
    "attention.branch.heads.value.": "self_attn.v_proj.",
    "attention.branch.out.": "self_attn.o_proj.",
    "mlp.branch.norm.": "post_attention_layernorm.",
    "mlp.branch.hidden.gate.": "mlp.gate_proj.",
    "mlp.branch.hidden.up.": "mlp.up_proj.",
    "mlp.branch.out.": "mlp.down_proj.",
    "head.": "lm_head.",
}


def tiny(**options: Any) -> tuple[Net, Tensor]:
    torch.manual_seed(0)
    return build("llama", (9,), 11, **{"embedding": 24, "heads": 4, "layers": 2, **options}), torch.randint(11, (3, 9))


def transformers_name(name: str) -> str:
    for ours, theirs in TRANSFORMERS_NAMES.items():
        name = name.replace(ours, theirs)
    return name


@pytest.mark.parametrize(("kv_heads", "tied"), [(None, False), (2, False), (1, True)])
@torch.no_grad()
def test_logits_are_those_of_transformers(kv_heads: int | None, tied: bool) -> None:
    from transformers import LlamaConfig, LlamaForCausalLM

    model, x = tiny(kv_heads=kv_heads, tied=tied)
    for parameter in model.parameters():  # at the start, attention is nearly uniform and would hide wrong positions
        parameter.normal_(mean=float(parameter.dim() == 1), std=0.3)
    sizes = {"vocab_size": 11, "hidden_size": 24, "intermediate_size": 64, "num_hidden_layers": 2}
    heads = {"num_attention_heads": 4, "num_key_value_heads": kv_heads}
    reference = LlamaForCausalLM(LlamaConfig(**sizes, **heads, rms_norm_eps=1e-5, tie_word_embeddings=tied))
    reference.load_state_dict({transformers_name(name): each for name, each in model.state_dict().items()})
    assert sum(map(torch.numel, model.parameters())) == reference.num_parameters()
    for tokens in (x, x[:, :1], x.repeat(1, 5)):
        torch.testing.assert_close(model(tokens), reference(tokens).logits, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("tied", [False, True])
def test_matrices_start_normal_and_norms_at_one(tied: bool) -> None:
    model = build("llama", (4,), 100, layers=2, tied=tied)
    for name, parameter in model.named_parameters():
        if isinstance(model.get_submodule(name.removesuffix(".weight")), nn.RMSNorm):
            assert parameter.eq(1).all()
        else:
            assert parameter.std().item() == pytest.approx(0.02, rel=0.05)
            assert parameter.abs().max().item() > 0.05  # more than a uniform distribution reaches


@pytest.mark.parametrize(("embedding", "hidden"), [(48, 128), (64, 176), (768, 2048), (1024, 2736)])
def test_the_hidden_width_is_eight_thirds_rounded_up(embedding: int, hidden: int) -> None:
    with torch.device("meta"):
        model, _ = tiny(embedding=embedding, layers=1)
    assert model.features[1][0].mlp.branch.out.in_features == hidden


def test_width_keeps_the_size_of_heads_even() -> None:
    model, x = tiny(width=0.5)
    assert model.head.in_features == 4 * 4
    assert model(x).shape == (3, 9, 11)


def test_no_number_on_a_device_is_read() -> None:
    """On the meta device, where there are no numbers: to read one is an error."""
    model, x = tiny(kv_heads=2)
    model.to("meta")(x.to("meta")).sum().backward()
    assert all(parameter.grad is not None for parameter in model.parameters())


def test_it_compiles_to_one_graph() -> None:
    model, x = tiny(kv_heads=2, layers=1)
    torch.testing.assert_close(torch.compile(model, backend="eager", fullgraph=True)(x), model(x))


@pytest.mark.parametrize(("kv_heads", "tied"), [(4, False), (2, True)])
def test_heads_width_and_blocks_are_pruned_independently(kv_heads: int, tied: bool) -> None:
    model, x = tiny(kv_heads=kv_heads, tied=tied)
    structure = Structure(model, x)
    assert sorted(structure.widths.values()) == [kv_heads, kv_heads, 24, 64, 64]
    assert "features.1.1" in structure.blocks
    kept = {kv_heads: (1,), 24: tuple(range(7)), 64: tuple(range(10))}
    structure.apply(Plan({each: kept[width] for each, width in structure.widths.items()}))
    heads = model.features[1][0].attention.branch.heads
    assert (heads.query.weight.shape, heads.key.weight.shape) == ((6 * 4 // kv_heads, 7), (6, 7))
    assert model(x).shape == (3, 9, 11)
    assert (model.head.weight is next(model.features[0].parameters())) == tied


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"heads": 5}, "embedding=24 cannot be split among heads=5"),
        ({"heads": 8}, "multiple of 16"),
        ({"kv_heads": 3}, "kv_heads=3"),
        ({"kv_heads": 8}, "kv_heads=8"),
        ({"kv_heads": 0}, "kv_heads must be a whole number"),
        ({"norm": "layer"}, "RMSNorm"),
        ({"binarize": "features"}, "binarize"),
    ],
)
def test_unsuitable_options_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        tiny(**options)
