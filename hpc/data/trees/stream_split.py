"""Validation and test samples from streams, and the length of a training stream."""

import math
from collections.abc import Sequence, Sized
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

import numpy as np

from structlearn.hpc.config.data_files.split_sizes import split_sizes
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data.dataset import PartName, RawDataset, Samples
from structlearn.hpc.data.overlap_refusal import refuse_overlap
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.data.split_facts import AUGMENTED_TEST_KEY, AUGMENTED_TEST_NOTE
from structlearn.hpc.data.stratified_sampling import Indices, Split
from structlearn.hpc.data.train_test_split import Partition
from structlearn.hpc.data.trees.stream import EpochRefusedError, StreamSamples, UserStream
from structlearn.hpc.data.trees.stream_cursor import PassStart, StreamCursor
from structlearn.hpc.data.trees.stream_order import is_sorted_by_class
from structlearn.hpc.data.trees.stream_overlap import (
    guard_stream,
    hash_targets,
    is_shuffled,
    shuffles_and_augments,
    shuffles_changed_copies,
)
from structlearn.hpc.data.trees.stream_passes import SCANNED_SAMPLES, FirstPass, compare_passes
from structlearn.hpc.data.trees.tree_hash import count_bytes, hash_tree
from structlearn.hpc.data.trees.tree_samples import FINGERPRINT_SAMPLES, TreeSamples
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.torch_utils.seeding import make_generator

MAX_COUNTED_SAMPLES: Final = 200_000
"""Limit on a stream that is read to its end: to count it for a run by epochs, to check it, or to score it whole."""
_SEARCH_FACTOR: Final = 5
"""A check reads up to so many times the samples in question from a stream that may be longer than that."""
NOMINAL_LENGTH: Final = 1_000_000
"""The number of samples that is assumed for a stream of unknown length, where a default depends on it."""
MAX_EVALUATION_SAMPLES: Final = 10_000
MAX_EVALUATION_BYTES: Final = 1 << 30
"""Limits on what is kept of a validation or test stream, unless ``evaluation.samples`` is given."""
WHOLE_STREAMS_KEY: Final = "scores_whole_streams"
"""Key in a dataset's metadata: a stream with a length is scored on more than `MAX_EVALUATION_SAMPLES`."""
HEAD_SAMPLES: Final = 256
MIN_DISTINCT_SAMPLES: Final = 20
"""With fewer distinct samples, holding out all copies of some would leave a different problem to learn."""
_FIXED_EPOCH_NOTE: Final = (
    "data: set_epoch would shuffle held-out samples into training, so the stream stays at epoch 0, and the run "
    "shuffles its later passes"
)
_BY_INDEX_NOTE: Final = (
    "data: the stream has other values in each pass, so samples are held out by their index. If it also changes their "
    "order, the scores are too good; return streams for valid and test"
)
_UNREPEATED_TRAINING_NOTE: Final = (
    "data: the stream 'train' starts with other samples each time that it is read. Unless they follow from a seed, a "
    "resume is not exact, changed samples may go unnoticed, and ranks that shuffle differently share some samples of "
    "an epoch and miss others. Let it draw from a global generator, which the run seeds anew for each pass, as in "
    "WebDataset's shuffle(1000, rng=random)"
)
_UNREPEATED_SCORES_NOTE: Final = (
    "data: the stream {!r} starts with other samples each time that it is read, so its scores depend on chance; "
    "neither shuffle nor augment it"
)


@dataclass(frozen=True)
class ReadLimits:
    """What a run's configuration, outside its ``data`` section, says about reading custom data.

    Attributes:
        deadline_s: how long the user's code may take for a sample.
        evaluation_samples: samples to take from a validation or test stream; None: up to the limits.
        needs_length: whether a training stream must have a length, because the run goes by epochs.
        sizes_model: whether the model gets its number of outputs from the data.
        keeps_float64: whether the model's parameters are float64.
    """

    deadline_s: float = Compute().deadline_s
    evaluation_samples: int | None = None
    needs_length: bool = False
    sizes_model: bool = True
    keeps_float64: bool = False


