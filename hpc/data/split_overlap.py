"""Find samples that occur twice: in the training part, or also in a part that the user has split off.

Subsets of one dataset, or of two copies of it, are compared by their indices, and other samples by the hashes of their
inputs. Training leaves out those of held-out parts, and the split keeps the other copies together. A Dataset that is
too large to be read at every start is read whole only if a probe of it has equal inputs.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any, Final

import numpy as np
import torch
from torch.utils.data import Subset

from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.config.sections.data_images import ImageNet
from structlearn.hpc.data.chance_matches import exceeds_chance, exceeds_own_repeats
from structlearn.hpc.data.dataset import RawDataset, Samples, TensorSamples
from structlearn.hpc.data.overlap_refusal import refuse_overlap
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.data.sample_hashing import Keys
from structlearn.hpc.data.sample_history import sample_keys
from structlearn.hpc.data.split_facts import COPIES_KEY
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.tree_hash import count_bytes, hash_tree, split_sample
from structlearn.hpc.data.trees.tree_samples import TreeSamples, evenly_spaced_indices

READ_OVERLAP_KEY: Final = "leaves_out_read_overlap"
"""Key in a dataset's metadata: training leaves out held-out samples that only reading them has shown."""
PROBED_SAMPLES: Final = 4096
PROBED_BYTES: Final = 1 << 28
"""Limits on the probe of each part. m of n samples miss a share f of copies with a probability of exp(-f m² / n)."""
MAX_SEARCHED_SAMPLES: Final = 1_000_000
"""With more samples, a run may not even take one pass over them, so it is not worth one to find copies."""
_COMPARED_SAMPLES: Final = 32
_SMALL_SAMPLE_BYTES: Final = 256
_MIN_AGREEMENT: Final = 0.9
"""Not all, since equal inputs may have several labels."""

_KeysOf = Callable[[Samples], Keys]


def mark_shared_samples(source: RawDataset, config: DataConfig, prior: PriorTraining) -> RawDataset:
    """Return a dataset with its ``overlap``, ``originals`` and ``keys``, and notes on them.

    Raises:
        ConfigError: most training samples are held out.
    """
    parts = [part for part in (source.train, source.valid, source.test) if part]
    may_probe = not (prior.has_begun_without(COPIES_KEY) and prior.has_begun_without(READ_OVERLAP_KEY))
    reads_all = may_probe and _probe_finds_copies([*parts, *source.test_sets.values()])
    keys_of: _KeysOf = cache(_hash_inputs if reads_all else sample_keys)
    source = _mark_overlap(source, config, prior, keys_of)
    if not _looks_for_copies(config, prior):
        return source
    # A history keeps the keys by index, which other runs and `evaluate` can get without reading all samples.
    if source.finish is None and _is_slow_to_hash(source.train) and not reads_all:
        source = replace(source, keys=np.concatenate(list(map(keys_of, parts))))
    return _mark_copies(source, keys_of(source.train))


