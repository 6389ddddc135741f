"""Batches as trees: dicts, tuples, lists and records of tensors and other values, at any depth."""

import copy
from collections import UserDict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from types import SimpleNamespace
from typing import Any, Final

from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence

from structlearn.torch_utils.example_inputs import LABEL_KEYS

type Batch = Any
"""A tree of tensors. Built-in datasets yield ``(inputs, targets)``."""
COLLATED_TARGETS: Final = "targets as collated"
"""The key under which a dict whose targets were converted for the built-in loss keeps those for the model's own."""


def is_record(value: Any) -> bool:
    """Return whether an object's fields belong to the tree: a dataclass, a namespace, or one that moves to a device."""
    if isinstance(value, str | int | float | None | type | nn.Module):
        return False
    moves = hasattr(type(value), "to") or hasattr(type(value), "pin_memory")
    return moves or is_dataclass(value) or isinstance(value, SimpleNamespace)


def record_fields(record: Any) -> dict[str, Any]:
    """Return an object's attributes by name."""
    if hasattr(record, "__dict__") or not is_dataclass(record):
        return dict(getattr(record, "__dict__", {}))
    return {field.name: getattr(record, field.name) for field in fields(record)}


def label_key(batch: Mapping[str, Any]) -> str | None:
    """Return the key of a dict that holds its targets, if it has one."""
    return next((key for key in LABEL_KEYS if key in batch), None)


def split_batch(batch: Batch) -> tuple[Any, Any]:
    """Return a batch's inputs and its targets, which are None if it has none.

    The targets of a dict are its ``labels``, and those of a tuple or list are its last entry. The inputs are a tensor,
    a tuple of positional arguments, or a dict of keyword arguments. A record is its own input.
    """
    if isinstance(batch, tuple | list):
        *inputs, targets = batch if len(batch) > 1 else (*batch, None)
        return inputs[0] if len(inputs) == 1 else tuple(inputs), targets
    if isinstance(batch, Mapping):
        key = label_key(batch)
        keywords = {name: value for name, value in batch.items() if name not in {key, COLLATED_TARGETS}}
        return keywords, batch[key] if key else None
    if not isinstance(batch, Tensor) and is_record(batch) and (key := label_key(record_fields(batch))):
        return batch, getattr(batch, key)
    return batch, None


def with_targets(batch: Batch, targets: Tensor) -> Batch:
    """Return a batch with other targets."""
    if isinstance(batch, tuple | list):
        return *batch[:-1], targets
    if isinstance(batch, Mapping):
        return {**batch, label_key(batch): targets}
    return _with_fields(batch, {str(label_key(record_fields(batch))): targets})


def map_tensors(function: Callable[[Tensor], Any], tree: Batch) -> Batch:
    """Return a tree with a function applied to each tensor. See :func:`map_leaves`."""
    return map_leaves(function, tree, Tensor)


def map_leaves[T](function: Callable[[T], Any], tree: Batch, leaves: type[T]) -> Batch:
    """Return a tree with a function applied to each value of a type. Other values stay as they are.

    Containers keep their class, except a mapping that is neither a dict nor a record. The batch sizes of a
    `PackedSequence` are left out, since they must stay on the host.
    """
    if isinstance(tree, leaves):
        return function(tree)
    if isinstance(tree, tuple | list):
        kept = tree.batch_sizes if isinstance(tree, PackedSequence) else None
        mapped: list[Any] = [value if value is kept else map_leaves(function, value, leaves) for value in tree]
        return type(tree)(*mapped) if hasattr(tree, "_fields") else tuple(mapped) if isinstance(tree, tuple) else mapped
    if not isinstance(tree, Tensor | dict | UserDict) and is_record(tree):
        return _with_fields(tree, map_leaves(function, record_fields(tree), leaves))
    if isinstance(tree, Mapping):
        copied: Any = copy.copy(tree) if isinstance(tree, dict | UserDict) else {}
        for key, value in tree.items():
            copied[key] = map_leaves(function, value, leaves)
        return copied
    return tree


def _with_fields(record: Any, values: Mapping[str, Any]) -> Any:
    copied = copy.copy(record)
    for name, value in values.items():
        object.__setattr__(copied, name, value)  # a dataclass may be frozen
    return copied


def iter_tensors(tree: Batch, *, in_records: bool = True) -> Iterator[Tensor]:
    """Yield the tensors of a tree."""
    if isinstance(tree, Tensor):
        yield tree
    elif isinstance(tree, Mapping | tuple | list):
        for each in tree.values() if isinstance(tree, Mapping) else tree:
            yield from iter_tensors(each, in_records=in_records)
    elif in_records and is_record(tree):
        yield from iter_tensors(record_fields(tree))


def count_samples(batch: Batch) -> int:
    """Return the length of a batch's first tensor that has an axis, or its packed sequences; 1 if there is none."""
    first = batch
    while isinstance(first, Mapping | tuple | list) and first:
        if isinstance(first, PackedSequence):
            return int(first.batch_sizes[0])
        first = next(iter(first.values() if isinstance(first, Mapping) else first))
    return next((len(each) for each in iter_tensors(batch) if each.dim()), 1)


def describe_tree(tree: Any) -> str:
    """Return the form of a batch or of a model's output, for messages: ``{x: float32 (2, 8), labels: int64 (2,)}``."""
    if isinstance(tree, Tensor):
        return f"{str(tree.dtype).removeprefix('torch.')} {tuple(tree.shape)}"
    if isinstance(tree, Mapping):
        entries = (f"{key}: {describe_tree(value)}" for key, value in tree.items() if key != COLLATED_TARGETS)
        return "{" + ", ".join(entries) + "}"
    if isinstance(tree, tuple | list):
        return "(" + ", ".join([*map(describe_tree, tree[:8]), *["..."] * (len(tree) > 8)]) + ")"
    return "None" if tree is None else type(tree).__name__
