"""Batches as trees: dicts, tuples and lists of tensors and plain values, at any depth."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch import Tensor

from structlearn.torch_utils.example_inputs import LABEL_KEYS

type Batch = Any
"""A tree of tensors. Built-in datasets yield ``(inputs, targets)``."""


def label_key(batch: Mapping[str, Any]) -> str | None:
    """Return the key of a dict that holds its targets, if it has one."""
    return next((key for key in LABEL_KEYS if key in batch), None)


def split_batch(batch: Batch) -> tuple[Any, Any]:
    """Return a batch's inputs and its targets, which are None if it has none.

    The targets of a dict are its ``labels``, and those of a tuple or list are its last entry. The inputs are a tensor,
    a tuple of positional arguments, or a dict of keyword arguments.
    """
    if isinstance(batch, tuple | list):
        *inputs, targets = batch if len(batch) > 1 else (*batch, None)
        return inputs[0] if len(inputs) == 1 else tuple(inputs), targets
    if isinstance(batch, Mapping):
        key = label_key(batch)
        return {name: value for name, value in batch.items() if name != key}, batch[key] if key else None
    return batch, None


def map_tensors(function: Callable[[Tensor], Any], tree: Batch) -> Batch:
    """Return a tree with a function applied to each tensor. Mappings become dicts; other values stay as they are."""
    if isinstance(tree, Tensor):
        return function(tree)
    if isinstance(tree, Mapping):
        return {key: map_tensors(function, value) for key, value in tree.items()}
    if isinstance(tree, tuple | list):
        mapped = [map_tensors(function, value) for value in tree]
        return type(tree)(*mapped) if hasattr(tree, "_fields") else tuple(mapped) if isinstance(tree, tuple) else mapped
    return tree


def iter_tensors(tree: Batch) -> Iterator[Tensor]:
    """Yield the tensors of a tree."""
    if isinstance(tree, Tensor):
        yield tree
    elif isinstance(tree, Mapping | tuple | list):
        for each in tree.values() if isinstance(tree, Mapping) else tree:
            yield from iter_tensors(each)


def count_samples(batch: Batch) -> int:
    """Return the length of a batch's first tensor that has an axis; 1 if there is none."""
    return next((len(each) for each in iter_tensors(batch) if each.dim()), 1)


def describe_tree(tree: Any) -> str:
    """Return the form of a batch or of a model's output, for messages: ``{x: float32 (2, 8), labels: int64 (2,)}``."""
    if isinstance(tree, Tensor):
        return f"{str(tree.dtype).removeprefix('torch.')} {tuple(tree.shape)}"
    if isinstance(tree, Mapping):
        return "{" + ", ".join(f"{key}: {describe_tree(value)}" for key, value in tree.items()) + "}"
    if isinstance(tree, tuple | list):
        return "(" + ", ".join([*map(describe_tree, tree[:8]), *["..."] * (len(tree) > 8)]) + ")"
    return "None" if tree is None else type(tree).__name__