DEFAULT_LIMITS: Final = ReadLimits()


def read_evaluation_stream(
    stream: UserStream, count: int | None, *, by_length: bool = True
) -> tuple[TreeSamples, tuple[str, ...]]:
    """Read a validation or test stream into memory. Also return notes for the user.

    Args:
        stream: the stream.
        count: how many of its first samples; None: up to the limits.
        by_length: whether a stream that declares its length is read whole.
    """
    start = stream.first_samples(FINGERPRINT_SAMPLES)
    checksum = f"{hash_tree(start):016x}"
    limit = count or (MAX_COUNTED_SAMPLES if by_length and _is_countable(stream) else MAX_EVALUATION_SAMPLES)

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
    notes = [note] if has_more else []
    if hash_tree(start[: len(samples)]) != hash_tree(samples[: len(start)]):
        if not has_more and set(map(hash_tree, start)) <= set(map(hash_tree, samples)):
            samples.sort(key=hash_tree)  # only their order varies, and ranks share the samples by position
        else:
            notes.append(_UNREPEATED_SCORES_NOTE.format(stream.part))
    kept = TreeSamples.of(samples, stream.part, stream.batcher, checksum)
    return replace(kept, stream=stream, is_truncated=has_more), tuple(notes)


def refuse_sorted_start(part: TreeSamples, count: int | None) -> None:
    """Raise ConfigError if the limits, and not the user's `count`, have cut off a stream that is sorted by class."""
    if count is not None or part.stream is None or not part.is_truncated:
        return
    if is_sorted_by_class(part.stream, len(part), _search_limit(part.stream, len(part))):
        raise ConfigError(
            f"data: the stream {part.part!r} is sorted by class, so its first {len(part):,} samples would give a wrong "
            f"score; give a map-style Dataset, or set evaluation.samples to its length, to keep all of it in memory"
        )


def _is_countable(stream: UserStream, *, needs_length: bool = False) -> bool:
    """Return whether a stream is known to end within `MAX_COUNTED_SAMPLES`, or else the run is refused."""
    length = stream.declared_length()
    return needs_length if length is None else length <= MAX_COUNTED_SAMPLES


def _search_limit(stream: UserStream, count: int, *, needs_length: bool = False) -> int:
    return MAX_COUNTED_SAMPLES if _is_countable(stream, needs_length=needs_length) else _SEARCH_FACTOR * count


