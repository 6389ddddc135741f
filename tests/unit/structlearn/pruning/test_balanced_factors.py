"""The default factors of `norm`, which spare an output layer with many outputs."""

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods
from structlearn.pruning.norm_pruner import PENALTIES

X = torch.ones(2, 3)


def prepared(outputs, *others, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 16), nn.ReLU(), nn.Linear(16, outputs))
    run = structlearn.prepare(model, methods.norm(**{"strength": 0.001} | options), *others, example=X, steps=100)
    run.optimizer()
    return run


def pulls(run):
    weights = [each for name, each in run.model.named_parameters() if name.endswith("weight")]
    return torch.autograd.grad(run.pruner.penalty(), weights)


@pytest.mark.parametrize("penalty", PENALTIES)
@pytest.mark.parametrize(("outputs", "factor"), [(4, 1), (10, 1), (1000, 0.01)])
def test_only_the_output_layers_penalty_falls_with_the_outputs(penalty, outputs, factor):
    hidden, last = pulls(prepared(outputs, penalty=penalty))
    usual_hidden, usual_last = pulls(prepared(outputs, penalty=penalty, factors="usual"))
    assert torch.equal(hidden, usual_hidden)
    torch.testing.assert_close(last, factor * usual_last, rtol=0 if factor == 1 else 1e-5, atol=0)


def test_the_outputs_of_alrao_are_those_of_one_head():
    (_, last), (_, usual) = (pulls(prepared(50, methods.alrao(), factors=each)) for each in ("balanced", "usual"))
    torch.testing.assert_close(last, usual / 5)


@pytest.mark.parametrize("saved_factors", ["usual", "balanced"])
@pytest.mark.parametrize("target", [None, {"parameters": 0.6}], ids=["strength", "target"])
def test_a_loaded_state_continues_with_its_factors(saved_factors, target):
    run = prepared(1000, target=target)
    run.load_state_dict(prepared(1000, target=target, factors=saved_factors).state_dict())
    pruner = run.pruner.method if target else run.pruner
    assert pruner.max_pressure == pytest.approx({"usual": 1, "balanced": 0.03}[saved_factors])
