"""Samples that are given as an object: what the reader of custom data needs in order to take them."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

import numpy as np
from torch import Tensor
from torch.utils.data import DataLoader, RandomSampler, SequentialSampler, default_collate

from structlearn.hpc.config.python_values import convert_argument
from structlearn.hpc.data.custom.arrays import is_array, is_array_pair
from structlearn.hpc.data.custom.stored_arrays import is_stored
from structlearn.hpc.data.custom_data import PART_NAMES
from structlearn.hpc.data.reading.dataset_epochs import rewind_epochs
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.data.sample_identity import MAX_READINGS
from structlearn.hpc.data.trees.stream import is_stream
from structlearn.hpc.data.trees.tree_hash import entry_checksums, hash_tree
from structlearn.hpc.data.trees.tree_samples import evenly_spaced_indices
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.object_names import DATA_NAME

_NUM_SAMPLES: Final = 16


def name_data(section: dict[str, Any]) -> Callable[..., Any]:
    """Replace the object in a section ``data`` by its name, and return the function that this name stands for.

    A DataLoader gives way to its dataset. The batch size of training, and the collate function of each part, become
    the section's defaults.
    """
    given = section["name"].value
    loader = _training_part(given)
    if isinstance(loader, DataLoader):
        section.setdefault("batch_size", loader.batch_size)
    if "collate" not in section:
        for key, collate in _collate_keys(given if isinstance(given, Mapping) else {"train": given}).items():
            section.setdefault(key, convert_argument(f"data.{key}", collate))
    data = _without_loader(dict(given) if isinstance(given, Mapping) else given)
    rewind_epochs(_training_part(data))
    # Reports take runs with equal configurations for repetitions. A resumed run compares its samples more closely.
    section.update(name=DATA_NAME, checksum=_checksum(data))

    def data_object(checksum: str = "") -> Any:  # noqa: ARG001
        return data

    return data_object


def _collate_keys(parts: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of ``data`` by which each DataLoader keeps its collate function.

    A part without a loader is `auto`: it follows training or, if that draws or mixes, the other evaluated part.

    Raises:
        ConfigError: the loaders of several test sets have different functions.
    """
    sets = parts["test"].values() if isinstance(parts.get("test"), Mapping) else ()
    if loaders := [each for each in sets if isinstance(each, DataLoader)]:
        if any(each.collate_fn != loaders[0].collate_fn for each in loaders):
            raise ConfigError("data: the DataLoaders of the test sets differ in their collate_fn; give all the same")
        parts = {**parts, "test": loaders[0]}
    found = {
        PART_NAMES[key]: "stack" if part.collate_fn is default_collate else part.collate_fn
        for key, part in parts.items()
        if isinstance(part, DataLoader) and key in PART_NAMES
    }
    train = found.get("train", "stack")
    keys: dict[str, Any] = {} if train == "stack" else {"collate": train}
    if all(each == train for each in found.values()):
        return keys | {"valid_collate": None} if keys and len(found) > 1 else keys
    keys["valid_collate"], test = found.get("valid", "auto"), found.get("test", "auto")
    return keys if test == keys["valid_collate"] else keys | {"test_collate": test}


def _checksum(data: Any) -> str:
    """Return a checksum of a few training samples, without the entries that vary by a generator of their own."""
    first, again = some_samples(data), some_samples(data)
    if hash_tree(first) != hash_tree(again):
        readings = [entry_checksums(each if isinstance(each, list) else [each]).items() for each in (first, again)]
        first = sorted(readings[0] & readings[1])
    return f"{hash_tree(first):016x}"[:8]


def has_own_generator(data: Any) -> bool:
    """Return whether repeated readings of a few training samples differ."""
    first = hash_tree(some_samples(data))
    return any(hash_tree(some_samples(data)) != first for _ in range(MAX_READINGS))


def some_samples(data: Any) -> Any:
    """Return a few training samples, for fixed global generators; None for a stream."""
    part = _training_part(data)
    with suppress(Exception), seeded_global_rngs(0):  # the reader says what is wrong with the data
        if isinstance(part, Mapping):
            return {key: some_samples(column) for key, column in part.items()}
        if isinstance(part, tuple) or is_array_pair(part):
            return list(zip(*map(some_samples, part), strict=True))
        if is_array(part) and not isinstance(part, Tensor | list) and not is_stored(part):
            part = np.asarray(part)
        if not is_stream(part):
            return [part[index] for index in evenly_spaced_indices(len(part), _NUM_SAMPLES).tolist()]
    return None


def _training_part(data: Any) -> Any:
    return data.get("train", data) if isinstance(data, Mapping) else data


def _without_loader(part: Any) -> Any:
    """Return a DataLoader's dataset. Raises ConfigError if the loader does not simply go through all of it."""
    if isinstance(part, dict):  # of splits, test sets or columns
        return {key: _without_loader(each) for key, each in part.items()}
    if not isinstance(part, DataLoader):
        return part
    sampler: Any = part.sampler
    dataset: Any = part.dataset
    takes_all = is_stream(dataset) or (
        type(sampler) in {RandomSampler, SequentialSampler} and len(sampler) == len(dataset)
    )
    if part.batch_size is None or not takes_all:
        raise ConfigError(
            "data: this DataLoader chooses its own samples or batches, but a run must draw them itself to be able to "
            "resume; give its dataset or a Subset of it, or keep your loop and use structlearn.optimizer"
        )
    return dataset
