"""`vit` and `gpt`: against torch's own layers, causality, options, pruning and learning."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812

from structlearn.models import Net, build
from structlearn.structure import Plan, Structure

SHAPES = {"vit": (2, 4, 6), "gpt": (6,)}
BOTH = pytest.mark.parametrize("name", SHAPES)
TORCH_NAMES = {
    "attention.branch.norm.": "norm1.",
    "attention.branch.heads.qkv.": "self_attn.in_proj_",
    "attention.branch.out.": "self_attn.out_proj.",
    "mlp.branch.norm.": "norm2.",
    "mlp.branch.hidden.": "linear1.",
    "mlp.branch.out.": "linear2.",
}


def tiny(name: str, **options: Any) -> tuple[Net, Tensor]:
    torch.manual_seed(0)
    model = build(name, SHAPES[name], 5, **{"embedding": 12, "heads": 3, "layers": 2, **options})
    return model, torch.randint(5, (3, 6)) if name == "gpt" else torch.randn(3, *SHAPES[name])


@BOTH
@torch.no_grad()
def test_outputs_are_those_of_torch_s_encoder_layers(name: str) -> None:
    model, x = tiny(name)
    for parameter in model.double().parameters():
        parameter.normal_(std=0.5)
    embed, transformer = model.features[:2]
    if name == "gpt":
        hidden, mask = embed.weight[x], torch.full((6, 6), -torch.inf).triu(1).double()
    else:
        x, mask = x.double(), None
        hidden = F.linear(F.unfold(x, 2, stride=2).mT, embed.conv.weight.flatten(1), embed.conv.bias)
    hidden = hidden + transformer.positions
    for block in transformer.blocks:
        layer = nn.TransformerEncoderLayer(12, 3, 48, 0.0, "gelu", batch_first=True, norm_first=True).double()
        state = block.state_dict()
        layer.load_state_dict(
            {theirs + end: state[ours + end] for ours, theirs in TORCH_NAMES.items() for end in ("weight", "bias")}
        )
        hidden = layer(hidden, mask)
    hidden = transformer.norm(hidden)
    torch.testing.assert_close(model(x), model.head(hidden if name == "gpt" else hidden.mean(1)))


def test_gpt_s_output_depends_on_earlier_tokens_only() -> None:
    model, x = tiny("gpt")
    changed = x.clone()
    changed[:, 3] = (x[:, 3] + 1) % 5
    assert (model(changed) != model(x)).any(2).all(0).tolist() == [False] * 3 + [True] * 3
    torch.testing.assert_close(model(x[:, :3]), model(x)[:, :3], rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(
    ("sides", "patch", "patches"), [((8, 8), 2, 16), ((28, 28), 4, 49), ((9, 33), 5, 14), ((224, 224), 16, 196)]
)
def test_vit_s_patches_follow_from_the_image_and_cover_it(sides: tuple[int, int], patch: int, patches: int) -> None:
    model, x = build("vit", (1, *sides), 3, embedding=8, layers=1), torch.randn(1, 1, *sides, requires_grad=True)
    assert model.features[0].conv.kernel_size == (patch, patch)
    assert model.features[0](x).shape[1] == patches
    model(x).square().sum().backward()
    assert x.grad.count_nonzero() == x.numel()


@pytest.mark.parametrize(("name", "options"), [("vit", {}), ("gpt", {}), ("gpt", {"tied": True})])
def test_heads_width_and_blocks_are_pruned_independently(name: str, options: dict[str, Any]) -> None:
    model, x = tiny(name, **options)
    shape, structure = model(x).shape, Structure(model, x)
    assert sorted(structure.widths.values()) == [3, 3, 12, 48, 48]
    assert "features.1.blocks.1" in structure.blocks
    kept = {3: (0, 2), 12: tuple(range(7)), 48: tuple(range(10))}
    structure.apply(Plan({each: kept[width] for each, width in structure.widths.items()}))
    assert model.features[1].blocks[0].attention.branch.heads.qkv.weight.shape == (3 * 2 * 4, 7)
    assert model(x).shape == shape
    assert (model.head.weight is next(model.features[0].parameters())) == bool(options)


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("gpt", {"heads": 5}, "embedding=12 cannot be split among heads=5"),
        ("gpt", {"layers": 0}, "layers must be a whole number"),
        ("gpt", {"norm": "none"}, "norm of a transformer"),
        ("vit", {"norm": "batch"}, "norm of a transformer"),
        ("vit", {"patch": 7}, "patch=7 is larger than the images of 4 x 6 pixels"),
    ],
)
def test_unsuitable_options_are_refused(name: str, options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        tiny(name, **options)


@BOTH
def test_inputs_of_another_size_are_refused(name: str) -> None:
    model, x = tiny(name)
    with pytest.raises(ValueError, match=r"got (images of )?12 \w+, but the model was built for (at most )?6"):
        model(torch.cat([x, x], dim=-1))


@BOTH
def test_a_task_that_needs_positions_is_learned(name: str) -> None:
    """The text model repeats the previous token; the image model says which of its patches is bright."""
    model, _ = tiny(name, layers=1, embedding=24)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for _ in range(100):
        if name == "gpt":
            x = torch.randint(5, (32, 6))
            logits, y = model(x)[:, 1:].flatten(0, 1), x[:, :-1].flatten()
        else:
            y = torch.randint(5, (32,))
            logits = model(F.interpolate(F.one_hot(y, 6).view(32, 1, 2, 3).float(), scale_factor=2).expand(-1, 2, 4, 6))
        optimizer.zero_grad()
        F.cross_entropy(logits, y).backward()
        optimizer.step()
    assert (logits.argmax(1) == y).float().mean() > 0.95
