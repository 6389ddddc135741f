"""Keep the validation and test samples that the user has split off out of a training stream.

Streams that are cut from one shuffled stream are disjoint only while they are shuffled alike, but each training pass
has another epoch and other random numbers. There are two guards. Training skips the samples that equal a held-out one.
And if ``set_epoch`` moves the cut, the stream stays at epoch 0, which also protects samples that training augments.
"""

import sys
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

import numpy as np

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data.dataset import PartName
from structlearn.hpc.data.overlap_refusal import refuse_overlap
from structlearn.hpc.data.trees.stream import CHUNK, EpochRefusedError, UserStream
from structlearn.hpc.data.trees.tree_hash import hash_tree, split_sample
from structlearn.hpc.data.trees.tree_samples import MAX_HASHED_SAMPLES, TreeSamples, evenly_spaced_indices
from structlearn.hpc.runtime.errors import ConfigError

MIN_DISTINCT_SHARE: Final = 0.9
"""With fewer distinct samples in a part, equal ones occur by chance, and skipping them would change the problem."""

HeldParts = Mapping[PartName, TreeSamples]


class GuardedStream(NamedTuple):
    """A training stream, and what it must skip."""

    stream: UserStream
    keys: frozenset[int] = frozenset()
    """Hashes of the held-out samples."""
    dropped: int = 0
    """How many of the scanned samples have these hashes."""
    notes: tuple[str, ...] = ()


def guard_stream(stream: UserStream, parts: HeldParts, scanned: int, config: CustomData) -> GuardedStream:
    """Guard a training stream against the user's held-out parts, judging by its first `scanned` samples.

    Raises:
        ConfigError: most of these are held out.
    """
    if not parts:
        return GuardedStream(stream)
    held = {name: hash_part(part) for name, part in parts.items()}
    trained, notes = stream.hash_samples(scanned + 1), list[str]()
    if _epoch_moves_the_cut(stream, parts, held, trained, scanned):
        stream = replace(stream, fixed_epoch=0)
    skipped = frozenset[int]()
    for name, keys in held.items():
        if not identify_samples(keys):
            continue
        with_part = skipped.union(keys)
        if 2 * sum(key in with_part for key in trained) <= len(trained):
            skipped = with_part
        else:
            fault = f"data: most samples of the training stream are held out in {name!r}"
            notes.append(refuse_overlap(config, fault, "return parts that do not overlap"))
    dropped = sum(key in skipped for key in trained)
    if dropped:
        notes.append(
            f"data: the parts overlap; training skips the validation and test samples, {dropped:,} of the stream's "
            f"first {len(trained):,}"
        )
    elif stream.fixed_epoch is None and any(_is_redrawn(parts[name], held[name]) for name in parts):
        notes.append(
            "data: the held-out streams draw other samples in each pass. If the training stream draws changed copies "
            "of the same ones, the scores are too good; split the samples before they are shuffled"
        )
    return GuardedStream(stream, skipped, dropped, tuple(notes))


def shuffles_and_augments(stream: UserStream, scanned: int) -> bool:
    """Return whether ``set_epoch`` only shuffles a stream whose samples also change with the random generators."""
    if stream.fixed_epoch is not None or not hasattr(stream.dataset, "set_epoch"):
        return False
    at_first, at_second = (replace(stream, fixed_epoch=epoch) for epoch in (0, 1))
    if at_first.hash_samples(CHUNK) == at_first.hash_samples(CHUNK, number=1):
        return False
    if _is_hugging_face(stream.dataset):
        return at_first.hash_samples(CHUNK) != at_second.hash_samples(CHUNK)
    return is_shuffled(hash_targets(at_first, scanned + 1), hash_targets(at_second, scanned + 1), scanned)


def shuffles_changed_copies(stream: UserStream, held: frozenset[int], limit: int) -> bool:
    """Return whether pass 1 ends within `limit` samples, has the targets of pass 0 reordered, but lacks a held hash."""

    def read_until_found() -> list[int]:
        missing, targets = set(held), list[int]()
        for chunk in stream.chunks(limit + 1, 1):
            missing.difference_update(map(hash_tree, chunk))
            if not missing:
                return []
            targets += [hash_tree(split_sample(sample)[1]) for sample in chunk]
        return targets

    second = stream.batcher.reader.call(read_until_found)
    return 0 < len(second) <= limit and is_shuffled(hash_targets(stream, limit + 1), second, limit)


