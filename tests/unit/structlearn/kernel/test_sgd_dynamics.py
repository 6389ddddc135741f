"""Moments of SGD's path and the highest stable rate, against all batches, simulated runs and torch's optimizer."""

from itertools import combinations, product
from math import inf

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss

from structlearn.kernel import ceiling, empirical_kernel, linearised_run, network_ceiling, sgd_moments
from structlearn.torch_utils.seeding import make_generator


def problem(samples, outputs=1, parameters=12):
    """Return a full kernel whose outputs are coupled, and residuals."""
    torch.manual_seed(0)
    jacobian = torch.randn(samples, outputs, parameters, dtype=torch.float64) + 0.3
    return torch.einsum("iap,jbp->iajb", jacobian, jacobian) / parameters, torch.randn(samples, outputs).double()


@pytest.mark.parametrize("momentum", [0.0, 0.9])
@pytest.mark.parametrize("batch_size", [1, 3, 4])
@pytest.mark.parametrize("full", [False, True])
def test_moments_are_those_of_all_sequences_of_batches(full, batch_size, momentum):
    kernel, residuals = problem(4, 2)
    kernel, options = kernel if full else kernel[:, 0, :, 0], {"rate": 0.4, "momentum": momentum}
    sequences = product(combinations(range(4), batch_size), repeat=4)
    paths = torch.stack([linearised_run(kernel, residuals, torch.tensor(each), **options) for each in sequences])
    found = sgd_moments(kernel, residuals, steps=4, batch_size=batch_size, **options)
    torch.testing.assert_close(found.mean, paths.mean(0))
    torch.testing.assert_close(found.variance, paths.var(0, correction=0))
    torch.testing.assert_close(found.loss, paths.square().sum(3).mean((0, 2)) / 2)


def test_moments_follow_the_recursion_in_the_samples():
    (kernel, residuals), n, b, rate = problem(9), 9, 4, 0.7
    k, r = kernel.view(n, n), residuals[:, 0]
    found = sgd_moments(k, r, rate=rate, steps=30, batch_size=b)
    weights = torch.full_like(k, (b - 1) / (b * n * (n - 1))).fill_diagonal_(1 / (b * n))
    c = r.outer(r)
    for _ in range(30):
        c = c - rate / n * (k @ c + c @ k) + rate**2 * k @ (weights * c) @ k
    torch.testing.assert_close(found.mean[-1], torch.matrix_power(torch.eye(n) - rate * k / n, 30) @ r)
    torch.testing.assert_close(found.mean[-1].square() + found.variance[-1], c.diagonal())


def test_the_expected_loss_is_that_of_200_000_simulated_runs():
    (kernel, residuals), runs = problem(8), 200_000
    k, r = kernel.view(8, 8), residuals.T.repeat(runs, 1)
    for _ in range(10):
        chosen = torch.zeros_like(r).scatter_(1, torch.rand(runs, 8).topk(2).indices, 1)
        r -= 0.8 / 2 * (chosen * r) @ k
    losses = r.square().mean(1) / 2
    error, expected = losses.std() / runs**0.5, sgd_moments(k, residuals, rate=0.8, steps=10, batch_size=2).loss[-1]
    assert abs(losses.mean() - expected) < 3 * error < 0.01 * expected
    assert sgd_moments(k, residuals, rate=0.8, steps=10).loss[-1] < expected - 30 * error  # the noise matters


def train(network, x, y, batches, rate, momentum):
    optimizer = torch.optim.SGD(network.parameters(), rate, momentum)
    for batch in batches:
        optimizer.zero_grad()
        mse_loss(network(x[batch]), y[batch]).backward()
        optimizer.step()
    return (network(x) - y).detach()


def test_a_linear_model_trains_as_its_kernel_says():
    torch.manual_seed(0)
    network, x, y = nn.Linear(5, 3).double(), torch.randn(7, 5).double(), torch.randn(7, 3).double()
    batches = [torch.randint(7, (size,)) for size in (3, 1, 7, 4, 4)]
    path = linearised_run(empirical_kernel(network, x), network(x) - y, batches, rate=0.1, momentum=0.9)
    torch.testing.assert_close(path[-1], train(network, x, y, batches, 0.1 * 3 / 2, 0.9))


@pytest.mark.parametrize("momentum", [0.0, 0.5, 0.9])
@pytest.mark.parametrize(("outputs", "parameters", "batch_size"), [(1, 12, 1), (1, 3, 2), (2, 12, 2), (2, 12, 5)])
def test_at_the_ceiling_the_map_of_second_moments_has_the_radius_1(outputs, parameters, batch_size, momentum):
    kernel, _ = problem(5, outputs, parameters)
    values, vectors = torch.linalg.eigh(kernel.view(5 * outputs, -1))
    jacobian = (vectors * values.sqrt())[:, values > 1e-9].unflatten(0, (5, outputs))
    one = torch.eye(jacobian.shape[2]).double()

    def radius(rate):
        maps = []
        for batch in combinations(range(5), batch_size):
            rows = jacobian[list(batch)].flatten(0, 1)
            hessian = rows.T @ rows / batch_size
            weights = torch.cat([one - rate * hessian, -rate * momentum * one], 1)
            step = torch.cat([weights, torch.cat([hessian, momentum * one], 1)])
            maps.append(torch.kron(step, step))
        return torch.linalg.eigvals(sum(maps) / len(maps)).abs().max()

    rate = ceiling(kernel, batch_size=batch_size, momentum=momentum)
    assert radius(0.9999 * rate) < 1 < radius(1.0001 * rate)


