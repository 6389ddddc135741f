"""Targets that are probabilities of classes, as mixed images have them, with every method."""

import pytest
import torch
from torch import nn
from torch.nn.functional import one_hot

import structlearn
from structlearn import methods
from structlearn.methods.method import Method

ALL = sorted(
    name for name, each in vars(methods).items() if isinstance(each, type) and issubclass(each, Method) and each.name
)
NEEDED = {
    "bn_lasso": {"strength": 0.001},
    "norm": {"strength": 0.001},
    "budget": {"flops": 0.5},
    "distill": {"teacher": nn.Linear(6, 3)},
    "swa": {"steps": 2},
    "gossip": {"rho": 0.5},
    "local_sgd": {"tau": 2},
}
"""Options without a default."""


def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))


@pytest.mark.parametrize("name", ALL)
def test_one_class_with_probability_1_is_that_class(name: str) -> None:
    x, classes = torch.randn(16, 6), torch.arange(16) % 3
    trained = []
    for targets in (classes, one_hot(classes, 3).float()):
        method = getattr(methods, name)(**NEEDED.get(name, {}))
        run = structlearn.prepare(network(), method, batches=[(x, targets)], samples=16, steps=400, seed=0)
        optimizer = run.optimizer()
        for _ in range(3):
            run.loss(run.model(x), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
        trained.append(run.model.state_dict())
    torch.testing.assert_close(*trained, rtol=1e-3, atol=1e-5)


def test_reves_term_is_the_mean_over_the_classes_probabilities() -> None:
    x, one, other = torch.randn(8, 6), torch.randint(3, (8,)), torch.randint(3, (8,))
    terms = []
    for targets in (one, other, 0.4 * one_hot(one, 3) + 0.6 * one_hot(other, 3)):
        run = structlearn.prepare(network(), methods.reve(strength=1.0))
        run.model(x)
        torch.manual_seed(1)
        terms.append(run.regularizers.each[0].loss(targets))
    torch.testing.assert_close(terms[2], 0.4 * terms[0] + 0.6 * terms[1])