def split_stream(
    source: RawDataset, config: CustomData, seed: int, prior: PriorTraining, limits: ReadLimits
) -> tuple[RawDataset, Partition]:
    """Hold out the parts that a training stream comes without, and find its length.

    The seed of the weights or of a teacher holds out what they have not seen.

    Returns:
        The source, with the metadata of what was found, and its parts.

    Raises:
        ConfigError: the stream has too few samples, a length is needed and it has too many to count, or the held-out
            samples are trained on.
    """
    assert isinstance(source.train, StreamSamples)
    seed = prior.data_seed(config, seed)
    stream = source.train.stream
    starts = stream.first_samples(FINGERPRINT_SAMPLES), stream.first_samples(FINGERPRINT_SAMPLES)
    first, again = map(hash_tree, starts)
    try:
        second = _hash_start(stream, 1)
    except EpochRefusedError:
        stream = replace(stream, fixed_epoch=0)
        second = _hash_start(stream, 1)
    own: dict[PartName, Samples | None] = {"valid": source.valid if config.validation else None, "test": source.test}
    given = {name: part for name, part in {**own, **source.test_sets}.items() if isinstance(part, TreeSamples)}
    guarded = guard_stream(stream, given, SCANNED_SAMPLES, config)
    stream = guarded.stream
    held = _HeldOut({}, frozenset(), frozenset(), 0, None, ())
    if (config.validation and source.valid is None) or (config.test and source.test is None):
        if first == again != second and shuffles_and_augments(stream, SCANNED_SAMPLES):
            stream = replace(stream, fixed_epoch=0)  # the samples can then be held out by their index
        of_sources = _check_sources(source, config, seed, prior)
        held = _hold_out(source, stream, config, seed, guarded.keys, limits, prior, varies=first != second)
        held = held._replace(notes=held.notes + of_sources)
    if held.has_augmented_test:
        source = replace(source, details={**source.details, AUGMENTED_TEST_KEY: True})
    length = _count_training_samples(stream, config, held._replace(dropped=held.dropped + guarded.dropped), limits)
    train = StreamSamples(
        stream, length, held.keys, held.indices, guarded.keys, config.train_size, repeatable=first == again
    )
    head, _ = stream.batcher.reader.call(lambda: StreamCursor(train).read(0, HEAD_SAMPLES, PassStart()))
    train, notes = replace(train, head=head, starts=starts), guarded.notes + held.notes
    if guarded.dropped:  # what is skipped depends on evaluation.samples, and the fingerprint must not
        train = replace(train, checksum=f"{first:016x}")
    if stream.fixed_epoch is not None:
        notes += (_FIXED_EPOCH_NOTE,)
    if not train.repeatable:
        notes += (_UNREPEATED_TRAINING_NOTE,)
    valid, test = (
        TreeSamples.of(held.samples.get(name, []), name, stream.batcher) if part is None else part
        for name, part in own.items()
    )
    indices = consecutive_indices([head, valid, test])
    split = Split(indices, sum(map(len, indices)), seed, seed, inherited=False)
    return source, Partition((train, valid, test), split, notes)


def _check_sources(source: RawDataset, config: CustomData, seed: int, prior: PriorTraining) -> tuple[str, ...]:
    """Refuse to hold out samples that the weights or a teacher have trained on. Return notes if that is allowed.

    A stream's history has only its first samples. But the same seed holds out the first ones of the same permutation.
    """
    keys = [key for key, part in (("validation", source.valid), ("test", source.test)) if part is None]
    notes = []
    for earlier in prior.sources:
        settings = earlier.metadata["split"].get("settings")
        if settings is None or earlier.history is None or earlier.metadata["name"] != config.name:
            continue
        kept_before = math.prod(1 - settings[key] for key in keys)
        if earlier.data_seed(config) != seed or math.prod(1 - getattr(config, key) for key in keys) < kept_before:
            fault = f"{earlier.key}: {earlier.source} was trained on samples that this run holds out from the stream"
            notes.append(refuse_overlap(config, fault, "give it the same seed, data.validation and data.test"))
    return tuple(notes)


def consecutive_indices(parts: Sequence[Sized]) -> tuple[Indices, ...]:
    """Return the indices of each part in their concatenation."""
    ends = np.cumsum(list(map(len, parts)))
    return tuple(np.split(np.arange(ends[-1]), ends[:-1]))


def _hash_start(stream: UserStream, number: int) -> int:
    return hash_tree(stream.first_samples(FINGERPRINT_SAMPLES, number))


class _HeldOut(NamedTuple):
    samples: dict[PartName, list[Any]]
    keys: frozenset[int]
    indices: frozenset[int]
    dropped: int
    """How many of the scanned samples are kept from training."""
    length: int | None
    """Length of the stream, if the scan reached its end."""
    notes: tuple[str, ...]
    has_augmented_test: bool = False


