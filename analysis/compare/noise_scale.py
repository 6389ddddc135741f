"""The gradient noise scale of runs, with a confidence interval: the batch size beyond which more ranks gain little.

With batch size B and the best learning rate for it, training takes S (1 + N / B) steps (McCandlish 2018). N is the
noise scale, variance over signal, averaged over training and weighted by the progress of each step. A step's progress
is the signal's fraction of its squared gradient norm. N is therefore a ratio of two means, of variance and of signal,
each divided by the squared gradient norm. That norm is averaged over a window of steps, since a single step's is too
noisy to divide by.
"""

import math
from typing import Final

import numpy as np
import pandas as pd
from numpy.typing import ArrayLike

from structlearn.analysis import formatting
from structlearn.analysis.seed_statistics import t_critical_value

MIN_WINDOW_SIZE: Final = 8
"""Minimum number of measurements in a window, if the run has that many."""
MAX_WINDOWS: Final = 10
"""Maximum number of windows per run."""
MIN_MEASUREMENTS: Final = 4
"""Minimum number of measurements for which a noise scale is reported."""
_MAX_DEGREES_OF_FREEDOM: Final = 200  # beyond it, Student's t changes by less than 1 %


def noise_scale(noise: pd.DataFrame) -> tuple[float, float, float]:
    """Return the noise scale in samples and the bounds of its 95 % Fieller interval, from rows of `Records.noise`.

    The rows may cover part of a run, or several seeds. The upper bound, and the noise scale itself, are infinite if the
    signal is lost in the noise. All three are NaN with fewer than four finite measurements.

    The noise scale grows as the loss falls, so the value for a whole run is a weighted mean. In simulations with
    Gaussian gradients (500 runs each of 4 to 160 measurements), the interval covered the truth in 94 to 98 % with noise
    in 30 dimensions, and in 88 to 99 % with noise in one. The report writes "above" if only a lower bound is known, and
    "unclear" if there is none.
    """
    rows = _normalize_by_window(noise)
    return _fieller_interval(rows["variance"], rows["signal"])


def noise_table(noise: pd.DataFrame, runs: pd.DataFrame) -> pd.DataFrame:
    """Return one row per setting with enough measurements: its noise scale, and the equivalent number of ranks.

    Args:
        noise: `Records.noise`.
        runs: The runs to include, from `group_runs`.
    """
    rows = _normalize_by_window(noise[noise["run"].isin(runs["run"])])
    known = runs.set_index("run")
    rows["group"], rows["ranks"] = (rows["run"].map(known[name]) for name in ("group", "world_size"))
    variance, signal, batch, ranks = (rows[name].to_numpy() for name in ("variance", "signal", "batch", "ranks"))
    indices_by_group, found = rows.groupby("group").indices, []
    for group in runs["group"].unique():
        if len(indices := np.asarray(indices_by_group.get(group, ()), dtype=int)) >= MIN_MEASUREMENTS:
            scale, last = _fieller_interval(variance[indices], signal[indices]), indices[-1]
            found.append(
                (group, len(indices), batch[last], *scale, *(each * ranks[last] / batch[last] for each in scale))
            )
    scales = [f"{name}{end}" for name in ("noise_scale", "paying_ranks") for end in ("", "_low", "_high")]
    return pd.DataFrame(found, columns=["group", "measurements", "global_batch", *scales])


def format_noise_table(table: pd.DataFrame) -> pd.DataFrame:
    """Format a `noise_table` for display, with each estimate and its interval in one cell."""
    cells = {
        name: [_format_interval(*row) for row in table[[name, f"{name}_low", f"{name}_high"]].itertuples(index=False)]
        for name in ("noise_scale", "paying_ranks")
    }
    return table[["group", "measurements", "global_batch"]].assign(**cells)


def _format_interval(middle: float, low: float, high: float) -> str:
    def format_rounded(value: float) -> str:
        return f"{value:.2g}" if value < 10 else formatting.format_count(float(f"{value:.2g}"))

    if math.isfinite(high):
        return f"{format_rounded(middle)} [{format_rounded(low)}, {format_rounded(high)}]"
    return f"above {format_rounded(low)}" if low else "unclear"


def _normalize_by_window(noise: pd.DataFrame) -> pd.DataFrame:
    """Return the finite rows, with signal and variance divided by the mean squared gradient norm of their window."""
    square = noise["signal"] + noise["variance"] / noise["batch"]
    rows: pd.DataFrame = noise.assign(square=square)[np.isfinite(square) & (square > 0)].reset_index(drop=True)
    runs = rows.groupby("run")
    count = runs["step"].transform("size")
    window = runs.cumcount() * (count // MIN_WINDOW_SIZE).clip(1, MAX_WINDOWS) // count
    mean = rows.groupby([rows["run"], window])["square"].transform("mean")
    return rows.assign(signal=rows["signal"] / mean, variance=rows["variance"] / mean)


def _fieller_interval(numerator: ArrayLike, denominator: ArrayLike) -> tuple[float, float, float]:
    """Return the ratio of the means of paired values, and the bounds of Fieller's interval.

    The interval holds the positive r for which the mean of numerator - r * denominator may be 0.
    """
    pairs = np.array([numerator, denominator], dtype=float)
    count = pairs.shape[1]
    if count < MIN_MEASUREMENTS:
        return math.nan, math.nan, math.nan
    top, bottom = pairs.mean(axis=1)
    spread = np.cov(pairs) * t_critical_value(min(count - 1, _MAX_DEGREES_OF_FREEDOM)) ** 2 / count
    a, b, c = bottom**2 - spread[1, 1], top * bottom - spread[0, 1], top**2 - spread[0, 0]  # a r^2 - 2 b r + c <= 0
    root = math.sqrt(max(0.0, b * b - a * c))
    low = c / (b + root) if c > 0 and b + root > 0 else 0.0  # a clearly negative signal gives no bound
    high = (b + root) / a if a > 0 and bottom > 0 else math.inf
    return float(max(0.0, top) / bottom) if bottom > 0 else math.inf, float(low), float(max(0.0, high))