@pytest.mark.parametrize(
    ("batch_size", "momentum", "margin"), [(64, 0.0, 1.02), (64, 0.9, 1.02), (8, 0.0, 1.25), (8, 0.9, 1.25)]
)
def test_a_linear_model_diverges_at_the_ceiling(batch_size, momentum, margin):
    def growth(factor):
        torch.manual_seed(0)
        network, x, y = nn.Linear(40, 3).double(), torch.randn(64, 40).double(), torch.zeros(64, 3).double()
        rate = network_ceiling(network, x, batch_size=batch_size, momentum=momentum).mse_loss
        batches = [torch.randperm(64)[:batch_size] for _ in range(400)]
        before = network(x).detach().norm()
        return train(network, x, y, batches, factor * rate, momentum).norm() / before

    assert growth(1 / margin) < 0.1
    assert growth(margin) > 100


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_over_many_steps_the_expected_loss_falls_below_the_ceiling_and_grows_above_it(momentum):
    kernel, residuals = problem(5, 2, 40)
    options = {"batch_size": 2, "momentum": momentum}
    below, above = (
        sgd_moments(kernel, residuals, rate=factor * ceiling(kernel, **options), steps=600, **options).loss
        for factor in (0.98, 1.02)
    )
    assert below[600] < below[400] < below[0]
    assert above[600] > above[400]


def test_ceilings_in_closed_form():
    assert ceiling(torch.tensor([1.0, 5.0, 2.0]).diag()) == pytest.approx(2 * 3 / 5)
    assert ceiling(torch.tensor([1.0, 5.0, 2.0]).diag(), momentum=0.9) == pytest.approx(1.9 * 2 * 3 / 5)
    assert ceiling(4 * torch.eye(9), batch_size=3) == pytest.approx(2 * 3 / 4)  # each sample by itself
    assert ceiling(torch.full((9, 9), 4.0), batch_size=1, momentum=0.5) == pytest.approx(3 / 4)  # no noise
    assert ceiling(torch.ones(1, 1), batch_size=1) == 2
    assert ceiling(torch.zeros(3, 3), batch_size=1) == inf


def test_a_population_is_the_samples_repeated():
    kernel = problem(6)[0].view(6, 6)
    wanted = ceiling(kernel.repeat(5, 5), batch_size=10, momentum=0.9)
    assert ceiling(kernel, batch_size=10, momentum=0.9, population=30) == pytest.approx(wanted, rel=1e-5)


def test_a_part_of_the_samples_estimates_the_ceiling():
    torch.manual_seed(0)
    network, x = nn.Linear(10, 4), torch.rand(300, 10)
    found = network_ceiling(network, x, batch_size=128, samples=64)
    assert found.rate == pytest.approx(ceiling(empirical_kernel(network, x), batch_size=128), rel=0.05)
    assert found == pytest.approx(network_ceiling(network, x, batch_size=128, samples=64, full=True), rel=1e-5)
    assert found != network_ceiling(network, x, batch_size=128, samples=64, seed=1)


def test_only_the_chosen_samples_are_read():
    x = np.full((50, 3), np.nan)
    x[make_generator(0, "probe").permutation(50)[:2]] = 1
    assert network_ceiling(nn.Linear(3, 1), x, samples=2).rate == pytest.approx(2 / 4)


def test_far_above_the_ceiling_the_loss_is_infinite():
    kernel, residuals = problem(4)
    assert sgd_moments(kernel, residuals, rate=1e6, steps=100, batch_size=2).loss[-1] == inf


K, R = torch.eye(4), torch.ones(4)
REFUSED = {
    r"must have the shape .* got \(3, 4\)": lambda: ceiling(K[:3]),
    "must be symmetric": lambda: ceiling(K + torch.ones(4, 4).triu(1)),
    "without negative eigenvalues": lambda: ceiling(-K),
    "at most the number of samples, 4, got 5": lambda: ceiling(K, batch_size=5),
    "batch_size must be a whole number": lambda: ceiling(K, batch_size=0),
    "momentum must be at least 0 and below 1": lambda: ceiling(K, momentum=1),
    "population must be at least the kernel's 4": lambda: ceiling(K, population=3),
    "4,097 rows": lambda: ceiling(torch.ones(1).expand(4097, 4097)),
    "at most 40 for this kernel": lambda: network_ceiling(nn.Linear(1, 100), torch.ones(50, 1), full=True),
    "rate must be above 0": lambda: sgd_moments(K, R, rate=-1, steps=1),
    "steps must be a whole number": lambda: sgd_moments(K, R, rate=1, steps=0),
    "take fewer steps": lambda: sgd_moments(K, R, rate=1, steps=10**9),
    "the kernel's 4 samples, got": lambda: sgd_moments(K, R[:3], rate=1, steps=1),
    "2 samples with 2 outputs": lambda: sgd_moments(K.view(2, 2, 2, 2), R[:2], rate=1, steps=1),
    "indices from 0 to 3": lambda: linearised_run(K, R, torch.tensor([[0, 4]]), rate=1),
}


@pytest.mark.parametrize("message", REFUSED)
def test_bad_input_is_refused(message):
    with pytest.raises(ValueError, match=message):
        REFUSED[message]()
