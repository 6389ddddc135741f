"""Noise and smoothness of gradients: against closed forms and brute force; and that they leave no trace."""

import itertools
import random

import numpy as np
import pytest
import torch
from devices import rng_state
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

from structlearn import sparse
from structlearn.gradients import sample_variance, smoothness
from structlearn.gradients.smoothness import LR_MULTIPLES
from structlearn.sparse.prunable_layers import prunable_layers


def flat_gradient(model, loss):
    return torch.cat([each.flatten() for each in torch.autograd.grad(loss, list(model.parameters()))])


def variance_of(model, x, y):
    def compute():
        outputs = model(x)
        return cross_entropy(outputs, y), outputs

    return sample_variance(model, compute)


@pytest.mark.parametrize("batch", [2, 3, 4])
def test_the_mean_over_all_batches_is_the_trace_of_the_covariance(batch):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2)).double()
    x, y = torch.randn(3, 3, dtype=torch.float64), torch.tensor([0, 1, 1])
    single = torch.stack([flat_gradient(model, cross_entropy(model(x[[i]]), y[[i]])) for i in range(3)])
    found = [variance_of(model, x[list(each)], y[list(each)]) for each in itertools.product(range(3), repeat=batch)]
    torch.testing.assert_close(torch.stack(found).mean(), single.var(0, correction=0).sum())


def test_one_sample_has_no_halves():
    with pytest.raises(ValueError, match=r"1 sample.*at least 2"):
        variance_of(nn.Linear(3, 2), torch.zeros(1, 3), torch.tensor([0]))


def test_a_network_that_is_frozen_is_refused():
    with pytest.raises(ValueError, match="no parameter that requires a gradient"):
        smoothness(nn.Linear(3, 2).requires_grad_(False), lambda: torch.zeros(()), 0.1)


@pytest.mark.parametrize("eigenvector", [False, True])
def test_the_smoothness_of_a_quadratic_is_that_of_its_hessian_along_the_gradient(eigenvector):
    torch.manual_seed(0)
    root = torch.randn(5, 5, dtype=torch.float64)
    hessian, lr = root @ root.T, 0.03
    values, vectors = torch.linalg.eigh(hessian)
    w = vectors[:, 3].clone() if eigenvector else torch.randn(5, dtype=torch.float64)
    model = nn.ParameterList([w.clone()])
    found = smoothness(model, lambda: model[0] @ hessian @ model[0] / 2, lr)
    g = hessian @ w
    losses = torch.stack([(w - f * lr * g) @ hessian @ (w - f * lr * g) / 2 for f in LR_MULTIPLES])
    bent = (hessian @ g).norm()
    wanted = (w @ g / 2, losses.min(), losses.max(), 0.5 * lr * bent, 4 * lr * bent, bent / g.norm())
    torch.testing.assert_close(tuple(found), wanted)
    assert torch.isclose(found.smoothness, values[3]) == eigenvector


class Restless(nn.Module):
    """Changes buffers in every way, draws from every generator, and has a parameter that it does not use."""

    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(3, 8), nn.BatchNorm1d(8), nn.Dropout(0.5), nn.Linear(8, 2))
        self.unused = nn.Parameter(torch.ones(2))
        self.register_buffer("calls", torch.zeros(()), persistent=False)
        self.count, self.generator = 0, torch.Generator()
        self.register_buffer("expanded", torch.ones(1).expand(3))
        self.register_buffer("links", torch.eye(3).to_sparse())

    def forward(self, x):
        self.calls, self.count = self.calls + 1, self.count + 1
        x = x + self.count * torch.rand((), generator=self.generator)
        return self.body(x * self.expanded) * (random.random() + np.random.rand() + self.calls)  # noqa: NPY002


def trace(model):
    tensors = [*model.parameters(), *(each.to_dense() for each in model.buffers()), *rng_state()]
    tensors += [model.generator.get_state(), torch.tensor(model.count)]
    return [each.tolist() for each in tensors], random.getstate(), np.random.get_state()[1].tolist()  # noqa: NPY002


def test_nothing_is_left_of_a_measurement_even_if_it_fails():
    model, x, y = Restless(), torch.randn(6, 3), torch.tensor([0, 1] * 3)
    before, calls = trace(model), itertools.count()
    with torch.no_grad():
        assert variance_of(model, x, y) > 0
        assert smoothness(model, lambda: cross_entropy(model(x), y), 0.1).smoothness > 0
    with pytest.raises(ZeroDivisionError):
        smoothness(model, lambda: cross_entropy(model(x), y) * (1 / (2 - next(calls))), 0.1)
    assert trace(model) == before
    assert all(each.grad is None for each in model.parameters())


def test_every_pass_draws_the_same_random_numbers():
    model, x, y = Restless(), torch.randn(6, 3), torch.tensor([0, 1] * 3)
    found = smoothness(model, lambda: cross_entropy(model(x), y), 0.0)
    assert found.loss == found.loss_low == found.loss_high
    assert found.change_high == 0
    assert found.smoothness.isnan()


@pytest.mark.device_ci
def test_pruned_weights_neither_move_nor_count():
    torch.manual_seed(0)
    model, x, y = nn.Sequential(nn.Linear(6, 1, bias=False)).double(), torch.randn(9, 6).double(), torch.randn(9, 1)
    kept = torch.tensor([True, False, True, True, False, False])
    masks = sparse.masks.Masks(prunable_layers(model))
    masks.put({"0": kept[None]})
    masks.on_weights()
    small = nn.Linear(3, 1, bias=False).double()
    small.weight.data = model[0].weight.data[:, kept]
    found = smoothness(model, lambda: mse_loss(model(x), y.double()), 0.1)
    torch.testing.assert_close(found, smoothness(small, lambda: mse_loss(small(x[:, kept]), y.double()), 0.1))


def test_nothing_waits_for_the_device():
    with torch.device("meta"):
        model, x, y = nn.Linear(3, 2), torch.zeros(4, 3), torch.zeros(4, dtype=torch.int64)
    assert variance_of(model, x, y).is_meta
    assert smoothness(model, lambda: cross_entropy(model(x), y), 0.1).smoothness.is_meta
