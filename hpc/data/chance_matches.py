"""Decide whether equal inputs are copies of one sample, or are equal by chance, as in a table of a few categories."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch

from structlearn.hpc.data.dataset import Samples, TensorSamples
from structlearn.hpc.data.sample_hashing import CHANCE_SHARE, Keys
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.tree_hash import split_sample
from structlearn.hpc.data.trees.tree_samples import TreeSamples, evenly_spaced_indices

_MARGIN: Final = 100
"""Matches must be so many times more frequent than by chance. Columns that depend on each other raise that chance."""
_MIN_FILES: Final = 10
"""Fewer distinct files are symbols, like the values of a category."""
_READ_SAMPLES: Final = 256
_READ_VALUES: Final = 1024

_Values = npt.NDArray[np.float64]


def exceeds_own_repeats(share: float, trained: Keys) -> bool:
    """Return whether a share of matches with some samples is far more than these have among themselves."""
    counts = np.unique(trained, return_counts=True)[1]
    return bool(share > CHANCE_SHARE + 2 * counts[counts > 1].sum() / len(trained))


def exceeds_chance(share: float, count: int, samples: Samples, keys: Keys) -> bool:
    """Return whether inputs could take too many values for a share of them to match any of `count` others by chance.

    Args:
        share: the fraction that does match.
        count: the number of distinct inputs that they were compared with.
        samples: samples of this kind, of which a few are read.
        keys: their hashes.
    """
    if not isinstance(samples, TensorSamples | TreeSamples):
        return count >= _MIN_FILES
    some = evenly_spaced_indices(len(keys), _READ_SAMPLES)
    table = _read_values(samples, some[np.unique(keys[some], return_index=True)[1]])
    return bool(share > _MARGIN * count * np.prod([_chance_of_equal(column) for column in table.T]))


def _chance_of_equal(column: _Values) -> float:
    """Return how often two values are equal: as observed, and at least as on an even grid with their smallest step."""
    values, counts = np.unique(column, return_counts=True)
    observed = float((counts * (counts - 1)).sum() / max(1, len(column) * (len(column) - 1)))
    steps = np.diff(values[np.isfinite(values)])
    return max(observed, float(steps.min() / (steps.sum() + steps.min())) if len(steps) else 1 / len(values))


def _read_values(samples: TensorSamples | TreeSamples, index: Indices) -> _Values:
    """Return a row of evenly spaced input values for each of some samples. Short ones are padded with zeros."""

    def read_row(position: Indices) -> _Values:
        if isinstance(samples, TensorSamples):
            inputs = samples[torch.from_numpy(position)][0]
        else:
            inputs = split_sample(samples.reader.call(lambda: samples.read_samples(position))[0])[0]
        values = np.concatenate([np.zeros(1), *_numbers(inputs)])
        return values[evenly_spaced_indices(len(values), _READ_VALUES)]

    rows = list(map(read_row, index[:, None]))
    width = max(map(len, rows))
    return np.stack([np.pad(row, (0, width - len(row))) for row in rows])


def _numbers(tree: Any) -> Iterator[npt.NDArray[Any]]:
    """Yield the numbers in a tree as flat arrays. A text counts by its bytes, and an unknown object not at all."""
    if isinstance(tree, torch.Tensor):
        yield tree.detach().cpu().to_dense().real.double().numpy().ravel()
    elif isinstance(tree, str | bytes):
        yield np.frombuffer(tree.encode(errors="replace") if isinstance(tree, str) else tree, np.uint8)
    elif isinstance(tree, Mapping | list | tuple):
        for each in tree.values() if isinstance(tree, Mapping) else tree:
            yield from _numbers(each)
    elif isinstance(tree, int | float | np.ndarray | np.generic) or hasattr(tree, "getbands"):  # or a PIL image
        values = np.asarray(tree).ravel()
        if values.dtype.kind in "biuf":
            yield values
