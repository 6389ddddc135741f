"""Validation and test samples from streams, and the length of a training stream."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

import numpy as np

from structlearn.hpc.config.data_files.split_sizes import split_sizes
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data.custom.map_style import FINGERPRINT_SAMPLES
from structlearn.hpc.data.dataset import PartName, RawDataset, Samples
from structlearn.hpc.data.stratified_sampling import Split
from structlearn.hpc.data.train_test_split import Partition
from structlearn.hpc.data.trees.stream import PassStart, StreamCursor, StreamSamples, UserStream
from structlearn.hpc.data.trees.tree_hash import count_bytes, hash_tree
from structlearn.hpc.data.trees.tree_samples import TreeSamples
from structlearn.hpc.errors import ConfigError
from structlearn.seeding import make_generator

SCANNED_SAMPLES: Final = 5_000
"""The first samples of a stream, from which validation and test samples are held out, and classes are found."""
MAX_COUNTED_SAMPLES: Final = 200_000
"""Limit on a stream that is counted for a run by epochs."""
NOMINAL_LENGTH: Final = 1_000_000
"""The number of samples that is assumed for a stream of unknown length, where a default depends on it."""
MAX_EVALUATION_SAMPLES: Final = 10_000
MAX_EVALUATION_BYTES: Final = 1 << 30
"""Limits on what is kept of a validation or test stream, unless ``evaluation.samples`` is given."""
HEAD_SAMPLES: Final = 256
MIN_DISTINCT_SAMPLES: Final = 20
"""With fewer distinct samples, holding out all copies of some would leave a different problem to learn."""


@dataclass(frozen=True)
class ReadLimits:
    """What a run's configuration, outside its ``data`` section, says about reading custom data.

    Attributes:
        deadline_s: how long the user's code may take for a sample.
        evaluation_samples: samples to take from a validation or test stream; None: up to the limits.
        needs_length: whether a training stream must have a length, because the run goes by epochs.
    """

    deadline_s: float = Compute().deadline_s
    evaluation_samples: int | None = None
    needs_length: bool = False


DEFAULT_LIMITS: Final = ReadLimits()


def read_evaluation_stream(stream: UserStream, count: int | None) -> tuple[TreeSamples, tuple[str, ...]]:
    """Read the first samples of a validation or test stream into memory. Also return a note if it has more."""
    checksum = f"{hash_tree(stream.first_samples(FINGERPRINT_SAMPLES)):016x}"
    limit = count or MAX_EVALUATION_SAMPLES

    def read() -> tuple[list[Any], bool]:
        samples, size = list[Any](), 0
        for chunk in stream.chunks(limit + 1):
            if size > MAX_EVALUATION_BYTES:
                return samples, True
            samples += chunk
            size += 0 if count else count_bytes(chunk)
        return samples[:limit], len(samples) > limit

    samples, has_more = stream.batcher.reader.call(read)
    note = f"scores are of the first {len(samples):,} samples of the stream {stream.part!r} (evaluation.samples)"
    return TreeSamples.of(samples, stream.part, stream.batcher, checksum), (note,) * has_more


def split_stream(source: RawDataset, config: CustomData, seed: int, limits: ReadLimits) -> Partition:
    """Hold out the parts that a training stream comes without, and find its length.

    Raises:
        ConfigError: the stream has too few samples, or a length is needed and it has too many to count.
    """
    assert isinstance(source.train, StreamSamples)
    stream = source.train.stream
    first, again, second = (hash_tree(stream.first_samples(FINGERPRINT_SAMPLES, number)) for number in (0, 0, 1))
    own: dict[PartName, Samples | None] = {"valid": source.valid if config.validation else None, "test": source.test}
    held = _HeldOut({}, frozenset(), frozenset(), 0, None, ())
    if (config.validation and source.valid is None) or (config.test and source.test is None):
        held = _hold_out(source, stream, config, seed, varies=first != second)
    length = _count_training_samples(stream, config, held, limits)
    train = StreamSamples(stream, length, held.keys, held.indices, config.train_size, repeatable=first == again)
    head, _ = stream.batcher.reader.call(lambda: StreamCursor(train).read(0, HEAD_SAMPLES, PassStart()))
    valid, test = (
        TreeSamples.of(held.samples.get(name, []), name, stream.batcher) if part is None else part
        for name, part in own.items()
    )
    ends = np.cumsum([len(head), len(valid), len(test)])
    of_train, of_valid, of_test = np.split(np.arange(ends[-1]), ends[:-1])
    split = Split((of_train, of_valid, of_test), int(ends[-1]), seed, seed, inherited=False)
    return Partition((replace(train, head=head), valid, test), split, held.notes)


class _HeldOut(NamedTuple):
    samples: dict[PartName, list[Any]]
    keys: frozenset[int]
    indices: frozenset[int]
    dropped: int
    """How many of the scanned samples are kept from training."""
    length: int | None
    """Length of the stream, if the scan reached its end."""
    notes: tuple[str, ...]


def _hold_out(source: RawDataset, stream: UserStream, config: CustomData, seed: int, *, varies: bool) -> _HeldOut:
    """Draw validation and test samples from the first samples of pass 0.

    Training recognizes them by their hash, since a stream may be shuffled in each pass, or cycle through its samples.
    Their indices serve where the hash does not: for samples that are augmented at random, or all alike.
    """
    reader = stream.batcher.reader
    keys = reader.call(lambda: list(_scan_keys(stream, 0)))
    ended, keys = len(keys) <= SCANNED_SAMPLES, keys[:SCANNED_SAMPLES]
    distinct = np.sort(np.unique(np.array(keys, np.uint64), return_index=True)[1])
    by_hash = len(distinct) >= min(MIN_DISTINCT_SAMPLES, len(keys))
    pool = make_generator(seed, "split").permutation(distinct if by_hash else np.arange(len(keys)))
    given = [None if part is None else 0 for part in (source.valid, source.test)]
    _, valid, test = split_sizes(replace(config, train_size=None), len(pool), *given)
    roles: dict[int, PartName] = dict.fromkeys(pool[:test].tolist(), "test")
    roles |= dict.fromkeys(pool[test : test + valid].tolist(), "valid")

    def collect() -> dict[PartName, list[Any]]:
        found: dict[PartName, list[Any]] = {"valid": [], "test": []}
        for index, sample in enumerate(each for chunk in stream.chunks(max(roles) + 1) for each in chunk):
            if index in roles:
                found[roles[index]].append(sample)
        return found

    samples = reader.call(collect)
    held_keys = frozenset(hash_tree(each) for part in samples.values() for each in part if by_hash)
    recur = by_hash and (not varies or reader.call(lambda: any(key in held_keys for key in _scan_keys(stream, 1))))
    notes = [
        (
            f"data: {valid:,} validation and {test:,} test samples are held out from the "
            f"{'' if ended else 'first '}{len(keys):,} samples of the stream"
        )
    ]
    if varies and ended and not recur:
        notes.append(
            "data: the stream has other values in each pass, so samples are held out by their index. If it also "
            "changes their order, the scores are too good; return streams for valid and test"
        )
    count = max(len(roles), sum(key in held_keys for key in keys))
    return _HeldOut(
        samples, held_keys, frozenset(() if recur else roles), count, len(keys) if ended else None, (*notes,)
    )


def _scan_keys(stream: UserStream, number: int) -> Iterator[int]:
    return (hash_tree(each) for chunk in stream.chunks(SCANNED_SAMPLES + 1, number) for each in chunk)


def _count_training_samples(stream: UserStream, config: CustomData, held: _HeldOut, limits: ReadLimits) -> int:
    """Return the number of training samples in a pass. The stream is counted only if the run needs that."""
    name, length = stream.batcher.name, held.length or stream.declared_length()
    if length is None and config.train_size is not None:
        return config.train_size
    if length is None and not limits.needs_length:
        return NOMINAL_LENGTH
    if length is None:
        length = stream.batcher.reader.call(lambda: sum(map(len, stream.chunks(MAX_COUNTED_SAMPLES + 1))))
        if length > MAX_COUNTED_SAMPLES:
            raise ConfigError(
                f"epochs: the stream of {config.name} has no __len__ and more than {MAX_COUNTED_SAMPLES:,} samples, so "
                f"the length of an epoch is not known; give the key steps instead, or give the stream a __len__"
            )
    if (left := length - held.dropped) < (config.train_size or 1):
        key = "data.train_size" if config.train_size else name
        raise ConfigError(
            f"{key}: the stream has {max(left, 0)} training samples beside {held.dropped} that are held out, but "
            f"{config.train_size or 1} are needed; give more samples, or ask for fewer"
        )
    return config.train_size or left
