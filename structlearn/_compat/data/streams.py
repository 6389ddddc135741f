"""Streams under ``data.legacy_reader``: held-out samples are not skipped in training."""

from structlearn._compat.data.notes import legacy_reading_note
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data.sample_hashing import CHANCE_SHARE
from structlearn.hpc.data.trees.stream import StreamSamples, UserStream
from structlearn.hpc.data.trees.stream_overlap import GuardedStream, HeldParts, hash_part, identify_samples
from structlearn.hpc.data.trees.stream_policy import (
    SCANNED_SAMPLES,
    FirstPass,
    Recurrence,
    StreamPolicy,
    compare_passes,
)
from structlearn.hpc.data.trees.tree_hash import hash_tree


class LegacyStreamPolicy(StreamPolicy):
    """Warns where today's policy protects the held-out samples."""

    def guard(self, stream: UserStream, _parts: HeldParts, /) -> GuardedStream:
        """Leave the stream as it is."""
        return GuardedStream(stream)

    def needs_fixed_epoch(self, _stream: UserStream, /) -> bool:
        """Let every stream follow the epochs."""
        return False

    def find_recurrence(self, stream: UserStream, first: FirstPass) -> Recurrence:
        """Rely on the hashes if any of them recurs."""
        # What a stream with a state of its own yields depends on how far it was read, and a begun run keeps its draws.
        until = frozenset[int]() if first.repeatable else first.held_keys
        found = compare_passes(first, stream.hash_samples(SCANNED_SAMPLES + 1, 1, until))
        if found.is_partly_augmented and not until:
            note = legacy_reading_note("changed copies of the held-out samples of the stream may be trained on")
            found = found._replace(notes=(note,))
        return found._replace(is_partly_augmented=False)

    def training_notes(self, train: StreamSamples, parts: HeldParts, /) -> tuple[str, ...]:
        """Return a note if the stream trains on held-out samples."""
        trained = set(map(hash_tree, train.head))
        if parts and train.repeatable:  # another pass over any other stream would change what the run draws
            trained.update(train.stream.hash_samples(SCANNED_SAMPLES, number=1))
        for name, part in parts.items():
            keys = hash_part(part)
            count = len(trained.intersection(keys))
            if identify_samples(keys) and count > CHANCE_SHARE * len(keys):
                fault = f"the parts overlap: at least {count:,} of the {len(part):,} samples of {name!r} are trained on"
                return (legacy_reading_note(fault),)
        return ()


def stream_policy(config: CustomData) -> StreamPolicy:
    """Return the policy by which a run splits its stream."""
    return LegacyStreamPolicy() if config.legacy_reader else StreamPolicy()