def _hold_out(
    source: RawDataset,
    stream: UserStream,
    config: CustomData,
    seed: int,
    taken: frozenset[int],
    limits: ReadLimits,
    prior: PriorTraining,
    *,
    varies: bool,
) -> _HeldOut:
    """Draw validation and test samples from the first samples of pass 0 whose hashes are not `taken`.

    Training recognizes them by their hash, since a stream may be shuffled in each pass, or cycle through its samples.
    Their indices serve where the hash does not: for samples that are augmented at random, or all alike.
    Augmented samples give no test score, so none are held out for it.
    """
    reader = stream.batcher.reader
    keys = stream.hash_samples(SCANNED_SAMPLES + 1)
    ended, keys = len(keys) <= SCANNED_SAMPLES, keys[:SCANNED_SAMPLES]
    is_checked = not ended and not prior.resumed
    limit = _search_limit(stream, len(keys), needs_length=limits.needs_length)
    if is_checked and source.task == "classification" and is_sorted_by_class(stream, len(keys), limit):
        raise ConfigError(
            f"data: the stream is sorted by class, so samples that are held out from its first {len(keys):,} would "
            f"give wrong scores; shuffle all of it, return streams for valid and test, or set data.validation and "
            f"data.test to 0"
        )
    distinct = np.sort(np.unique(np.array(keys, np.uint64), return_index=True)[1])
    by_hash = len(distinct) >= min(MIN_DISTINCT_SAMPLES, len(keys))
    free = [index for index in (distinct.tolist() if by_hash else range(len(keys))) if keys[index] not in taken]
    pool = make_generator(seed, "split").permutation(free)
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
    first = FirstPass(keys, held_keys, ended)
    later = stream.hash_samples(SCANNED_SAMPLES + 1, 1) if varies and by_hash else keys
    recurrence = compare_passes(first, later)
    recur = recurrence.hashes_recur and not recurrence.is_partly_augmented
    has_end = ended or limits.needs_length or stream.declared_length() is not None
    is_changed = varies and has_end and not recur
    keeps_order = by_hash and recurrence.keeps_order
    # A longer stream in another order may only have put other samples first.
    augments = is_changed and by_hash and (ended or keeps_order)
    drops_test = bool(test) and augments and not prior.has_begun_without(AUGMENTED_TEST_KEY)
    if drops_test:
        roles = {index: role for index, role in roles.items() if role == "valid"}
        samples["test"], test = [], 0
        held_keys = frozenset(map(hash_tree, samples["valid"]))
    note = (
        f"data: {valid:,} validation and {test:,} test samples are held out from the "
        f"{'' if ended else 'first '}{len(keys):,} samples of the stream"
    )
    notes = [note, AUGMENTED_TEST_NOTE] if drops_test else [note]
    may_leak = is_checked and varies and by_hash and not keeps_order and not held_keys.issubset(later)
    if may_leak and _changes_order(stream, limit) and shuffles_changed_copies(stream, held_keys, limit):
        notes.append(_refuse_changed_copies(config))
    elif is_changed and not keeps_order and roles:
        notes += _check_order(stream, config) if ended and by_hash else [_BY_INDEX_NOTE]
    count = max(len(roles), sum(key in held_keys for key in keys))
    indices = frozenset(() if recur else roles)
    return _HeldOut(samples, held_keys, indices, count, len(keys) if ended else None, (*notes,), drops_test)


def _check_order(stream: UserStream, config: CustomData) -> list[str]:
    """Refuse a stream of augmented samples whose targets show that it shuffles them. Return notes otherwise."""
    first, second = (hash_targets(stream, SCANNED_SAMPLES + 1, number) for number in (0, 1))
    if is_shuffled(first, second, SCANNED_SAMPLES):
        return [_refuse_changed_copies(config)]
    return [] if first == second and len(set(first)) > 1 else [_BY_INDEX_NOTE]


def _changes_order(stream: UserStream, limit: int) -> bool:
    """Return whether a stream that may end within `limit` samples begins its second pass with other targets."""
    if (stream.declared_length() or 0) > limit:
        return False
    return hash_targets(stream, HEAD_SAMPLES) != hash_targets(stream, HEAD_SAMPLES, 1)


def _refuse_changed_copies(config: CustomData) -> str:
    fault = "data: the stream both shuffles and augments, so training meets the samples that are held out from it"
    return refuse_overlap(config, fault, "return streams for valid and test, or set data.validation and data.test to 0")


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
