"""The eigendecomposition of a kernel, and mini-batch noise in its eigenbasis."""

from math import isqrt
from typing import Final

import torch
from torch import Tensor

from structlearn.arguments.checks import check_count
from structlearn.kernel.input_checks import Values, as_finite_tensor

MAX_ROWS: Final = 4096
"""Maximum rows of a kernel whose second moments are computed: a step takes 4 rows^3 operations."""
_ROUNDING_RTOL: Final = 1e-4
"""Asymmetry and negative eigenvalues up to this fraction of the largest value count as rounding errors."""


def as_kernel_matrix(kernel: Values) -> tuple[Tensor, int]:
    """Return a traced or full kernel as a square float64 matrix on the CPU, and its number of samples."""
    given = as_finite_tensor("the kernel", kernel)
    half = given.dim() // 2
    if given.dim() not in {2, 4} or given.shape[:half] != given.shape[half:]:
        raise ValueError(
            f"the kernel must have the shape (samples, samples) or (samples, outputs, samples, outputs), got "
            f"{tuple(given.shape)}; compute it for one set of samples"
        )
    return given.to("cpu", torch.float64).reshape(isqrt(given.numel()), -1), len(given)


def noise_factor(batch_size: int | None, samples: int) -> float:
    """Return the variance of the mean of a batch drawn without replacement, over that of one sample."""
    if batch_size is None or check_count("batch_size", batch_size) == samples:
        return 0.0
    if batch_size > samples:
        raise ValueError(f"batch_size must be at most the number of samples, {samples}, got {batch_size}")
    return (samples - batch_size) / (batch_size * (samples - 1))


class Eigenmodes:
    """Eigenvalues and eigenvectors of a kernel.

    Attributes:
        samples: Number of samples, n.
        curvatures: Eigenvalues of K / n in rising order, which are those of the Hessian of the loss.
        vectors: Eigenvectors in the columns. A row is a sample or, of a full kernel, one of its outputs.

    Raises:
        ValueError: the kernel is too large, not symmetric, or has negative eigenvalues.
    """

    def __init__(self, kernel: Values) -> None:
        matrix, self.samples = as_kernel_matrix(kernel)
        if len(matrix) > MAX_ROWS:
            raise ValueError(
                f"the kernel has {len(matrix):,} rows, and at most {MAX_ROWS:,} are allowed; take fewer samples, or "
                f"the traced kernel"
            )
        values, self.vectors = torch.linalg.eigh(matrix)
        if (matrix - matrix.T).abs().max() > _ROUNDING_RTOL * matrix.abs().max() or values[
            0
        ] < -_ROUNDING_RTOL * values[-1]:
            raise ValueError(
                "the kernel must be symmetric, without negative eigenvalues, and this one is not; compute it for one "
                "set of samples, in float32 or float64"
            )
        self.curvatures: Tensor = values.clamp(min=0) / self.samples

    def own(self, moments: Tensor) -> Tensor:
        """Return the part of second moments (..., modes, modes) within samples, (..., samples, outputs, outputs)."""
        rows = self.vectors.unflatten(0, (self.samples, -1))
        own: Tensor = (self.vectors @ moments).unflatten(-2, (self.samples, -1)) @ rows.mT
        return own

    def noise(self, moments: Tensor, own: Tensor) -> Tensor:
        """Return the covariance of n S r, where S keeps one sample at random, for residuals r with these moments."""
        rows = self.vectors.unflatten(0, (self.samples, -1))
        noise: Tensor = self.vectors.T @ (self.samples * own @ rows).flatten(-3, -2)
        return noise.sub_(moments)
