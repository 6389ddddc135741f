"""The shares of ``data.partition: dirichlet`` in a run or a sweep that 0.7.0 has begun.

A checkpoint holds only a checksum of the shares, so they are drawn again as they were then.
"""

from collections.abc import Callable
from typing import Final

import numpy as np
import numpy.typing as npt

type _Counts = npt.NDArray[np.int64]
type Filling = Callable[[npt.NDArray[np.float64], _Counts, _Counts, np.random.Generator], _Counts]

_FIRST_SET_IN_TURN: Final = 16
"""The first set of defaults whose runs fill their shares one after the other."""


def earlier_filling(defaults_version: int) -> Filling | None:
    """Return how a run with this set of defaults has filled its shares; None if as today."""
    return _fill_at_once if defaults_version < _FIRST_SET_IN_TURN else None


def _fill_at_once(
    log_weights: npt.NDArray[np.float64], class_sizes: _Counts, share_sizes: _Counts, generator: np.random.Generator
) -> _Counts:
    """Let all ranks ask for the samples that they lack, in rounds. A class with too few grants a random subset."""
    counts = np.zeros(log_weights.shape, np.int64)
    left, lacking = class_sizes.copy(), share_sizes.copy()
    while lacking.any():
        ranks, classes = np.flatnonzero(lacking), np.flatnonzero(left)
        block = np.ix_(ranks, classes)
        logits = log_weights[block]
        weights = np.exp(logits - logits.max(axis=1, keepdims=True))
        taken = generator.multinomial(lacking[ranks], weights / weights.sum(axis=1, keepdims=True))
        for column in np.flatnonzero(taken.sum(axis=0) > left[classes]):
            taken[:, column] = generator.multivariate_hypergeometric(taken[:, column], left[classes[column]])
        counts[block] += taken
        lacking[ranks] -= taken.sum(axis=1)
        left[classes] -= taken.sum(axis=0)
    return counts
