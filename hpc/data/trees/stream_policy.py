"""The decisions that keep a stream's held-out samples out of training."""

from typing import Final, NamedTuple

import numpy as np

from structlearn.hpc.data.trees.stream import StreamSamples, UserStream
from structlearn.hpc.data.trees.stream_overlap import GuardedStream, HeldParts, guard_stream, shuffles_and_augments

SCANNED_SAMPLES: Final = 5_000
"""The first samples of a stream, from which validation and test samples are held out, and classes are found."""
MIN_UNMOVED_SHARE: Final = 0.1
"""If more samples than this are at the same index in two passes, the stream keeps its order."""


class FirstPass(NamedTuple):
    """The hashes of the scanned samples of pass 0, and of those that are held out."""

    keys: list[int]
    held_keys: frozenset[int]
    ended: bool
    repeatable: bool


class Recurrence(NamedTuple):
    """Whether held-out samples come again in a later pass, and how."""

    hashes_recur: bool
    keeps_order: bool
    is_partly_augmented: bool
    """An augmentation such as a flip leaves some samples as they are, so their hashes do not cover the others."""
    notes: tuple[str, ...] = ()


def compare_passes(first: FirstPass, later: list[int]) -> Recurrence:
    """Compare the first pass with the hashes of a later one."""
    unmoved = float(np.mean([ours == theirs for ours, theirs in zip(first.keys, later, strict=False)]))
    hashes_recur = not first.held_keys.isdisjoint(later)
    keeps_order = unmoved > MIN_UNMOVED_SHARE
    some_changed = unmoved < 1 if keeps_order else first.ended and not first.held_keys.issubset(later)
    return Recurrence(hashes_recur, keeps_order, hashes_recur and some_changed)


class StreamPolicy:
    """How a run examines its training stream. Each method may read it."""

    def guard(self, stream: UserStream, parts: HeldParts, /) -> GuardedStream:
        """Keep the stream from training on the user's own validation and test parts."""
        return guard_stream(stream, parts, SCANNED_SAMPLES)

    def needs_fixed_epoch(self, stream: UserStream, /) -> bool:
        """Return whether neither hashes nor indices would identify a sample in another epoch."""
        return shuffles_and_augments(stream, SCANNED_SAMPLES)

    def find_recurrence(self, stream: UserStream, first: FirstPass) -> Recurrence:
        """Read a second pass, and look for the held-out samples in it."""
        return compare_passes(first, stream.hash_samples(SCANNED_SAMPLES + 1, 1))

    def training_notes(self, train: StreamSamples, _parts: HeldParts, /) -> tuple[str, ...]:
        """Return what the user must know about the resulting training samples."""
        if train.stream.fixed_epoch is None:
            return ()
        note = (
            "data: set_epoch would shuffle held-out samples into training, so the stream stays at epoch 0, and the run "
            "shuffles its later passes"
        )
        return (note,)
