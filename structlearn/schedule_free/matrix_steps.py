"""Adam's direction in the eigenbasis of a weight matrix's gradients: SOAP (Vyas et al. 2024), without momentum.

A long axis is split into blocks with a basis each, so time and memory are proportional to the number of weights. A
stale basis is harmless: at worst the step is as good as Adam's.

Under FSDP, each rank has all bases. It gathers one stack at a time, and keeps its rows of the result. So steps and
checkpoints do not depend on the shards, at the price of two more all-gathers of each matrix.

Rejected: Muon, which takes several times the matrix products; and Shampoo's inverse
roots, which need an eigendecomposition that waits for the device.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor

from structlearn.torch_utils.reductions import accumulation_dtype
from structlearn.torch_utils.shards import full_tensor, is_sharded, local_shard, part_for

if TYPE_CHECKING:
    from collections.abc import Sequence

    from structlearn.interfaces.replicas import Replicas

OUTPUTS: Final = 1
INPUTS: Final = 2
"""The axes of a stack of matrices. A convolution's inputs are its channels times its kernel."""
MIN_ROWS: Final = {INPUTS: 16, OUTPUTS: 512}
"""The rows in a step from which an axis is rotated. Inputs are the more correlated, so they gain more."""
MIN_BLOCK: Final = 64
MAX_BLOCK: Final = 160
"""Between these, a block is half as long as a step has rows. An axis then adds at most 0.4 of the layer's FLOPs."""
MIN_THICKNESS: Final = 32
MAX_THIN_LENGTH: Final = 1024
"""The long axis of a thinner matrix is rotated only up to this length, because its bases are larger than itself."""
COVARIANCE_EVERY: Final = 4
SMOOTHING: Final = 0.95
"""The decay rate of the covariances and of the squared gradients. A longer memory spoils fits without noise."""
MAX_REFRESH_INTERVAL: Final = 64
SHIFT: Final = 1e-4
"""Added to the eigenvalues, relative to their sum. Directions without gradients then keep their basis vectors."""
RELATIVE_EPS: Final = 1e-3
"""The smallest denominator, relative to a matrix's typical one. Below it, a direction may hold only rounding errors."""


def choose_blocks(shape: Sequence[int], rows: float) -> dict[int, int]:
    """Return the length of the blocks on each axis that is worth rotating, for so many rows in a step."""
    outputs, inputs = shape[0], math.prod(shape[1:])
    longest = min(max(rows / 2, MIN_BLOCK), MAX_BLOCK)
    blocks = {}
    for axis, length, thickness in ((OUTPUTS, outputs, inputs), (INPUTS, inputs, outputs)):
        is_too_thin = thickness < MIN_THICKNESS and length > MAX_THIN_LENGTH
        if rows >= MIN_ROWS[axis] and length > 1 and not is_too_thin:
            count = math.ceil(length / longest)
            count = next((even for even in range(count, 2 * count) if length % even == 0), count)
            blocks[axis] = length // count
    return blocks


def _is_refreshed(step: int) -> bool:
    """Return whether a step renews the bases: twice whenever the steps double, then at a fixed interval."""
    interval: int = 2 ** max(1, step.bit_length() - 2)
    return step % min(interval, MAX_REFRESH_INTERVAL) == 0


def _multiply_blocks(matrices: Tensor, factors: Tensor, axis: int) -> Tensor:
    """Multiply the vectors along an axis by (matrices * blocks, size, size). What no block covers stays as it is."""
    shape, size = matrices.shape, factors.shape[1]
    if shape[axis] == size:
        return torch.bmm(factors.mT, matrices) if axis == OUTPUTS else torch.bmm(matrices, factors)
    count, remainder = divmod(shape[axis], size)
    if remainder:
        covered, rest = matrices.split([count * size, remainder], axis)
        return torch.cat([_multiply_blocks(covered, factors, axis), rest], axis)
    products = _multiply_blocks(_split_into_blocks(matrices, size, axis), factors, axis)
    if axis == OUTPUTS:
        return products.view(shape)
    return products.view(-1, count, shape[OUTPUTS], size).transpose(1, 2).reshape(shape)


def _split_into_blocks(matrices: Tensor, size: int, axis: int) -> Tensor:
    """Return a stack of all blocks of all matrices. `size` divides the length of the axis."""
    count, outputs, inputs = matrices.shape
    if axis == OUTPUTS:
        return matrices.reshape(-1, size, inputs)
    return matrices.reshape(count, outputs, -1, size).transpose(1, 2).reshape(-1, outputs, size)


def _power_iteration(covariances: Tensor, bases: Tensor) -> Tensor:
    """Return orthonormal bases that are closer to the eigenvectors. On CUDA, Cholesky is batched and QR is not."""
    if bases.is_mps:  # it has no float64
        return _power_iteration(covariances.cpu(), bases.cpu()).to(bases.device)
    traces = covariances.diagonal(dim1=1, dim2=2).sum(1).clamp(min=torch.finfo(bases.dtype).tiny)
    vectors = bases.double()
    vectors = torch.baddbmm(vectors, (covariances / traces[:, None, None]).double(), vectors, beta=SHIFT)
    triangles, errors = torch.linalg.cholesky_ex(vectors.mT @ vectors)
    orthonormal: Tensor = torch.linalg.solve_triangular(triangles, vectors.mT, upper=False)
    return torch.where(errors[:, None, None] == 0, orthonormal.mT.to(bases.dtype), bases).contiguous()


