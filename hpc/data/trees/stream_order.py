"""Find out whether a stream is sorted by class, so that its first samples do not stand for the others."""

from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from structlearn.hpc.data.sample_hashing import Keys
from structlearn.hpc.data.trees.stream import UserStream
from structlearn.hpc.data.trees.tree_hash import hash_tree, split_sample

_MAX_DRIFT: Final = 0.25
"""In a random order, `_drift` is 0 with a standard deviation of at most 0.02 for 5,000 samples."""


def is_sorted_by_class(stream: UserStream, count: int, limit: int) -> bool:
    """Return whether the first `count` samples come class by class, also through a shuffle buffer.

    If they are of one class, up to `limit` samples are searched for another: the target may be a placeholder.
    """

    def read() -> bool:
        targets = list[int]()
        for chunk in stream.chunks(count):
            targets += _hash_targets(chunk)
        classes = np.array(targets, np.uint64)
        distinct = len(np.unique(classes))
        if distinct == 1:
            others = (set(_hash_targets(chunk)) != {targets[0]} for chunk in stream.chunks(limit))
            return targets[0] != hash_tree(None) and any(others)
        changes = int(np.count_nonzero(classes[1:] != classes[:-1]))
        return changes < distinct <= len(classes) // 2 or _drift(classes) > _MAX_DRIFT

    return stream.batcher.reader.call(read)


def _hash_targets(samples: Sequence[Any]) -> list[int]:
    return [hash_tree(split_sample(sample)[1]) for sample in samples]


def _drift(classes: Keys) -> float:
    """Return the share of the last quarter with classes that the first lacks, less that of interleaved quarters."""
    first, *_, last = np.array_split(classes, 4)
    return float(np.isin(classes[1::4], classes[::4]).mean() - np.isin(last, first).mean()) if len(last) else 0.0
