"""Streams under ``data.legacy_reader``: held-out samples are not skipped in training."""

from structlearn._compat.data.notes import legacy_reading_note
from structlearn.hpc.data.sample_hashing import CHANCE_SHARE
from structlearn.hpc.data.trees.stream import StreamSamples
from structlearn.hpc.data.trees.stream_overlap import HeldParts, hash_part, identify_samples
from structlearn.hpc.data.trees.tree_hash import hash_tree


def legacy_overlap_notes(train: StreamSamples, parts: HeldParts, scanned: int) -> tuple[str, ...]:
    """Return a note if a stream without the guards trains on held-out samples."""
    trained = set(map(hash_tree, train.head))
    if parts and train.repeatable:  # another pass over any other stream would change what the run draws
        trained.update(train.stream.hash_samples(scanned, number=1))
    for name, part in parts.items():
        keys = hash_part(part)
        count = len(trained.intersection(keys))
        if identify_samples(keys) and count > CHANCE_SHARE * len(keys):
            fault = f"the parts overlap: at least {count:,} of the {len(part):,} samples of {name!r} are trained on"
            return (legacy_reading_note(fault),)
    return ()