def _probe_finds_copies(parts: Sequence[Samples]) -> bool:
    """Return whether some parts are known only by their indices, and a few of their samples have equal inputs."""
    read = [part for part in parts if isinstance(part, TreeSamples)]
    if sum(map(len, parts)) > MAX_SEARCHED_SAMPLES or all(part.index_keys() is None for part in read):
        return False
    if any(part.draws_at_random() for part in read):
        return False
    size = count_bytes(read[0].reader.call(lambda: read[0].read_samples(np.zeros(1, np.int64))))
    count = min(PROBED_SAMPLES, 1 + PROBED_BYTES // size)
    generator = np.random.default_rng(0)  # evenly spaced samples would miss the copies that follow their originals
    drawn = (np.sort(generator.choice(len(part), min(count, len(part)), replace=False)) for part in parts)
    some = (part.select(torch.from_numpy(index)) for part, index in zip(parts, drawn, strict=True))
    keys = np.concatenate(list(map(_hash_inputs, some)))
    return _count_distinct(keys) < len(keys)


def _hash_inputs(part: Samples) -> Keys:
    return part.hash_inputs() if isinstance(part, TreeSamples) else sample_keys(part)


def _mark_overlap(source: RawDataset, config: DataConfig, prior: PriorTraining, keys_of: _KeysOf) -> RawDataset:
    """Return a dataset with its ``overlap``. At least half of the training samples remain."""
    given = {"test": source.test, "valid": source.valid if config.validation else None}
    parts = {name: part for name, part in [*given.items(), *source.test_sets.items()] if part}
    train = source.train
    left_out, notes, details = np.empty(0, np.int64), list[str](), dict(source.details)
    for name, part in parts.items():
        must_read = not share_dataset(train, part) and not (train.in_memory and part.in_memory)
        if must_read and prior.has_begun_without(READ_OVERLAP_KEY):
            continue
        overlap, held = _find_overlap(train, part, keys_of)
        if not len(overlap) and _looks_for_copies(config, prior):
            overlap, held = _find_copies(train, part, keys_of)
            details |= {COPIES_KEY: True} if len(overlap) else {}
        if not len(overlap):
            continue
        fault = f"data: the parts overlap: {len(overlap):,} of the {len(train):,} training samples are also in {name!r}"
        if 2 * len(np.union1d(left_out, overlap)) <= len(train):
            left_out = np.union1d(left_out, overlap)
            notes.append(f"{fault}; they are not trained on")
            details |= {READ_OVERLAP_KEY: True} if must_read else {}
        elif _compare_samples(train, overlap, part, held)[1]:  # the parts of one graph differ only in their targets
            notes.append(refuse_overlap(config, fault, "give parts with different samples, by splitting them once"))
    return replace(source, overlap=left_out.tolist(), notes=(*source.notes, *notes), details=details)


def _mark_copies(source: RawDataset, keys: Keys) -> RawDataset:
    """Return a dataset with its ``originals``. Equal inputs with other targets are repeated measurements, no copies."""
    train, distinct = source.train, _count_distinct(keys)
    if distinct == len(keys) or not exceeds_chance(1 - distinct / len(keys), distinct, train, keys):
        return source
    originals = _positions(keys, keys)
    copies = np.flatnonzero(originals != np.arange(len(keys)))
    are_files = not isinstance(train, TensorSamples | TreeSamples)  # equal ones are copies, whatever their labels
    if not (are_files or _compare_samples(train, copies, train, originals[copies])[1]):
        return source
    return replace(source, originals=originals, details={**source.details, COPIES_KEY: True})


def _is_slow_to_hash(part: Samples) -> bool:
    """Return whether the hashes are worth their memory until the run's history needs them."""
    if isinstance(part, TensorSamples):
        return part.is_lazy and part.nbytes > _SMALL_SAMPLE_BYTES * len(part)
    return isinstance(part, TreeSamples)


def _count_distinct(keys: Keys) -> int:
    """Count them in less memory than `np.unique` takes."""
    ordered = np.sort(keys)
    return len(keys) - int(np.count_nonzero(ordered[1:] == ordered[:-1]))


def _looks_for_copies(config: DataConfig, prior: PriorTraining) -> bool:
    """Return whether every copy counts. ImageNet keeps the few that it is published with, and a begun run its split."""
    return not isinstance(config, ImageNet) and not prior.has_begun_without(COPIES_KEY)


def share_dataset(first: Samples, second: Samples) -> bool:
    """Return whether two parts are read from one object of the user's, perhaps through Subsets."""
    return _origin(first)[0] is _origin(second)[0]


def _find_overlap(train: Samples, part: Samples, keys_of: _KeysOf) -> tuple[Indices, Indices]:
    """Return the training samples that a part has too, and where, if the indices or the number of matches show it."""
    (base, rows), (part_base, part_rows) = _origin(train), _origin(part)
    shared = np.flatnonzero(np.isin(rows, part_rows))
    if part_base is base:
        return shared, _positions(rows[shared], part_rows)
    in_memory = train.in_memory and part.in_memory
    if len(shared) and not in_memory and _are_cut_from_copies(base, len(rows), part_base, len(part_rows)):
        held = _positions(rows[shared], part_rows)
        if _are_same_samples(train, shared, part, held):
            return shared, held
    if not exceeds_own_repeats(np.isin(keys_of(part), keys_of(train)).mean(), keys_of(train)):
        return shared[:0], shared[:0]
    return _equal_inputs(train, part, keys_of)


def _find_copies(train: Samples, part: Samples, keys_of: _KeysOf) -> tuple[Indices, Indices]:
    """Return the same as `_find_overlap`, however few the samples are, if their values show that they are copies."""
    equal, held = _equal_inputs(train, part, keys_of)
    share, count = np.isin(keys_of(part), keys_of(train)).mean(), _count_distinct(keys_of(train))
    is_unlikely = len(equal) > 0 and exceeds_chance(share, count, train, keys_of(train))
    if is_unlikely and _compare_samples(train, equal, part, held)[1]:
        return equal, held
    return equal[:0], held[:0]


def _equal_inputs(train: Samples, part: Samples, keys_of: _KeysOf) -> tuple[Indices, Indices]:
    """Return the training samples whose inputs a part has too, and where it has them."""
    in_memory = train.in_memory and part.in_memory
    equal = np.flatnonzero(np.isin(keys_of(train), keys_of(part)))
    held = _positions(keys_of(train)[equal], keys_of(part))
    # Generated samples are equal wherever their seeds are, and the keys of a large dataset stand for its indices.
    if len(equal) and not in_memory and (part.draws_at_random() or not _are_same_samples(train, equal, part, held)):
        return equal[:0], held[:0]
    return equal, held


def _positions(values: Indices | Keys, among: Indices | Keys) -> Indices:
    """Return the first position of each value in an array that has them all."""
    order = np.argsort(among, kind="stable")
    positions: Indices = order[np.searchsorted(among, values, sorter=order)]
    return positions


def _are_same_samples(train: Samples, index: Indices, part: Samples, held: Indices) -> bool:
    """Return whether pairs of samples have the same inputs or, if training augments those, the same targets."""
    same_inputs, same_targets = _compare_samples(train, index, part, held)
    return same_inputs or (same_targets and train.draws_at_random())


def _compare_samples(train: Samples, index: Indices, part: Samples, held: Indices) -> tuple[bool, bool]:
    """Return whether most of some pairs of samples agree in their inputs, and whether most agree in their targets."""
    some = evenly_spaced_indices(len(index), _COMPARED_SAMPLES)
    agree = _hash_inputs_and_targets(train, index[some]) == _hash_inputs_and_targets(part, held[some])
    inputs, targets = agree.mean(0) > _MIN_AGREEMENT
    return bool(inputs), bool(targets)


def _hash_inputs_and_targets(part: Samples, index: Indices) -> Keys:
    """Return two hashes for each of some samples, (n, 2)."""
    samples: Any
    if isinstance(part, TreeSamples):  # one at a time, since they may be large
        samples = (split_sample(part.reader.call(partial(part.read_samples, each))[0]) for each in index[:, None])
    elif isinstance(part, TensorSamples):
        samples = zip(*part[torch.from_numpy(index)], strict=True)
    else:  # image files
        chosen = part.select(torch.from_numpy(index))
        assert chosen.strata is not None
        samples = zip(chosen.sample_keys(), chosen.strata, strict=True)
    return np.array([[hash_tree(inputs), hash_tree(targets)] for inputs, targets in samples], np.uint64)


def _origin(part: Samples) -> tuple[Any, Indices]:
    """Return the user's dataset behind a part and its Subsets, and the part's indices in it."""
    dataset: Any = part if part.user_dataset is None else part.user_dataset
    rows = np.arange(len(part))
    while isinstance(dataset, Subset) and len(dataset.indices) == len(dataset):
        dataset, rows = dataset.dataset, np.asarray(dataset.indices, np.int64)[rows] % len(dataset.dataset)
    return dataset, rows


def _are_cut_from_copies(first: Any, first_size: int, second: Any, second_size: int) -> bool:
    """Return whether two parts are pieces of datasets that may differ only in their transforms."""
    return type(first) is type(second) and len(first) == len(second) > max(first_size, second_size)
