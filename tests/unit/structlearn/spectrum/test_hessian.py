"""The top of the Hessian's spectrum, against a closed form and against the dense matrix."""

import numpy as np
import pytest
import torch
from devices import DEVICE, ON_CUDA, rng_state
from torch import nn
from torch.func import functional_call
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.functional import cross_entropy, mse_loss

from structlearn.alrao.heads import Heads
from structlearn.spectrum import hessian_eigenvalues


@pytest.fixture(autouse=True)
def _seeded():
    with torch.random.fork_rng(devices=[DEVICE] if ON_CUDA else []):
        torch.manual_seed(0)
        yield


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.project, self.head = nn.Linear(2, 6), nn.Linear(2, 3)

    def forward(self, x):
        return self.head(
            nn.functional.scaled_dot_product_attention(*self.project(x[:, None]).chunk(3, -1)).mean((1, 2))
        )


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.cell = nn.LSTM(2, 3, batch_first=True)

    def forward(self, x):
        return self.cell(x)[0][:, -1]


def perceptron():
    return nn.Sequential(nn.Flatten(), nn.Linear(8, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Dropout(), nn.Linear(4, 3))


def stacked_heads():
    """Alrao's output layer has a backward pass of its own."""
    return nn.Sequential(nn.Flatten(), nn.Linear(8, 4), nn.Tanh(), Heads(nn.Linear(4, 3), 1))


def samples():
    return torch.randn(30, 4, 2), torch.randint(3, (30,))


def dense_hessian(network, x, y):
    names, values = zip(*network.eval().named_parameters(), strict=True)

    def loss(flat):
        pieces = [a.view_as(b) for a, b in zip(flat.split([each.numel() for each in values]), values, strict=True)]
        return cross_entropy(functional_call(network, dict(zip(names, pieces, strict=True)), (x,)), y)

    with sdpa_kernel(SDPBackend.MATH):
        return torch.autograd.functional.hessian(loss, nn.utils.parameters_to_vector(values)).double().numpy()


@pytest.mark.parametrize(("features", "rows", "scale"), [(3, 50, 1), (60, 200, 1), (60, 2, 1), (60, 200, 1e-6)])
def test_least_squares_has_the_eigenvalues_of_the_second_moments(features, rows, scale):
    x, y = scale * torch.randn(rows, features), torch.randn(rows, 1)
    expected = np.linalg.eigvalsh((2 * x.T @ x / rows).double())[::-1][:3]
    batches = zip(x.split(37), y.split(37), strict=True)  # of unequal sizes, and read only once
    found = hessian_eigenvalues(nn.Linear(features, 1, bias=False), batches, 3, loss=mse_loss)
    np.testing.assert_allclose(found.eigenvalues, expected, atol=1e-4 * expected[0])


@pytest.mark.parametrize("build", [perceptron, Attention, Recurrent, stacked_heads])
def test_eigenpairs_are_those_of_the_dense_hessian_and_nothing_changes(build):
    network, (x, y) = build(), samples()
    state = rng_state()
    with torch.inference_mode():
        values, vectors, _ = hessian_eigenvalues(network, [(x[:20], y[:20]), ((x[20:],), y[20:])], 4)
    torch.testing.assert_close(rng_state(), state)
    assert network.training
    assert all(each.grad is None for each in network.parameters())
    matrix = dense_hessian(network, x, y)
    np.testing.assert_allclose(matrix, matrix.T, atol=1e-5)
    np.testing.assert_allclose(values, np.linalg.eigvalsh(matrix)[::-1][:4], atol=1e-4 * values[0])
    np.testing.assert_allclose(vectors @ matrix, values[:, None] * vectors, atol=1e-3 * values[0])


def test_a_layer_has_its_block_and_pruned_weights_stay_fixed():
    network, (x, y) = perceptron(), samples()
    network[1].weight.data[:, ::2] = 0
    kept = np.flatnonzero(nn.utils.parameters_to_vector(network[1].parameters()).detach())
    expected = np.linalg.eigvalsh(dense_hessian(network, x, y)[np.ix_(kept, kept)])[::-1][:2]
    found = hessian_eigenvalues(network, [({"input": x}, y)], 2, layer="1", sparse=True)
    np.testing.assert_allclose(found.eigenvalues, expected, rtol=1e-3)


def test_the_largest_are_the_most_positive_and_a_linear_loss_has_none():
    network, batches = nn.Linear(40, 1, bias=False), [(torch.eye(40), torch.linspace(-100, 17, 40)[:, None])]
    saddle = hessian_eigenvalues(network, batches, 2, loss=lambda out, y: (y * out**2).sum() / 2)
    np.testing.assert_allclose(saddle.eigenvalues, [17, 14], rtol=1e-3)
    assert hessian_eigenvalues(network, batches, 2, loss=lambda out, _: out.sum()).eigenvalues.tolist() == [0, 0]


def test_weights_in_16_bits_are_computed_in_32():
    network, (x, y) = perceptron().bfloat16(), samples()
    found = hessian_eigenvalues(network, [(x.bfloat16(), y)], 1).eigenvalues
    assert found == pytest.approx(hessian_eigenvalues(network.float(), [(x.bfloat16().float(), y)], 1).eigenvalues)


class SquareOnce(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        ctx.save_for_backward(x)
        return x**2

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx, gradient):
        return 2 * ctx.saved_tensors[0] * gradient


class WrongSquare(SquareOnce):
    @staticmethod
    def backward(ctx, gradient):
        return 2 * ctx.saved_tensors[0].roll(1, 1) * gradient


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"k": 0}, "k must be"),
        ({"k": 60}, "at most the number of parameters, 59"),
        ({"batches": []}, "no samples"),
        ({"batches": [torch.zeros(3)]}, "must be a pair"),
        ({"layer": "3"}, "no parameters"),
        ({"loss": lambda out, _: out}, "one number"),
        ({"loss": lambda out, y: cross_entropy(out * torch.nan, y)}, "not finite"),
        ({"loss": lambda out, y: cross_entropy(SquareOnce.apply(out), y)}, "no second derivative"),
        ({"loss": lambda out, _: WrongSquare.apply(out).sum()}, "not symmetric"),
    ],
)
def test_what_has_no_hessian_is_refused(given, message):
    with pytest.raises(ValueError, match=message):
        hessian_eigenvalues(perceptron(), **{"batches": [samples()]} | given)
