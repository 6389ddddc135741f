"""The forward pass of a pruned `nn.MultiheadAttention` is that of torch."""

import copy

import pytest
import torch
from tiny_transformers import transformer
from torch import nn

from structlearn.structure import Plan, Structure
from structlearn.torch_utils.attention import PrunedMultiheadAttention, use_prunable_attention


@pytest.mark.parametrize("batch", [(), (3,)])
@pytest.mark.parametrize("call", [{}, {"need_weights": False}, {"average_attn_weights": False}])
@pytest.mark.parametrize(
    "options",
    [{}, {"batch_first": True, "bias": False}, {"kdim": 5, "vdim": 6, "add_bias_kv": True, "add_zero_attn": True}],
)
def test_outputs_and_weights_are_those_of_torch(options, call, batch):
    torch.manual_seed(0)
    layer = nn.MultiheadAttention(8, 2, **options)
    ours = copy.deepcopy(layer)
    use_prunable_attention(ours)
    inputs = [torch.randn(*batch, *shape) for shape in ((4, 8), (7, layer.kdim), (7, layer.vdim))]
    inputs = [each.transpose(0, 1) if batch and not layer.batch_first else each for each in inputs]
    padding = (torch.arange(7) > 4).expand(*batch, 7)
    for masks in (
        {},
        {"attn_mask": torch.ones(4, 7, dtype=torch.bool).triu(1), "key_padding_mask": padding},
        {"attn_mask": torch.randn(2 * max(batch, default=1), 4, 7)},
    ):
        torch.testing.assert_close(ours(*inputs, **masks, **call), layer(*inputs, **masks, **call))


def test_a_layer_is_torchs_own_whenever_its_heads_fill_its_width():
    model, example = transformer("torch")
    structure, layer = Structure(model, example), model[1].layers[0].self_attn
    structure.apply(Plan({"1.layers.0.self_attn": (0, 3)}))
    assert (type(layer), layer.num_heads, layer.embed_dim) == (PrunedMultiheadAttention, 2, 32)
    with torch.no_grad():  # torch would take its fused kernel, and nested tensors
        model[1](torch.randn(2, 7, 32), src_key_padding_mask=(torch.arange(7) > 4).expand(2, 7))
    structure.apply(Plan({"0": tuple(range(16))}))
    assert (type(layer), layer.num_heads, layer.embed_dim) == (nn.MultiheadAttention, 2, 16)
    assert model(example).shape == (2, 7, 5)


@pytest.mark.parametrize("mask", ["key_padding_mask", "attn_mask"])
def test_an_export_with_a_mask_takes_any_batch_size(mask):
    class Masked(nn.Module):
        def __init__(self):
            super().__init__()
            self.attention = PrunedMultiheadAttention(8, 2, batch_first=True, add_bias_kv=True)

        def forward(self, x):
            padding = x[..., 0] > 0
            given = padding if mask == "key_padding_mask" else padding[:, None, None].expand(-1, 2, 4, 4).flatten(0, 1)
            return self.attention(x, x, x, need_weights=False, **{mask: given})[0]

    model, other = Masked().eval(), torch.randn(5, 4, 8)
    exported = torch.export.export(model, (torch.randn(3, 4, 8),), dynamic_shapes=({0: torch.export.Dim.DYNAMIC},))
    torch.testing.assert_close(exported.module()(other), model(other))