def _divided_power_iteration(covariances: Tensor, bases: Tensor, replicas: Replicas) -> Tensor:
    """Let each rank compute a share of the bases, if the ranks divide work. Collective in that case."""
    if not replicas.divides_work:
        return _power_iteration(covariances, bases)
    own = slice(replicas.rank, None, replicas.size)
    renewed = torch.zeros_like(bases)
    renewed[own] = _power_iteration(covariances[own], bases[own])
    replicas.all_reduce_(renewed)
    return renewed


class MatrixStack:
    """Weight matrices of one shape, whose directions are computed in batched products.

    Args:
        parameters: The matrices, of one dtype and on one device.
        blocks: The result of :func:`choose_blocks`.
        eps: The smallest denominator of a step.
    """

    def __init__(self, parameters: list[Tensor], blocks: dict[int, int], eps: float) -> None:
        first = parameters[0]
        self.parameters, self.steps, self._eps = parameters, 0, eps
        self._shape = (len(parameters), first.shape[0], math.prod(first.shape[1:]))
        self._dtype = accumulation_dtype(first)
        self.bases: dict[int, Tensor] = {}
        for axis, size in blocks.items():
            identity = torch.eye(size, dtype=self._dtype, device=first.device)
            self.bases[axis] = identity.repeat(len(parameters) * (self._shape[axis] // size), 1, 1)
        self.covariances = {axis: torch.zeros_like(bases) for axis, bases in self.bases.items()}
        self._floors = torch.full((len(parameters), 1, 1), eps**2, dtype=self._dtype, device=first.device)
        """The square of each matrix's smallest denominator."""

    def _stacked(self, tensors: list[Tensor]) -> Tensor:
        """Return the tensors as (matrices, outputs, inputs). A single one is not copied, where a view will do."""
        tensors = list(map(full_tensor, tensors))
        matrices = (tensors[0] if len(tensors) == 1 else torch.cat(tensors)).reshape(self._shape)
        return matrices if matrices.dtype == self._dtype else matrices.to(self._dtype)

    def _unstacked(self, matrices: Tensor) -> Sequence[Tensor]:
        shape = self.parameters[0].shape
        parts = [matrices.reshape(shape)] if len(self.parameters) == 1 else matrices.reshape(-1, *shape).unbind()
        return list(map(part_for, self.parameters, parts))

    def directions(self, squares: list[Tensor], unit: Tensor, replicas: Replicas) -> Sequence[Tensor]:
        """Return the direction of each matrix, and update the statistics. A missing gradient counts as zero.

        Args:
            squares: For each matrix, the running mean of the squared gradients in its basis.
            unit: The gradients are divided by this.
            replicas: The ranks that have the same gradients.
        """
        self.steps += 1
        given = [torch.zeros_like(weight) if weight.grad is None else weight.grad for weight in self.parameters]
        gradients = self._stacked([full_tensor(gradient).to_dense() for gradient in given]) / unit
        rotated = gradients
        for axis, bases in self.bases.items():
            rotated = _multiply_blocks(rotated, bases, axis)

        # This is Adam's bias correction. The first step overwrites squares that belong to another basis.
        newest = (1 - SMOOTHING) / (1 - SMOOTHING**self.steps)
        means = self._stacked(squares).lerp_(rotated * rotated, newest)
        directions = rotated.mul_(means.add(self._floors).rsqrt_())
        for axis, bases in self.bases.items():
            directions = _multiply_blocks(directions, bases.mT, axis)

        # The bases come last: fitted to this step's gradient, they would understate its noise.
        if self.steps % COVARIANCE_EVERY == 0 or self.steps < MAX_REFRESH_INTERVAL:
            self._add_covariances(gradients)
        if _is_refreshed(self.steps):
            means = self._refresh(means, replicas)
        if is_sharded(squares[0]) or means.data_ptr() != squares[0].data_ptr():
            torch._foreach_copy_(list(map(local_shard, squares)), list(self._unstacked(means)))
        # A weight without a gradient may be masked, and must not follow its neighbors.
        return self._unstacked(directions.mul_(gradients.ne_(0)))

    def _add_covariances(self, gradients: Tensor) -> None:
        for axis, covariances in self.covariances.items():
            size = covariances.shape[1]
            blocks = _split_into_blocks(gradients.narrow(axis, 0, gradients.shape[axis] // size * size), size, axis)
            vectors = blocks if axis == OUTPUTS else blocks.mT
            covariances.baddbmm_(vectors, vectors.mT, beta=SMOOTHING)

    def _refresh(self, means: Tensor, replicas: Replicas) -> Tensor:
        """Renew the bases, and return the mean squares in them."""
        for axis, bases in self.bases.items():
            renewed = _divided_power_iteration(self.covariances[axis], bases, replicas)
            means = _multiply_blocks(means, (bases.mT @ renewed).square_(), axis)
            bases.copy_(renewed)
        self._floors = means.mean((1, 2), keepdim=True) * RELATIVE_EPS**2 + self._eps**2
        return means

    def state_dict(self) -> dict[str, Any]:
        """Return the number of steps, the bases, the covariances and the smallest denominators."""
        return {"steps": self.steps, "tensors": [*self.bases.values(), *self.covariances.values(), self._floors]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        self.steps = int(state["steps"])
        for own, saved in zip(self.state_dict()["tensors"], state["tensors"], strict=True):
            own.copy_(saved)
