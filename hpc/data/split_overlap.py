"""Find the training samples that are also in a validation or test part that the user has split off.

Samples in memory are compared by their inputs, and Subsets by their indices. Training leaves those out. Other samples
that are read on demand are not read for this: their hashes in a new run's history only give a warning.
"""

from dataclasses import replace
from typing import Any, Final

import numpy as np
from torch.utils.data import Subset

from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.data.dataset import DataSet, RawDataset, Samples
from structlearn.hpc.data.sample_hashing import CHANCE_SHARE, Keys
from structlearn.hpc.data.sample_history import SampleHistory, sample_keys
from structlearn.hpc.data.stratified_sampling import Indices

_TOO_GOOD: Final = "so the scores are too good; give parts with different samples"


def mark_overlap(source: RawDataset, config: DataConfig) -> RawDataset:
    """Return a dataset with its ``overlap``, and notes on it. At least half of the training samples remain."""
    given = {"test": source.test, "valid": source.valid if config.validation else None}
    parts = {name: part for name, part in given.items() if part}
    left_out, notes = np.empty(0, np.int64), list[str]()
    if not parts or source.train.is_stream:
        return source
    base, rows = _origin(source.train)
    keys = sample_keys(source.train) if source.train.in_memory else None
    for name, part in parts.items():
        part_base, part_rows = _origin(part)
        shared = np.flatnonzero(np.isin(rows, part_rows))
        if part_base is base:
            overlap = shared
        elif keys is not None and part.in_memory:
            overlap = _equal_inputs(keys, sample_keys(part))
        else:
            overlap = shared[:0]
        fault = _describe_overlap(len(overlap), len(rows), name)
        if not len(overlap):
            if len(shared) and _are_cut_from_copies(base, len(rows), part_base, len(part_rows)):
                notes.append(
                    f"data: 'train' and {name!r} are Subsets of two datasets of one size, and share {len(shared):,} "
                    f"indices. If these hold the same samples, the scores are too good; split the indices once"
                )
        elif 2 * len(np.union1d(left_out, overlap)) > len(rows):
            notes.append(f"data: {fault}, {_TOO_GOOD}")
        else:
            left_out = np.union1d(left_out, overlap)
            notes.append(f"data: {fault}; they are not trained on")
    return replace(source, overlap=left_out.tolist(), notes=(*source.notes, *notes))


def overlap_warnings(dataset: DataSet, history: SampleHistory | None) -> list[str]:
    """Return warnings on the overlaps that :func:`mark_overlap` cannot see, given the history of a new run."""
    if history is None or dataset.split is None or dataset.train.user_dataset is None:
        return []
    train_keys, *held_keys = (history.keys[index] for index in dataset.split.indices)
    warnings = []
    for name, part, keys in zip(("valid", "test"), (dataset.valid, dataset.test), held_keys, strict=True):
        if not len(part) or _origin(part)[0] is _origin(dataset.train)[0]:
            continue
        if name in dataset.own_draws or (part.in_memory and dataset.train.in_memory):
            continue
        count = len(_equal_inputs(train_keys, keys))
        if count and not part.draws_at_random():  # generated samples are equal wherever their seeds are
            warnings.append(f"data: {_describe_overlap(count, len(train_keys), name)}, {_TOO_GOOD}")
    return warnings


def _describe_overlap(count: int, samples: int, name: str) -> str:
    return f"the parts overlap: {count:,} of the {samples:,} training samples are also in {name!r}"


def _equal_inputs(train: Keys, held: Keys) -> Indices:
    """Return the training samples whose inputs are held out, unless such duplicates are usual in these data."""
    counts = np.unique(train, return_counts=True)[1]
    duplicated_share = counts[counts > 1].sum() / len(train)
    if np.isin(held, train).mean() <= CHANCE_SHARE + 2 * duplicated_share:
        return np.empty(0, np.int64)
    return np.flatnonzero(np.isin(train, held))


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
