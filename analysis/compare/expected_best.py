"""The score that a search can expect from a number of trials (Dodge 2019), and the one that a climb has reached."""

import numpy as np
import pandas as pd
from numpy.typing import ArrayLike


def expected_best(scores: ArrayLike, *, high: bool) -> tuple[np.ndarray, np.ndarray]:
    """Return the mean and the standard deviation of the best of n = 1, ..., N draws with replacement from N scores.

    The best of n draws is among the i worst scores with the probability (i / N) ** n.

    A NaN is a trial that diverged. It uses up a draw, and counts as the worst of the other scores, of which there must
    be one. Rejected: leaving it out, which would make it free; and a fixed value, since a loss has no worst one.
    """
    sign = 1 if high else -1
    gains = sign * np.asarray(scores, dtype="float64")
    gains = np.sort(np.where(np.isnan(gains), np.nanmin(gains), gains))
    shares = np.arange(len(gains) + 1) / len(gains)
    means, deviations = [], []
    for draws in range(1, len(gains) + 1):
        chances = np.diff(shares**draws)
        mean = chances @ gains
        means.append(sign * mean)
        deviations.append(np.sqrt(chances @ (gains - mean) ** 2))
    return np.array(means), np.array(deviations)


def best_by_round(scores: ArrayLike, rounds: ArrayLike, *, high: bool) -> pd.DataFrame:
    """Return for each `round` of a climb the `trials` that it has used by then, and their `best_so_far` score.

    The trials of a round train side by side, so they have no order. A NaN is a trial that diverged.
    """
    values, numbers = np.asarray(scores, dtype="float64"), np.asarray(rounds)
    best = np.fmax if high else np.fmin
    rows = []
    for number in np.unique(numbers):
        so_far = values[numbers <= number]
        rows.append((number, len(so_far), best.reduce(so_far)))
    return pd.DataFrame(rows, columns=["round", "trials", "best_so_far"])
