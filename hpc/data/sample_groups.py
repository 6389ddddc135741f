"""Groups of samples, such as trajectories or patients, which a drawn split keeps together.

A fraction then counts groups, as in scikit-learn's ``GroupShuffleSplit``, so every group is equally likely to be held
out, whatever its size.
"""

from dataclasses import replace
from typing import Any

import numpy as np
from torch.utils.data import ConcatDataset

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data.custom.arrays import Array, readable_by_numpy
from structlearn.hpc.data.dataset import RawDataset
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.data.reading.subsets import is_subset
from structlearn.hpc.data.split_facts import GROUPS_KEY
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.stream import is_stream
from structlearn.hpc.runtime.errors import ConfigError


def with_declared_groups(source: RawDataset, dataset: Any, config: CustomData, prior: PriorTraining) -> RawDataset:
    """Return custom data with the groups of the user's training `dataset`, if samples are to be held out from it.

    Raises:
        ConfigError: its attribute ``groups`` is not one id for each sample.
    """
    draws_split = (config.validation and source.valid is None) or (
        config.test and source.test is None and not source.test_sets
    )
    if not draws_split or prior.evaluated or prior.has_begun_without(GROUPS_KEY):
        return source
    ids = _declared_ids(dataset, f"data.name: {config.name}")
    if ids is None:
        return source
    import pandas as pd  # it is slow to import, and numbers ids of mixed types

    groups: Indices = pd.factorize(ids)[0]
    if (groups < 0).any():
        raise ConfigError(
            f"data.name: {config.name}: the attribute `groups` has no id for sample {groups.argmin()}; give each "
            f"sample a number or a text, and one of its own to a sample without a group"
        )
    return replace(source, groups=groups, details={**source.details, GROUPS_KEY: True})


def _declared_ids(dataset: Any, name: str) -> Array | None:
    """Return the id of each sample, also through Subset and ConcatDataset; None if no dataset has any."""
    if (given := getattr(dataset, "groups", None)) is not None:
        return _checked_ids(given, dataset, name)
    if is_stream(dataset):
        return None
    if is_subset(dataset) and len(dataset.indices) == len(dataset):
        inner = _declared_ids(dataset.dataset, name)
        return None if inner is None else inner[np.asarray(dataset.indices)]
    if not isinstance(dataset, ConcatDataset):
        return None
    members: list[Any] = dataset.datasets
    found = [_declared_ids(member, name) for member in members]
    if all(ids is None for ids in found):
        return None
    # In a member without ids, each sample is a group.
    filled = [
        np.array([object() for _ in range(len(member))]) if ids is None else ids
        for member, ids in zip(members, found, strict=True)
    ]
    return np.concatenate(filled, dtype=object)


def _checked_ids(given: Any, dataset: Any, name: str) -> Array:
    what = f"{name}: the attribute `groups` of {type(dataset).__name__}"
    other = "If it means something else, rename it or set it to None"
    if is_stream(dataset):
        raise ConfigError(f"{what} cannot split a stream; return streams for valid and test. {other}")
    try:
        ids = np.asarray(readable_by_numpy(given))
    except ValueError:  # entries of several shapes
        ids = np.empty(())
    if ids.shape != (len(dataset),):
        got = f"has the shape {ids.shape}" if ids.ndim else f"is of type {type(given).__name__}"
        raise ConfigError(
            f"{what} {got}, but the split needs one id for each of the {len(dataset):,} samples; give a list or an "
            f"array of numbers or texts. {other}"
        )
    return ids
