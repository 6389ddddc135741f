"""Merging removed units into the remaining ones, against closed forms."""

import copy
import json

import pytest
import torch
from devices import rng_state
from torch import nn

from structlearn.pruning.cut_decision import Decision
from structlearn.structure import Plan, Structure, unit_merging
from structlearn.structure.unit_merging import merging_shifts

FIRST_FOUR = Plan({"0": (0, 1, 2, 3)})


def conv1d_of_gpt2(inputs, outputs):
    pytest.importorskip("transformers")
    from transformers.pytorch_utils import Conv1D

    return Conv1D(outputs, inputs)


def cut(model, inputs, plan=FIRST_FOUR):
    """Return a pruned copy. The decision takes the way of a lost rank's, as JSON."""
    structure = Structure(copy.deepcopy(model), inputs[:2])
    shifts = merging_shifts(structure, plan, lambda: [structure.model(each) for each in inputs.chunk(3)])
    Decision.from_dict(json.loads(json.dumps(Decision(plan, shifts).as_dict()))).shift(structure)
    structure.apply(plan)
    return structure.model


@pytest.mark.parametrize(
    ("layer", "shape"),
    [
        (nn.Linear, (5,)),
        (lambda *sizes: nn.Linear(*sizes, bias=False), (7, 5)),
        (lambda *sizes: nn.Conv1d(*sizes, 3), (5, 7)),
        (lambda *sizes: nn.Conv2d(*sizes, 3, padding=1, bias=False), (5, 6, 6)),
        (conv1d_of_gpt2, (7, 5)),
    ],
)
def test_units_that_are_multiples_of_others_are_removed_without_a_change(layer, shape):
    torch.manual_seed(0)
    model, inputs = nn.Sequential(layer(5, 6), nn.ReLU(), layer(6, 3)), torch.randn(3000, *shape)
    with torch.no_grad():
        for each in model[0].parameters():
            rows = each.t() if layer is conv1d_of_gpt2 else each
            rows[4:] = 2 * rows[:2]
    assert (cut(model, inputs)(inputs) - model(inputs)).norm() < 0.01 * model(inputs).norm()


def test_without_a_ridge_the_next_layer_is_the_least_squares_fit_of_its_old_outputs(monkeypatch):
    monkeypatch.setattr(unit_merging, "RIDGE", 0.0)
    monkeypatch.setattr(unit_merging, "MIN_RIDGE", 0.0)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 6), nn.Softplus(), nn.Linear(6, 3)).double()
    inputs = torch.randn(90, 5, dtype=torch.float64)
    remaining = nn.functional.pad(model[:2](inputs)[:, :4], (0, 1), value=1.0)
    expected = remaining @ torch.linalg.lstsq(remaining, model(inputs)).solution
    torch.testing.assert_close(cut(model, inputs)(inputs), expected)


def test_the_model_its_modes_and_the_random_numbers_are_unchanged():
    model = nn.Sequential(nn.Linear(5, 6), nn.BatchNorm1d(6), nn.Dropout(), nn.Linear(6, 3))
    inputs, state = torch.randn(30, 5), copy.deepcopy(model.state_dict())
    structure, random = Structure(model, inputs), rng_state()
    assert set(merging_shifts(structure, FIRST_FOUR, lambda: model(inputs))) == {"3.weight", "3.bias"}
    torch.testing.assert_close(model.state_dict(), state, rtol=0, atol=0)
    assert all(each.training and not each._forward_hooks for each in model.modules())
    torch.testing.assert_close(rng_state(), random)


@pytest.mark.parametrize("case", ["frozen", "too wide", "not finite", "constant", "never called"])
def test_a_layer_that_cannot_be_fitted_is_left_as_it_is(case, monkeypatch):
    model, inputs = nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 3, bias=False)), torch.randn(30, 5)
    model[2].requires_grad_(case != "frozen")
    if case == "too wide":
        monkeypatch.setattr(unit_merging, "MAX_INPUTS", 5)
    elif case == "not finite":
        inputs[3] = torch.nan
    elif case == "constant":
        for each in model[0].parameters():
            nn.init.zeros_(each)
    structure = Structure(model, inputs)
    assert merging_shifts(structure, FIRST_FOUR, lambda: case == "never called" or model(inputs)) == {}


def test_layers_may_be_fitted_in_groups_and_a_shared_bias_is_left_alone(monkeypatch):
    model = nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 3))
    model.bias, inputs = model[4].bias, torch.randn(30, 5)
    arguments = Structure(model, inputs), Plan({"0": (0, 1), "2": (2, 3)}), lambda: model(inputs)
    together = merging_shifts(*arguments)
    assert set(together) == {"2.weight", "2.bias", "4.weight"}
    monkeypatch.setattr(unit_merging, "MAX_COVARIANCE_ENTRIES", 40)
    torch.testing.assert_close(merging_shifts(*arguments), together, rtol=0, atol=0)


def test_a_mostly_frozen_model_holds_fewer_covariances_at_a_time(monkeypatch):
    monkeypatch.setattr(unit_merging, "MIN_COVARIANCE_ENTRIES", 0)
    model = nn.Sequential(nn.Linear(10, 6), nn.Tanh(), nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 1))
    inputs, outputs = torch.randn(30, 10), []
    arguments = Structure(model, inputs), Plan({"0": (0, 1), "2": (2, 3)}), lambda: outputs.append(model(inputs))
    together = merging_shifts(*arguments)
    assert len(outputs) == 1
    model[0].requires_grad_(False)
    torch.testing.assert_close(merging_shifts(*arguments), together, rtol=0, atol=0)
    assert len(outputs) == 3


def test_a_synchronized_batch_norm_uses_only_this_ranks_batch(monkeypatch):
    model, inputs = nn.Sequential(nn.Linear(5, 6), nn.BatchNorm1d(6), nn.Linear(6, 3)), torch.randn(30, 5)
    expected = merging_shifts(Structure(model, inputs), FIRST_FOUR, lambda: model(inputs))
    structure = Structure(nn.SyncBatchNorm.convert_sync_batchnorm(model), inputs)
    monkeypatch.setattr(nn.SyncBatchNorm, "forward", None)
    torch.testing.assert_close(merging_shifts(structure, FIRST_FOUR, lambda: structure.model(inputs)), expected)
    assert "forward" not in vars(structure.model[1])
