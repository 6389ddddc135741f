"""Adam's direction in the eigenbasis of a weight matrix's gradients: SOAP (Vyas et al. 2024), without momentum.

A long axis is split into blocks with a basis each, so time and memory are proportional to the number of weights. A
stale basis is harmless: at worst the step is as good as Adam's.
This module chooses, stores and renews the bases, and `matrix_batch` computes the directions.

Rejected: Muon, which takes several times the matrix products; and Shampoo's inverse
roots, which need an eigendecomposition that waits for the device.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, Final

import torch
from torch import Tensor

from structlearn.interfaces.replicas import Replicas
from structlearn.torch_utils.reductions import accumulation_dtype
from structlearn.torch_utils.row_shards import RowShard
from structlearn.torch_utils.shards import local_shard

OUTPUTS: Final = 1
INPUTS: Final = 2
"""The axes of a stack of matrices. A convolution's inputs are its channels times its kernel."""
MIN_ROTATED_ROWS: Final = 16
"""The rows in a step from which a matrix is rotated."""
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
MAX_RENEWED: Final = 2**21
"""Bases are renewed together up to this many entries, which bounds the temporary memory."""


def block_lengths(shape: Sequence[int], rows: float) -> dict[int, int]:
    """Return the length of the blocks on each axis that is worth rotating, for so many rows in a step."""
    outputs, inputs = shape[0], math.prod(shape[1:])
    longest = min(max(rows / 2, MIN_BLOCK), MAX_BLOCK)
    blocks = {}
    for axis, length, thickness in ((OUTPUTS, outputs, inputs), (INPUTS, inputs, outputs)):
        is_too_thin = thickness < MIN_THICKNESS and length > MAX_THIN_LENGTH
        if rows >= MIN_ROTATED_ROWS and length > 1 and not is_too_thin:
            count = math.ceil(length / longest)
            count = next((even for even in range(count, 2 * count) if length % even == 0), count)
            blocks[axis] = length // count
    return blocks


def adds_covariances(step: int) -> bool:
    """Return whether a step's gradient enters the covariances."""
    return step % COVARIANCE_EVERY == 0 or step < MAX_REFRESH_INTERVAL


def is_refreshed(step: int) -> bool:
    """Return whether a step renews the bases: twice whenever the steps double, then at a fixed interval."""
    interval: int = 2 ** max(1, step.bit_length() - 2)
    return step % min(interval, MAX_REFRESH_INTERVAL) == 0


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


def renew_bases(covariances: Tensor, bases: Tensor, ranks: Replicas | RowShard) -> Tensor:
    """Return the next bases, of which each rank computes a share. Collective."""
    renewed = torch.zeros_like(bases)
    count = ranks.size * (MAX_RENEWED // bases[0].numel())
    for start in range(0, len(bases), count):
        own = slice(start + ranks.rank, start + count, ranks.size)
        renewed[own] = _power_iteration(covariances[own], bases[own])
    ranks.all_reduce_(renewed)
    return renewed


class MatrixStack:
    """The bases and statistics of weight matrices of one shape, which begin together and are stored together.

    Args:
        parameters: The matrices, of one dtype and on one device.
        blocks: The result of :func:`block_lengths`.
        eps: The smallest denominator of a step.

    Attributes:
        floors: The square of each matrix's smallest denominator, as (matrices, 1, 1).
        has_added_floors: Whether the mean squares include the floors, which saves each step a pass over them.
    """

    def __init__(self, parameters: list[Tensor], blocks: dict[int, int], eps: float) -> None:
        first = parameters[0]
        self.parameters, self.steps, self.eps = parameters, 0, eps
        lengths = {OUTPUTS: first.shape[0], INPUTS: math.prod(first.shape[1:])}
        dtype = accumulation_dtype(first)
        self.bases: dict[int, Tensor] = {}
        for axis, size in blocks.items():
            identity = torch.eye(size, dtype=dtype, device=first.device)
            self.bases[axis] = identity.repeat(len(parameters) * (lengths[axis] // size), 1, 1)
        self.covariances = {axis: torch.zeros_like(bases) for axis, bases in self.bases.items()}
        self.floors = torch.full((len(parameters), 1, 1), eps**2, dtype=dtype, device=first.device)
        self.has_added_floors = False

    def begin_step(self, squares_of: Callable[[Tensor], Tensor]) -> None:
        """Count a step, and add each matrix's floor to its mean squares, unless they have it."""
        self.steps += 1
        if not self.has_added_floors:
            for matrix, floor in zip(self.parameters, self.floors, strict=True):
                local_shard(squares_of(matrix)).add_(floor)
            self.has_added_floors = True

    def state_dict(self) -> dict[str, Any]:
        """Return the number of steps, the bases, the covariances and the floors."""
        tensors = [*self.bases.values(), *self.covariances.values(), self.floors]
        return {"steps": self.steps, "tensors": tensors, "has_added_floors": self.has_added_floors}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        self.steps, self.has_added_floors = int(state["steps"]), state["has_added_floors"]
        for own, saved in zip(self.state_dict()["tensors"], state["tensors"], strict=True):
            own.copy_(saved)
