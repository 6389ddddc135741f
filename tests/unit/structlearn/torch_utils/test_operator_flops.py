"""Complex weights, FFTs and derivatives in a forward pass, against counts by hand."""

import pytest
import torch
from torch import fft, nn

import structlearn
from structlearn import methods
from structlearn.structure import Structure
from structlearn.torch_utils.flop_count import count_flops, flops_by_module
from structlearn.torch_utils.weight_count import count_weights


class Spectral(nn.Module):
    def __init__(self, *, as_pairs=False):
        super().__init__()
        weight = torch.rand(4, 3, 9, dtype=torch.cfloat)
        self.weight = nn.Parameter(torch.view_as_real(weight).clone() if as_pairs else weight)

    def forward(self, x):
        weight = self.weight if self.weight.is_complex() else torch.view_as_complex(self.weight)
        return fft.irfft(torch.einsum("bix,iox->box", fft.rfft(x), weight), n=x.shape[-1])


@pytest.mark.parametrize("as_pairs", [False, True])
@pytest.mark.parametrize("on_meta", [False, True])
def test_a_fourier_layer_has_one_size_however_it_is_stored(as_pairs, on_meta):
    layer, x = Spectral(as_pairs=as_pairs), torch.ones(5, 4, 16)
    if on_meta:
        layer, x = layer.to("meta"), x.to("meta")
    assert count_weights(layer.parameters()) == 2 * 4 * 3 * 9
    assert count_flops(layer, x) == (4 + 3) * 2.5 * 16 * 4 + 8 * 4 * 3 * 9


class Transform(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


@pytest.mark.parametrize(
    ("function", "dtype", "flops"),
    [
        (fft.fft, torch.cfloat, 3 * 4 * 5 * 8 * 3),
        (fft.ifft2, torch.cfloat, 3 * 5 * 32 * 5),
        (fft.rfft2, torch.float, 3 * 2.5 * 32 * 5),
        (lambda x: fft.irfft2(x, s=(4, 16)), torch.cfloat, 3 * 2.5 * 64 * 6),
        (lambda x: x @ x.mT, torch.cfloat, 3 * 8 * 4 * 4 * 8),
    ],
)
def test_transforms_and_complex_products(function, dtype, flops):
    assert count_flops(Transform(function), torch.ones(2, 3, 4, 8, dtype=dtype)) == flops


class Field(nn.Module):
    def __init__(self):
        super().__init__()
        self.energy = nn.Sequential(nn.Linear(3, 32), nn.SiLU(), nn.Linear(32, 32), nn.SiLU(), nn.Linear(32, 1))

    def forward(self, x):
        x = x.detach().requires_grad_()
        return -torch.autograd.grad(self.energy(x).sum(), x, create_graph=self.training)[0]


class FieldWithGradients(Field):
    forward = torch.enable_grad()(Field.forward)


def test_a_complex_convolution_is_three_real_ones():
    assert count_flops(nn.Conv1d(2, 3, 1, dtype=torch.cfloat), torch.ones(1, 2, 5, dtype=torch.cfloat)) == 3 * 2 * 30


def test_a_derivative_leaves_the_units_of_an_energy_as_they_are():
    field, x = FieldWithGradients(), torch.ones(2, 3)
    found = [(axis.tensor.removeprefix("energy."), axis.axis, axis.role) for axis in Structure(field, x).axes]
    assert found == [(axis.tensor, axis.axis, axis.role) for axis in Structure(field.energy, x).axes]


def test_a_derivative_counts_for_the_layer_that_it_passes():
    counts = flops_by_module(FieldWithGradients(), torch.ones(4, 3))
    expected = {"energy.0": 4 * 3 * 32, "energy.2": 4 * 32 * 32, "energy.4": 4 * 32}
    assert {name: count for name, count in counts.items() if count} == expected


@pytest.mark.parametrize("build", [Field, FieldWithGradients])
def test_a_force_field_is_pruned_to_a_flop_budget(build):
    x = torch.randn(16, 3)
    run = structlearn.prepare(build(), methods.budget(flops=0.25), example=x[:2], task="regression", steps=12)
    optimizer = run.optimizer(torch.optim.Adam)
    for _ in range(12):
        run.loss(run.model(x), -x).backward()
        optimizer.step()
        optimizer.zero_grad()
    second, first = run.export_model().energy[2].weight.shape
    assert 0.15 < (3 * first + first * second + second) / (3 * 32 + 32 * 32 + 32) <= 0.25
