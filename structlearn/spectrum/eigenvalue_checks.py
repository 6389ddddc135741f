"""Validation of sample eigenvalues, shared by all estimators."""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from structlearn.arguments.checks import check_count

Values = npt.NDArray[np.float64]

MIN_DEGREES_OF_FREEDOM: Final = 12
"""Minimum degrees of freedom: with fewer, the kernel of Ledoit and Wolf 2020 extends below 0."""


class CheckedEigenvalues(NamedTuple):
    """Validated sample eigenvalues, with the dimensions that estimators use."""

    values: Values
    rank: int
    """Number of values above 0."""
    p: int
    """Number of directions in which the population is taken to vary."""


def check_eigenvalues(eigenvalues: npt.ArrayLike, n: int) -> CheckedEigenvalues:
    """Return sample eigenvalues with 0 for those that are rounding errors.

    A rank below n shows that the features depend on each other: the population has that rank, too, and its other
    eigenvalues are 0. At the rank n the samples cannot tell, and all features count.

    Args:
        eigenvalues: All p eigenvalues of a sample covariance, the largest first, with those that are 0.
        n: Degrees of freedom: the number of samples, less 1 if their mean was subtracted.

    Raises:
        ValueError: these are not the eigenvalues of such a covariance.
    """
    values = np.array(eigenvalues, dtype=np.float64)
    if check_count("n", n) < MIN_DEGREES_OF_FREEDOM:
        raise ValueError(
            f"an estimate needs {MIN_DEGREES_OF_FREEDOM} degrees of freedom or more, got {n}; take more samples"
        )
    if values.ndim != 1 or not values.size or not np.isfinite(values).all():
        raise ValueError(f"eigenvalues must be one row of finite numbers, got {np.array2string(values, threshold=6)}")
    if (np.diff(values) > 0).any():
        raise ValueError("eigenvalues must be sorted, the largest first; reverse those of eigvalsh")
    rounding = 4 * min(len(values), n) * np.finfo(np.float64).eps * abs(values[0])
    if values[-1] < -rounding:
        raise ValueError(f"a covariance has no eigenvalue below 0, got {values[-1]:g}; compute them in float64")
    values[values <= rounding] = 0
    if (rank := int(np.count_nonzero(values))) > n:
        raise ValueError(f"got {rank} eigenvalues above 0, but n = {n} allows {n}; check n, and compute in float64")
    return CheckedEigenvalues(values, rank, len(values) if rank == n else rank)
