"""Compare two passes over a stream, to see how its held-out samples can be kept out of training."""

from typing import Final, NamedTuple

import numpy as np

SCANNED_SAMPLES: Final = 5_000
"""The first samples of a stream, from which validation and test samples are held out, and classes are found."""
MIN_UNMOVED_SHARE: Final = 0.1
"""If more samples than this are at the same index in two passes, the stream keeps its order."""


class FirstPass(NamedTuple):
    """The hashes of the scanned samples of pass 0, and of those that are held out."""

    keys: list[int]
    held_keys: frozenset[int]
    ended: bool


class Recurrence(NamedTuple):
    """Whether held-out samples come again in a later pass, and how."""

    hashes_recur: bool
    keeps_order: bool
    is_partly_augmented: bool
    """An augmentation such as a flip leaves some samples as they are, so their hashes do not cover the others."""


def compare_passes(first: FirstPass, later: list[int]) -> Recurrence:
    """Compare the first pass with the hashes of a later one."""
    unmoved = float(np.mean([ours == theirs for ours, theirs in zip(first.keys, later, strict=False)]))
    hashes_recur = not first.held_keys.isdisjoint(later)
    keeps_order = unmoved > MIN_UNMOVED_SHARE
    some_changed = unmoved < 1 if keeps_order else first.ended and not first.held_keys.issubset(later)
    return Recurrence(hashes_recur, keeps_order, hashes_recur and some_changed)
