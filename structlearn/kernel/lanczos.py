"""The largest eigenvalue of a symmetric map, from its products alone."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import torch
from torch import Tensor

if TYPE_CHECKING:
    from collections.abc import Callable

_MAX_STEPS: Final = 1000


def largest_eigenvalue(product: Callable[[Tensor], Tensor], start: Tensor, tolerance: float) -> float:
    """Return the largest eigenvalue by Lanczos' method, which holds three vectors.

    The vectors are not kept orthogonal. That repeats eigenvalues that were found, and does not move the largest.

    Args:
        product: The map, on tensors of the start's shape.
        start: A float64 tensor that is not orthogonal to the eigenvector.
        tolerance: Bound on the residual, relative to the eigenvalue. The eigenvalue's own error is about its square.

    Raises:
        ArithmeticError: the residual stays above the bound.
    """
    vector, before, length = start / start.norm(), torch.zeros_like(start), 0.0
    matrix = torch.zeros(_MAX_STEPS + 1, _MAX_STEPS + 1, dtype=torch.float64)
    for step in range(_MAX_STEPS):
        following = product(vector).sub_(before, alpha=length)
        matrix[step, step] = along = float(following.flatten() @ vector.flatten())
        matrix[step + 1, step] = length = float(following.sub_(vector, alpha=along).norm())
        values, vectors = torch.linalg.eigh(matrix[: step + 1, : step + 1])
        if length * abs(vectors[-1, -1]) <= tolerance * abs(values[-1]):
            return float(values[-1])
        vector, before = following.div_(length), vector
    raise ArithmeticError(f"the largest eigenvalue was not found in {_MAX_STEPS} products; compute in float64")
