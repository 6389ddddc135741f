"""Find a run's held-out samples again in a stream that another process reads in another order."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

import numpy as np

from structlearn.hpc.data.dataset import DataSet
from structlearn.hpc.data.trees.stream import StreamSamples, UserStream
from structlearn.hpc.data.trees.stream_cursor import PassStart, StreamCursor
from structlearn.hpc.data.trees.stream_passes import SCANNED_SAMPLES
from structlearn.hpc.data.trees.stream_split import MAX_COUNTED_SAMPLES, consecutive_indices
from structlearn.hpc.data.trees.tree_hash import hash_tree
from structlearn.hpc.data.trees.tree_samples import FINGERPRINT_SAMPLES, TreeSamples

NOT_FOUND_NOTE: Final = (
    "data: the samples that were held out from the stream at the run's start were not found again, so they are held "
    "out by their index. If the stream changes its order, the scores are too good; return streams for valid and test"
)


def stream_keys(dataset: DataSet) -> dict[str, list[int]]:
    """Return the hashes of a stream's first training samples, and of the parts that are held out from it by hash."""
    train = dataset.train
    assert isinstance(train, StreamSamples)
    keys = {"train": list(map(hash_tree, train.head[:FINGERPRINT_SAMPLES]))}
    for name, part in (("valid", dataset.valid), ("test", dataset.test)):
        if train.held_keys and name not in dataset.published:
            keys[name] = list(map(hash_tree, part.user_dataset))
    return keys


def find_held_out_again(dataset: DataSet, keys: Mapping[str, list[int]]) -> DataSet | None:
    """Return a dataset with the held-out samples of :func:`stream_keys`, if its stream has them.

    Returns:
        None if the stream has changed: two whole passes have the same samples, and lack one of `keys`.
    """
    train = dataset.train
    assert isinstance(train, StreamSamples)
    assert dataset.split is not None
    train = replace(train, repeatable=True)  # replaying the earlier passes would not repeat the run's draws
    held = {name: each for name, each in keys.items() if name != "train"}
    held_keys = frozenset(key for each in held.values() for key in each)
    wanted, limit = (held_keys, MAX_COUNTED_SAMPLES) if held_keys else (frozenset(keys["train"]), SCANNED_SAMPLES)
    search = _search_pass(train.stream, wanted, limit)
    is_found = len(search.found) == len(wanted)
    if not is_found and search.ended and search.seen == _search_pass(train.stream, wanted, limit).seen:
        return None
    if not held_keys:
        return replace(dataset, train=train)
    if not is_found:
        return replace(dataset, train=train, notes=(*dataset.notes, NOT_FOUND_NOTE))
    valid, test = (
        replace(part, dataset=[search.found[key] for key in held[name]], indices=np.arange(len(held[name])))
        if name in held and isinstance(part, TreeSamples)
        else part
        for name, part in (("valid", dataset.valid), ("test", dataset.test))
    )
    train = _skipping(train, held_keys)
    split = dataset.split._replace(indices=consecutive_indices([train.head, valid, test]))
    return replace(dataset, train=train, valid=valid, test=test, split=split)


def _skipping(train: StreamSamples, held_keys: frozenset[int]) -> StreamSamples:
    """Return the training samples without those of these hashes, in place of the ones that were held out."""
    skipping = replace(train, held_keys=held_keys, held_indices=frozenset())
    head, _ = train.reader.call(lambda: StreamCursor(skipping).read(0, len(train.head), PassStart()))
    return replace(skipping, head=head)


class _Search(NamedTuple):
    found: dict[int, Any]
    """The wanted samples, by their hashes."""
    seen: set[int]
    """The hashes of all samples that were read."""
    ended: bool
    """Whether they are a whole pass."""


def _search_pass(stream: UserStream, wanted: Collection[int], limit: int) -> _Search:
    """Read a pass until it has given the samples with these hashes, or more than `limit` samples."""

    def read() -> _Search:
        found, seen, count = dict[int, Any](), set[int](), 0
        for chunk in stream.chunks(limit + 1):
            by_key = {hash_tree(sample): sample for sample in chunk}
            found |= {key: sample for key, sample in by_key.items() if key in wanted}
            seen.update(by_key)
            count += len(chunk)
            if len(found) == len(wanted):
                return _Search(found, seen, ended=False)
        return _Search(found, seen, ended=count <= limit)

    return stream.batcher.reader.call(read)
