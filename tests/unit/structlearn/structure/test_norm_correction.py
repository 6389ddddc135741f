"""Cuts under a normalization, and how much they change the output."""

import copy

import pytest
import torch
from tiny_transformers import logits, transformer
from torch import nn

from structlearn.structure import Plan, Structure, correct_normalizations
from structlearn.structure.verify import outgoing_entries, zero_entries


class OnePlusRMSNorm(nn.Module):
    """Gemma's form."""

    def __init__(self, width):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(width) / 4)

    def forward(self, x):
        return x * torch.rsqrt(x.pow(2).mean(-1, keepdim=True)) * (1 + self.weight)


def change(model, example, plan, *, corrected):
    """Return the relative change of the output by a cut of channels that no layer uses."""
    structure = Structure(copy.deepcopy(model), example)
    zero_entries(outgoing_entries(structure, plan))
    with torch.no_grad():
        before = logits(structure.model, example)
        if corrected:
            correct_normalizations(structure, plan, example)
        structure.apply(plan)
        return float((logits(structure.model, example) - before).norm() / before.norm())


@pytest.mark.parametrize("norm", [nn.RMSNorm, OnePlusRMSNorm])
def test_channels_that_are_zero_leave_an_rms_norm_without_a_trace(norm):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 16, bias=False), norm(16), nn.Linear(16, 3, bias=False))
    model[0].weight.data[4:] = 0
    example, plan = torch.randn(64, 6), Plan({"0": (3, 0, 1, 2)})
    assert change(model, example, plan, corrected=False) == pytest.approx(0.5, abs=1e-4)  # the root of 4 / 16
    assert change(model, example, plan, corrected=True) < 1e-4


@pytest.mark.parametrize(
    "layers",
    [
        lambda: [nn.Linear(64, 64), nn.LayerNorm(64), nn.Linear(64, 3)],
        lambda: [nn.Unflatten(1, (8, 8)), nn.Conv1d(8, 64, 1), nn.GroupNorm(2, 64), nn.Conv1d(64, 3, 1)],
    ],
)
def test_the_mean_and_the_variance_of_the_removed_channels_are_made_up_for(layers):
    torch.manual_seed(0)
    model, example = nn.Sequential(*layers()), torch.randn(256, 64)
    ((name, size),) = Structure(model, example).widths.items()
    model.get_submodule(name).bias.data.view(-1, size)[:, size // 2 :] += 5
    plan = Plan({name: tuple(range(size // 2))})
    # What is left is that each sample's statistics now come from 32 channels.
    assert change(model, example, plan, corrected=True) < 32**-0.5
    assert change(model, example, plan, corrected=False) > 1


def test_whole_groups_of_a_group_norm_go_without_any_change():
    torch.manual_seed(0)
    for affine in (True, False):
        model = nn.Sequential(nn.Conv1d(3, 32, 1), nn.GroupNorm(8, 32, affine=affine), nn.Conv1d(32, 3, 1))
        assert change(model, torch.randn(4, 3, 5), Plan({"0": (7, 1, 2)}), corrected=False) < 1e-5


def test_a_llama_loses_unused_channels_of_its_width_without_a_change():
    model, example = transformer("llama")
    structure = Structure(model, example)
    name = next(name for name, each in structure.sets.items() if each.is_normalized)
    for place in structure.sets[name].places:
        structure.tensors()[place.tensor].data.narrow(place.axis, 20, 12).zero_()
    plan = Plan({name: tuple(range(20))})
    assert change(model, example, plan, corrected=True) < 0.01
    assert change(model, example, plan, corrected=False) > 0.1


class ChannelsFirst(nn.LayerNorm):
    def forward(self, x):
        return super().forward(x.permute(0, 2, 3, 1)).permute(0, 3, 1, 2)


def test_a_normalization_that_permutes_is_corrected_on_images_as_wide_as_it_has_channels():
    model = nn.Sequential(nn.Conv2d(3, 8, 1), ChannelsFirst(8), nn.Conv2d(8, 2, 1))
    images, plan = torch.randn(4, 3, 8, 8), Plan({"0": (0, 1, 2, 3, 4, 5)})
    structure, twin, expected = Structure(model, images), copy.deepcopy(model), model[:2](images)[:, :6]
    correct_normalizations(structure, plan, images)
    structure.of(twin).apply(plan)
    structure.apply(plan)
    assert (model[:2](images) - expected).norm() < (twin[:2](images) - expected).norm()