def is_shuffled(first: list[int], second: list[int], scanned: int) -> bool:
    """Return whether two passes that end within `scanned` samples have the same targets in another order."""
    return len(first) <= scanned and first != second and sorted(first) == sorted(second)


def hash_targets(stream: UserStream, limit: int, number: int = 0) -> list[int]:
    """Return a hash of the target of each of the first samples of a pass."""
    return stream.batcher.reader.call(
        lambda: [hash_tree(split_sample(sample)[1]) for chunk in stream.chunks(limit, number) for sample in chunk]
    )


def hash_part(part: TreeSamples) -> list[int]:
    """Return the hashes of a part's samples; of some of them if there are many that must be read."""
    index = evenly_spaced_indices(len(part), len(part) if part.in_memory else MAX_HASHED_SAMPLES)
    chunks = np.split(index, range(CHUNK, len(index), CHUNK))
    return part.batcher.reader.call(
        lambda: [hash_tree(sample) for chunk in chunks for sample in part.read_samples(chunk)]
    )


def identify_samples(keys: list[int]) -> bool:
    """Return whether hashes are distinct enough to identify samples."""
    return len(set(keys)) >= MIN_DISTINCT_SHARE * len(keys)


def _epoch_moves_the_cut(
    stream: UserStream, parts: HeldParts, held: Mapping[PartName, list[int]], trained: list[int], scanned: int
) -> bool:
    """Return whether ``set_epoch`` gives a held-out stream other samples of a pool, and may do so for training."""
    if stream.fixed_epoch is not None or not hasattr(stream.dataset, "set_epoch"):
        return False
    for name, part in parts.items():
        if part.stream is None:
            continue
        limit = max(len(part), scanned)
        first = _hash_again(part.stream, limit, number=0)
        if len(first) > limit:  # any shuffle changes the first samples of a longer stream
            continue
        second = _hash_again(replace(part.stream, fixed_epoch=1), limit, number=0)
        if _is_hugging_face(part.stream.dataset):
            moves = set(first) != set(second)
        else:  # it may draw new samples for each epoch, which training must not lose; so the cut must be seen to move
            others = set(trained).union(*(keys for other, keys in held.items() if other != name))
            moves = _are_distinct(first) and not others.isdisjoint(set(second) - set(first))
        if moves:
            is_whole = len(trained) <= scanned
            return not is_whole or set(trained) != set(replace(stream, fixed_epoch=1).hash_samples(scanned + 1))
    return False


def _is_redrawn(part: TreeSamples, keys: list[int]) -> bool:
    """Return whether the second pass of a held-out stream has other samples of the same pool."""
    if part.stream is None:
        return False
    second = _hash_again(part.stream, len(keys), number=1)
    if len(second) > len(keys):  # only its start is scored
        return False
    return _are_distinct(keys) and _are_distinct(second) and 0 < len(set(keys).intersection(second)) < len(keys)


def _hash_again(stream: UserStream, length: int, number: int) -> list[int]:
    try:
        return stream.hash_samples(length + 1, number)
    except EpochRefusedError:
        return replace(stream, fixed_epoch=0).hash_samples(length + 1, number)
    except ConfigError:  # it is used up, which does no harm to a part that is kept in memory
        return []


def _are_distinct(keys: list[int]) -> bool:
    """Return whether no sample repeats, as in a piece of a permutation and unlike in random draws."""
    return len(set(keys)) == len(keys)


def _is_hugging_face(dataset: Any) -> bool:
    """Return whether a stream is one of Hugging Face, or wraps one, say to pack its tokens into blocks."""
    kind = getattr(sys.modules.get("datasets"), "IterableDataset", ())
    return any(isinstance(value, kind) for value in (dataset, *getattr(dataset, "__dict__", {}).values()))
