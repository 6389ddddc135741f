"""SOAP's direction on stacks of matrices, against one matrix at a time with dense bases."""

import pytest
import torch
from torch import nn

from structlearn.interfaces.replicas import SingleReplica
from structlearn.schedule_free.matrix_batch import MatrixBatch
from structlearn.schedule_free.matrix_steps import INPUTS, OUTPUTS, RELATIVE_EPS, SHIFT, MatrixStack, block_lengths

pytestmark = pytest.mark.device_ci


def directions_of(gradients, blocks):
    """Return the stack, and its directions for (steps, matrices, ...) gradients."""
    weights = [nn.Parameter(torch.zeros_like(gradient)) for gradient in gradients[0]]
    stack, squares = MatrixStack(weights, blocks, 1e-8), [torch.zeros_like(weight) for weight in weights]
    found = []
    for of_step in gradients:
        for weight, gradient in zip(weights, of_step, strict=True):
            weight.grad = gradient
        by_matrix = dict(zip(weights, squares, strict=True))
        directions = MatrixBatch([stack]).directions(by_matrix.__getitem__, torch.tensor(1.0), 1.0, SingleReplica())
        found.append(torch.stack(directions))
    return stack, torch.stack(found)


def renewed(basis, covariance, size):
    basis = basis.clone()
    for start in range(0, len(basis) - size + 1, size):
        block = (slice(start, start + size),) * 2
        shifted = covariance[block] / covariance[block].trace() + SHIFT * torch.eye(size, dtype=basis.dtype)
        basis[block] = torch.linalg.qr(shifted @ basis[block]).Q
    return basis


def reference(gradients, blocks):
    left, right = (torch.eye(length, dtype=torch.float64) for length in gradients.shape[1:])
    squares = of_outputs = of_inputs = floor = 0
    for step, gradient in enumerate(gradients, 1):
        rotated = left.T @ gradient @ right
        squares = 0.95 * squares + 0.05 * rotated**2
        yield left @ (rotated / (squares / (1 - 0.95**step) + floor + 1e-16).sqrt()) @ right.T
        of_outputs = 0.95 * of_outputs + gradient @ gradient.T
        of_inputs = 0.95 * of_inputs + gradient.T @ gradient
        if step in {2, 4, 6, 8, 12, 16}:
            new_left = renewed(left, of_outputs, blocks.get(OUTPUTS, 1))
            new_right = renewed(right, of_inputs, blocks.get(INPUTS, 1))
            squares = (new_left.T @ left) ** 2 @ squares @ (right.T @ new_right) ** 2
            left, right = new_left, new_right
            floor = RELATIVE_EPS**2 * squares.mean() / (1 - 0.95**step)


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize(
    ("shape", "blocks"),
    [
        ((5, 7), {OUTPUTS: 5, INPUTS: 7}),
        ((6, 8), {OUTPUTS: 3, INPUTS: 4}),
        ((7, 11), {OUTPUTS: 3, INPUTS: 5}),
        ((4, 2, 3, 3), {INPUTS: 9}),
        ((4, 9), {OUTPUTS: 4}),
    ],
)
def test_directions_equal_the_reference(shape, blocks, count):
    torch.manual_seed(0)
    gradients = torch.randn(20, count, *shape, dtype=torch.float64)
    _, found = directions_of(gradients, blocks)
    for index in range(count):
        expected = torch.stack(list(reference(gradients[:, index].flatten(2), blocks)))
        torch.testing.assert_close(found[:, index].flatten(2), expected)


def test_correlated_gradients_are_whitened():
    torch.manual_seed(0)
    gradients = torch.randn(200, 1, 64, 8) + 10 * torch.randn(200, 1, 64, 1)
    _, found = directions_of(gradients, {INPUTS: 8})
    torch.testing.assert_close(found[100:].reshape(-1, 8).T.cov(), torch.eye(8), rtol=0, atol=0.15)


@pytest.mark.parametrize("factor", [0.0, 1e-12, 1.0])
def test_bases_stay_orthonormal_with_gradients_of_rank_one_or_zero(factor):
    torch.manual_seed(0)
    gradient = factor * torch.randn(3, 1) * torch.randn(160)
    stack, found = directions_of(gradient.repeat(8, 1, 1, 1), {INPUTS: 160})
    (basis,) = stack.bases[INPUTS]
    torch.testing.assert_close(basis.T @ basis, torch.eye(160), rtol=0, atol=1e-5)
    assert found.isfinite().all()


def test_a_masked_weight_takes_no_step():
    torch.manual_seed(0)
    mask = torch.rand(6, 6) < 0.5
    _, found = directions_of(torch.randn(10, 1, 6, 6) * mask, {OUTPUTS: 6, INPUTS: 6})
    assert (found[-1, 0] != 0).equal(mask)


@pytest.mark.parametrize(
    ("shape", "rows", "blocks"),
    [
        ((512, 128), 8, {}),
        ((512, 128), 16, {OUTPUTS: 64, INPUTS: 64}),
        ((512, 128), 256, {OUTPUTS: 128, INPUTS: 128}),
        ((3072, 768), 10**6, {OUTPUTS: 128, INPUTS: 128}),
        ((64, 32, 3, 3), 1000, {OUTPUTS: 64, INPUTS: 144}),
        ((1, 347), 1000, {INPUTS: 115}),
        ((10, 10**6), 1000, {OUTPUTS: 10}),
    ],
)
def test_blocks_follow_from_the_shape_and_the_rows(shape, rows, blocks):
    assert block_lengths(shape, rows) == blocks
