"""Statistics over seeds: the mean and standard deviation behind every table and figure, and Student's t.

SciPy has Student's t too, but it is a large dependency that analysis needs for nothing else.
"""

import math
from functools import cache

import numpy as np
import pandas as pd

from structlearn.analysis.grouping import positions_by_value


def mean_and_std(values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the mean and the sample standard deviation (divisor n - 1) along the last axis, which holds the seeds.

    The mean is NaN without any value, and the standard deviation with fewer than two. NaN and infinity propagate.
    Equal values have a standard deviation of exactly 0.
    """
    count, undefined = values.shape[-1], np.full(values.shape[:-1], np.nan)
    with np.errstate(invalid="ignore", over="ignore"):  # a loss may be infinite
        mean = values.mean(axis=-1) if count else undefined
        # Shifting by the first value removes the rounding error of the mean, which would show as a spread of 1e-17.
        std = (values - values[..., :1]).std(axis=-1, ddof=1) if count > 1 else undefined
    return mean[()], std[()]


def summarize_by_setting(values: "pd.Series[float]", settings: "pd.Series[str]") -> pd.DataFrame:
    """Return the `count`, `mean` and `std` of each setting's values, ignoring NaN.

    Args:
        values: One value per run.
        settings: The name of each run's setting. The result is indexed by these, in order of first occurrence.
    """
    numbers, positions = values.to_numpy(dtype="float64"), positions_by_value(settings)
    samples = [numbers[rows][~np.isnan(numbers[rows])] for rows in positions.values()]
    table = pd.DataFrame(
        [(len(sample), *mean_and_std(sample)) for sample in samples],
        index=pd.Index(list(positions), name=settings.name, dtype=settings.dtype),
        columns=["count", "mean", "std"],
    )
    return table.astype({"count": "int64", "mean": "float64", "std": "float64"})


@cache
def t_critical_value(freedom: int, level: float = 0.95) -> float:
    """Return the t with P(|T| < t) = `level` for Student's distribution with `freedom` degrees of freedom."""
    low, high = 0.0, math.pi / 2
    for _ in range(60):
        middle = (low + high) / 2
        low, high = (middle, high) if _central_probability(middle, freedom) < level else (low, middle)
    return math.sqrt(freedom) * math.tan(low)


def t_tail_probability(t: float, freedom: int) -> float:
    """Return P(|T| > |t|) for Student's distribution, to an absolute error of about 1e-15."""
    return max(0.0, 1 - _central_probability(math.atan(abs(t) / math.sqrt(freedom)), freedom))


def _central_probability(angle: float, freedom: int) -> float:
    """Return P(|T| < sqrt(freedom) tan(angle)). The angle's density is a power of its cosine, integrated by parts."""
    sine, cosine = math.sin(angle), math.cos(angle)
    part, whole = (angle, math.pi / 2) if freedom % 2 else (sine, 1.0)
    for power in range(3 - freedom % 2, freedom, 2):
        part = (cosine ** (power - 1) * sine + (power - 1) * part) / power
        whole *= (power - 1) / power
    return part / whole
