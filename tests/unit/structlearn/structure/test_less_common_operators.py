"""Operators between two layers: a cut through them is exact, or the reason against it is true."""

import pytest
import torch
from torch import nn
from torch.nn import functional

from structlearn.structure import Plan, Structure
from structlearn.structure.verify import outgoing_entries, zero_entries

X = torch.randn(5, 3, 4, 4, generator=torch.Generator().manual_seed(0))


class Probe(nn.Module):
    def __init__(self, function, layer=None):
        super().__init__()
        self.first, self.head = nn.Conv2d(3, 12, 1), nn.LazyLinear(2)
        self.function, self.layer = function, layer
        self(X)

    def forward(self, x):
        return self.head(self.function(self.first(x), x, self.layer).flatten(1))


def fill(x, *_):
    outputs = x.new_zeros(len(x), 4, x.shape[1])
    for step in range(4):
        outputs[:, step] = x[:, :, step, 0]
    return outputs


CASES = {
    "loop": [fill],
    "trilinear": [lambda x, *_: functional.interpolate(x[..., None], scale_factor=2, mode="trilinear")],
    "antialias": [lambda x, *_: functional.interpolate(x, 3, mode="bilinear", antialias=True)],
    "unpool": [lambda x, *_: functional.max_unpool2d(*functional.max_pool2d(x, 2, return_indices=True), 2)],
    "grid": [lambda x, given, _: functional.grid_sample(x, given[..., :2], align_corners=True)],
    "unshuffle": [lambda x, *_: functional.pixel_unshuffle(x, 2)],
    "patches": [lambda x, *_: functional.unfold(x, 2)],
    "windows": [lambda x, *_: x.unfold(-2, 2, 1)],
    "order": [lambda x, *_: x.sort(2)[0].cummax(3)[0].median(2)[0]],
    "mish": [lambda x, *_: functional.mish(x, inplace=True)],
    "bilinear": [lambda x, given, layer: layer(x.mean((2, 3)), given[:, 0, 0]), lambda: nn.Bilinear(12, 4, 8)],
    "bag": [
        lambda x, given, bag: x.mean((2, 3)) + bag(given[:, 0, 0].gt(0).long()),
        lambda: nn.EmbeddingBag(2, 12),
    ],
}


@pytest.mark.parametrize("name", CASES)
def test_a_cut_equals_a_mask_and_needs_the_width_among_the_units(name):
    function, *layers = CASES[name]
    model = Probe(function, *[create() for create in layers])
    assert not Structure(model, X, ["channels", "heads"]).widths
    structure = Structure(model, X)
    plan = Plan({name: tuple(range(1, width, 2)) for name, width in structure.widths.items()})
    zero_entries(outgoing_entries(structure, plan))
    masked = model(X)
    structure.apply(plan)
    assert model.first.out_channels == 6
    torch.testing.assert_close(model(X), masked)


def test_circular_padding_of_the_input_fixes_nothing():
    model = nn.Sequential(nn.Conv2d(3, 8, 3, padding=1, padding_mode="circular"), nn.Conv2d(8, 2, 1))
    structure = Structure(model, X)
    assert (structure.widths, structure.failed) == ({"0": 8}, {})


@pytest.mark.parametrize("normalize", [nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm])
def test_spectral_normalization_is_named(normalize):
    convolution = Probe(lambda x, _, layer: layer(x), normalize(nn.Conv2d(12, 8, 3)))
    linear = Probe(lambda x, _, layer: layer(x.mean((2, 3))), normalize(nn.Linear(12, 8)))
    for model in (convolution, linear):
        assert "spectral normalization" in Structure(model, X).fixed["first"]
