"""The option `norm`: BatchNorm, LayerNorm or none, for the same weights."""

import pytest
import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from structlearn.models import MODELS, build

SHAPE = (1, 32, 32)


def made(name, **options):
    torch.manual_seed(0)
    return build(name, SHAPE, 5, width=1 / 16, **options)


def count(net, kind):
    return sum(isinstance(layer, kind) for layer in net.modules())


@pytest.mark.parametrize("name", sorted(MODELS.keys() - {"lstm", "vit", "gpt", "llama"}))
def test_each_norm_takes_the_same_places_and_only_batch_mixes_samples(name):
    batch, layer, none = (made(name, norm=norm) for norm in ("batch", "layer", "none"))
    assert count(batch, _BatchNorm) == count(layer, nn.LayerNorm | nn.GroupNorm) > 0
    assert count(layer, _BatchNorm) == count(none, _BatchNorm | nn.LayerNorm | nn.GroupNorm) == 0
    assert all(each.bias is not None for each in none.modules() if isinstance(each, nn.Conv2d))
    assert torch.equal(batch.head.weight, layer.head.weight)
    assert torch.equal(batch.head.weight, none.head.weight)
    x = torch.randn(3, *SHAPE)
    with torch.no_grad():
        for net in (layer, none):
            torch.testing.assert_close(net(x[:1]), net(x)[:1], rtol=1e-3, atol=1e-3)


@pytest.mark.parametrize(
    ("name", "norm", "earlier"), [("vgg11", "batch", {}), ("lenet", "none", {}), ("mlp", "batch", {"batch_norm": True})]
)
def test_a_networks_own_norm_changes_nothing(name, norm, earlier):
    torch.testing.assert_close(made(name, norm=norm).state_dict(), made(name, **earlier).state_dict(), rtol=0, atol=0)


def test_layer_norm_of_a_map_is_over_all_channels_and_positions():
    first, x = made("vgg11", norm="layer").features[0], torch.randn(2, *SHAPE)
    maps = first[0](x)
    torch.testing.assert_close(first[1](maps), nn.functional.layer_norm(maps, maps.shape[1:]))


def test_sixteen_residual_blocks_without_norms_keep_the_signals_size():
    """With He's start alone each would double the variance: 256 times the size."""
    assert 0.1 < made("resnet50", norm="none").features(torch.randn(4, *SHAPE)).square().mean().sqrt() < 10


def test_mistakes_are_told():
    with pytest.raises(ValueError, match="norm"):
        made("mlp", norm="group")
    with pytest.raises(ValueError, match="contradicts batch_norm=True"):
        made("mlp", norm="layer", batch_norm=True)
    with pytest.raises(ValueError, match="no place for one"):
        build("lstm", (6,), 5, norm="layer")
