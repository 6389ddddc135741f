"""Custom data: call the user's function (``data.name: "module:function"``), and read its result as pairs or trees."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from torch import Tensor
from torch.utils.data import TensorDataset

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.config.user_code import call_user_function
from structlearn.hpc.data.custom.arrays import is_array
from structlearn.hpc.data.custom.user_function import RETURN_ADVICE, is_array_pair, pair_or_dataset, read_arrays
from structlearn.hpc.data.dataset import PartName, RawDataset
from structlearn.hpc.data.prior_training import NO_PRIOR_TRAINING, PriorTraining
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.data.trees.columns import Columns, is_columns
from structlearn.hpc.data.trees.pair_samples import NotAPairError
from structlearn.hpc.data.trees.stream import is_stream
from structlearn.hpc.data.trees.stream_split import DEFAULT_LIMITS, ReadLimits
from structlearn.hpc.data.trees.tree_dataset import read_pairs, read_trees
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.torch_utils.seeding import seed_for

PART_NAMES: Final[Mapping[str, PartName]] = {
    "train": "train", "valid": "valid", "val": "valid", "validation": "valid", "test": "test",
}  # fmt: skip
"""The names that a function may give to the parts, mapped to the canonical ones."""


def read_custom_data(
    config: CustomData, seed: int, prior: PriorTraining = NO_PRIOR_TRAINING, limits: ReadLimits = DEFAULT_LIMITS
) -> RawDataset:
    """Call the user's function, and return its samples.

    Args:
        config: the ``data`` section.
        seed: the master seed, which determines what the function draws from the global generators.
        prior: the model's prior training. A DataFrame with the columns used then is put into their order.
        limits: limits on reading trees and streams.

    Raises:
        ConfigError: the function cannot be called, or returns something that no model can be trained on.
    """
    with seeded_global_rngs(seed_for(seed, "data")):
        result = call_user_function("data", config, {})
    name = f"data.name: {config.name}"
    if prior.evaluated and config.task == "auto":
        config = replace(config, task=prior.evaluated["task"])
    parts = _named_parts(result, name)
    as_given = config.collate is not None or config.task == "custom"
    if not as_given and not any(_holds_trees(each, config) for each in parts.values()):
        arrays = [part for part in parts if isinstance(pair_or_dataset(parts[part], f"{name} returned", part), tuple)]
        objects = [part for part in parts if part not in arrays]
        if not objects:
            return read_arrays(config, parts, name, prior)
        if arrays:
            raise ConfigError(
                f"{name} returned arrays for {arrays[0]!r}, but an object for {objects[0]!r}; {RETURN_ADVICE}"
            )
        with suppress(NotAPairError), seeded_global_rngs(0):
            return read_pairs(config, parts, name, seed, prior, limits)
    datasets = {part: _tree_dataset(each, name, part) for part, each in parts.items()}
    return read_trees(config, datasets, name, seed, prior, limits)


def _named_parts(result: Any, name: str) -> dict[PartName, Any]:
    """Return the function's result as a dict with canonical part names."""
    if result is None:
        raise ConfigError(f"{name} returned nothing (None); {RETURN_ADVICE}")
    if not isinstance(result, Mapping) or (PART_NAMES.keys().isdisjoint(result) and _is_table(result)):
        return {"train": result}
    if unknown := [key for key in result if key not in PART_NAMES]:
        raise ConfigError(
            f"{name} returned a dict with the key {unknown[0]!r}; its keys may be {', '.join(PART_NAMES)}"
        )
    parts = {PART_NAMES[key]: part for key, part in result.items() if part is not None}
    if len(parts) < sum(part is not None for part in result.values()):
        raise ConfigError(f"{name} returned two parts for validation ({', '.join(result)}); leave one out")
    if "train" not in parts:
        raise ConfigError(f"{name} returned no samples to train on; {RETURN_ADVICE}")
    return parts


def _is_table(result: Mapping[Any, Any]) -> bool:
    """Return whether a dict holds columns, and not parts under wrong names."""
    return is_columns(result) and any(map(is_array, result.values()))


def _holds_trees(result: Any, config: CustomData) -> bool:
    """Return whether a part is known not to hold (input, target) pairs by index, before a sample is read.

    A lone numpy array and the four arrays of ``train_test_split`` are more likely mistakes, unless a task is given.
    """
    if isinstance(result, TensorDataset):
        return len(result.tensors) != 2
    if isinstance(result, tuple) and len(result) == 4 and config.task == "auto":
        return False
    columns = isinstance(result, Tensor | Mapping | tuple | list) and is_columns(result)
    return (columns and not is_array_pair(result)) or is_stream(result)


def _tree_dataset(result: Any, name: str, part: PartName) -> Any:
    """Return a part as a stream or as a map-style dataset. Raises ConfigError for anything else."""
    if is_stream(result):
        return result
    if type(result) is TensorDataset or is_array_pair(result):
        result = tuple(getattr(result, "tensors", result))
    if is_columns(result) and not isinstance(result, list):
        result = Columns(result, f"{name}: the part {part!r}")
    elif not isinstance(result, list | TensorDataset):
        return pair_or_dataset(result, f"{name} returned", part)
    if not len(result):
        raise ConfigError(f"{name} returned no samples for {part!r}; give some, or leave it out")
    return result
