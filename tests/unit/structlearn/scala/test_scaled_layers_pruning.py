"""Scaled networks have the units of their plain ones, their factors go with them, and cuts and new factors mix."""

import copy
from functools import cache

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from structlearn.models import MODELS, build
from structlearn.scala import Scaled, adopt, rescale
from structlearn.structure import Structure
from structlearn.structure.verify import outgoing_entries, random_plan, zero_entries
from tests.support.surgery import stir

SHAPES = {"mlp": (3, 4, 5), "lstm": (6,), "gpt": (6,), "llama": (6,), "cvnn": (3, 16, 16), "lenet": (1, 12, 12)}
BOTH = pytest.mark.parametrize("examples", [2, 64])  # few: the inputs are multiplied; many: the weights


def network(name: str, examples: int) -> tuple[nn.Module, Tensor]:
    torch.manual_seed(0)
    shape = SHAPES.get(name, (3, 32, 32) if name.startswith("vgg") else (3, 8, 8))
    model = stir(build(name, shape, 5, width=0.125)).double()
    return model, torch.randint(5, (examples, *shape)) if name in {"lstm", "gpt", "llama"} else torch.randn(
        examples, *shape
    ).double()


def scaled(model: nn.Module) -> dict[str, Scaled]:
    return {name: layer for name, layer in model.named_modules() if isinstance(layer, Scaled)}


@cache
def plain_units(name: str) -> tuple[dict[str, int], dict[str, str]]:
    """Return the widths and fixed layers of the model without scaling, which do not depend on the batch size."""
    structure = Structure(*network(name, 2))
    return structure.widths, structure.fixed


@BOTH
@pytest.mark.parametrize("name", MODELS)
def test_units_are_those_of_the_plain_network_and_factors_go_along(name: str, examples: int) -> None:
    model, example = network(name, examples)
    adopt(model, keep_function=True)
    structure = Structure(model, example)
    assert (structure.widths, structure.fixed) == plain_units(name)
    places = {(each.tensor, each.axis): each for each_set in structure.sets.values() for each in each_set.places}
    found, layers = 0, scaled(model)
    for key, layer in layers.items():
        used = places.get((f"{key}.weight", 1))
        if layer.weight.shape[1] == len(layer.scale) and used is not None:
            own = places[f"{key}.scale", 0]
            assert own.role == "along"
            assert torch.equal(own.units, used.units)
            found += 1
        sees_inputs = key == next(iter(layers))
        assert (f"{key}.scale", 0) in places or sees_inputs or len(layer.scale) == 1
    assert found or name == "lstm"


class Grouped(nn.Module):
    """A grouped convolution, and a depthwise one with two filters a channel."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Conv1d(2, 12, 3, padding=1)
        self.grouped = nn.Conv1d(12, 18, 3, padding=1, groups=3)
        self.depthwise = nn.Conv1d(18, 36, 3, padding=1, groups=18)
        self.last = nn.Linear(36, 3)

    def forward(self, x: Tensor) -> Tensor:
        return self.last(self.depthwise(self.grouped(self.first(x).relu()).relu()).relu().mean(2))


def case(name: str, examples: int) -> tuple[nn.Module, Tensor]:
    if name == "grouped":
        torch.manual_seed(0)
        return Grouped().double(), torch.randn(examples, 2, 7).double()
    return network(name, examples)


@BOTH
@pytest.mark.parametrize("name", ["grouped", "lenet", "googlenet", "mobilenet_v2", "resnet18", "densenet121"])
@torch.no_grad()
def test_after_a_cut_every_layer_has_factors_by_its_rule_and_the_function_is_kept(name: str, examples: int) -> None:
    """Wolinski 2020, section 3.4.2: units go, the scaling is computed anew, weights change so that outputs stay."""
    model, example = case(name, examples)
    adopt(model, scaling="inverse", keep_function=True)
    structure, chance = Structure(model, example), np.random.default_rng(0)
    units_before = sum(structure.widths.values())
    for _ in range(1 if name == "grouped" else 3):
        plan = random_plan(structure, chance)
        zero_entries(outgoing_entries(structure, plan))
        before = model(example)
        structure.apply(plan)
        torch.testing.assert_close(model(example), before)
        sums, targets = [], []
        for layer in scaled(model).values():
            rescale(layer, layer.sigma())
            sums.append(layer.spread(layer.scale).expand_as(layer.weight).flatten(1).square().sum(1))
            targets.append(torch.full_like(sums[-1], layer.s2))
        torch.testing.assert_close(torch.cat(sums), torch.cat(targets))
        torch.testing.assert_close(model(example), before)
    assert sum(structure.widths.values()) < units_before


def test_a_cut_network_s_factors_are_saved_and_come_back() -> None:
    model, example = network("lenet", 3)
    fresh = copy.deepcopy(model)
    structure = Structure(adopt(model, keep_function=True), example)
    structure.apply(random_plan(structure, np.random.default_rng(0)))
    again = Structure(adopt(fresh, keep_function=True), example)
    again.apply(structure.plan)
    fresh.load_state_dict(model.state_dict())
    assert torch.equal(fresh(example), model(example))
