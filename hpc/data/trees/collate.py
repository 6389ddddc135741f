"""The built-in ways from a list of samples to a batch: stacking, and padding to the longest sample."""

from collections.abc import Mapping, Sequence
from dataclasses import fields, is_dataclass
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.data.conversions import CONVERT_ALL, Conversions
from structlearn.hpc.data.custom.arrays import image_to_array, to_tensor
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, map_leaves
from structlearn.torch_utils.example_inputs import LABEL_KEYS

TARGET_KEYS: Final = frozenset({*LABEL_KEYS, "targets", "target"})
"""Keys of a dict whose values are padded with -100."""
_NUMBERS: Final = (int, float, np.number, np.bool_)
_COLLATE: Final = 'data.collate: "module:function"'


class CollateError(Exception):
    """The samples do not make a batch. The message says why, and what to do."""


class _Rules(NamedTuple):
    """How one place in the samples is stacked."""

    pad: bool
    conversions: Conversions
    is_target: bool

    @property
    def follows_torch(self) -> bool:
        """Whether the user's code gets this place, and so expects the containers of ``default_collate``."""
        return not (self.conversions.targets if self.is_target else self.conversions.inputs)


def stack_samples(samples: Sequence[Any], *, pad: bool = False, conversions: Conversions = CONVERT_ALL) -> Batch:
    """Return a batch with the structure of the samples, whose tensors have a new first axis.

    Numbers, lists of numbers, arrays and PIL images (from 0 to 1) become tensors. Text, and lists of texts or dicts,
    are collected in a list. Inputs and targets that are not converted have torch's containers: a namedtuple stays, and
    any other tuple within a sample becomes a list, even if it holds only numbers.

    Args:
        samples: dicts, tuples, tensors or lists of numbers, nested in any way.
        pad: pad each axis at its end to the largest size: the targets with -100, all else with zeros.
        conversions: what the run converts afterwards, and the type that float64 becomes.

    Raises:
        CollateError: the samples differ in structure or, without `pad`, in size.
    """
    if not has_entries(samples[0]):
        return _stack(samples, "", _Rules(pad, conversions, is_target=False))
    columns = _transpose(samples, "")
    last = len(columns) - 1 or None
    entries = [_stack(each, f"[{i}]", _Rules(pad, conversions, i == last)) for i, each in enumerate(columns)]
    is_named = hasattr(samples[0], "_fields") and conversions != CONVERT_ALL
    return type(samples[0])(*entries) if is_named else tuple(entries)


def stack_entries(values: Sequence[Any], conversions: Conversions, *, is_target: bool) -> Any:
    """Return the inputs or the targets of :func:`stack_samples`, given those of each pair."""
    return _stack(values, f"[{int(is_target)}]", _Rules(pad=False, conversions=conversions, is_target=is_target))


def has_entries(sample: Any) -> bool:
    """Return whether a sample is a tuple of entries, perhaps written as a list, and not a list of values."""
    if not isinstance(sample, list):
        return isinstance(sample, tuple)
    if all(isinstance(each, _NUMBERS) for each in sample) or all(isinstance(each, str) for each in sample):
        return False
    return len(sample) == 2 or not all(isinstance(each, list) for each in sample)


def _stack(values: Sequence[Any], path: str, rules: _Rules) -> Any:
    first = next((each for each in values if not (isinstance(each, list) and not each)), values[0])
    if isinstance(first, Mapping):
        if odd := [each for each in values if not isinstance(each, Mapping) or each.keys() != first.keys()]:
            found = f"the keys {list(odd[0])}" if isinstance(odd[0], Mapping) else type(odd[0]).__name__
            raise CollateError(
                f"one sample{path} has the keys {list(first)}, but another {found}; make them alike, or set {_COLLATE}"
            )
        return {
            key: _stack(
                [each[key] for each in values], f"{path}[{key!r}]", rules._replace(is_target=key in TARGET_KEYS)
            )
            for key in first
        }
    if all(each is None for each in values):
        return None
    inner = first[0] if isinstance(first, list | tuple) and first else None
    if isinstance(first, str) or (isinstance(first, list) and isinstance(inner, str | Mapping)):
        return [finish_collated(each, rules.conversions) for each in values]
    has_places = rules.follows_torch and isinstance(first, tuple) and (not rules.pad or hasattr(first, "_fields"))
    if has_places or (isinstance(first, list | tuple) and not _has_only_numbers(first)):
        entries = [_stack(each, f"{path}[{i}]", rules) for i, each in enumerate(_transpose(values, path))]
        if not rules.follows_torch:
            return tuple(entries)
        return type(first)(*entries) if hasattr(first, "_fields") else entries
    return _join([_to_leaf(each, path, rules) for each in values], path, rules)


def _has_only_numbers(values: list[Any] | tuple[Any, ...]) -> bool:
    """Return whether a nested list or a flat tuple holds numbers. Of a list, only the first entry is looked at."""
    if isinstance(values, tuple):
        return all(isinstance(each, _NUMBERS) for each in values)
    return (
        not values
        or isinstance(values[0], _NUMBERS)
        or (isinstance(values[0], list | tuple) and _has_only_numbers(values[0]))
    )


def _transpose(values: Sequence[Any], path: str) -> list[tuple[Any, ...]]:
    forms = {f"{len(each)} entries" if isinstance(each, tuple | list) else type(each).__name__ for each in values}
    if len(forms) > 1:
        one, other, *_ = sorted(forms)
        raise CollateError(f"one sample{path} has {one}, but another {other}; make them alike, or set {_COLLATE}")
    return list(zip(*values, strict=True))


def _to_leaf(value: Any, path: str, rules: _Rules) -> Tensor:
    """Convert one sample's value to a tensor."""
    if isinstance(value, Tensor):
        return value.detach()
    if hasattr(value, "getbands"):  # the palette indices of a PIL mask are its classes
        value = np.asarray(value) if rules.is_target else image_to_array(value) / np.float32(255)
    try:
        array = np.asarray(value)
    except ValueError:  # lists of several lengths, such as the choices of a question
        return _join([_to_leaf(each, path, rules) for each in value], path, rules)
    if array.dtype.kind not in "biufc":
        raise CollateError(
            f"a sample{path} is {type(value).__name__} {str(value)[:30]!r}, which cannot be stacked; give numbers, "
            f"leave it out, or set {_COLLATE}"
        )
    return array_to_tensor(array, rules.conversions.float_type)


def _join(tensors: list[Tensor], path: str, rules: _Rules) -> Tensor:
    """Stack tensors, padded if that is needed and allowed."""
    filled = [each for each in tensors if each.numel()] or tensors  # an empty list has no dtype, and one axis
    dtype = filled[0].dtype
    for other in {each.dtype for each in filled}:
        dtype = torch.promote_types(dtype, other)
    dtype = rules.conversions.float_type if dtype == torch.float64 else dtype
    shapes = sorted({tuple(each.shape) for each in tensors})
    if len(shapes) == 1:
        return torch.stack(tensors).to(dtype)
    if not rules.pad or len({each.dim() for each in filled}) > 1:
        advice = f"set {_COLLATE}" if rules.pad else f"set data.collate: pad, or {_COLLATE}"
        raise CollateError(
            f"one sample{path} has the shape {shapes[0]}, but another {shapes[-1]}; give them one size, or {advice}"
        )
    fill = IGNORE_INDEX if rules.is_target and dtype != torch.bool else 0
    sizes = [max(axis) for axis in zip(*(each.shape for each in filled), strict=True)]
    padded = torch.full((len(tensors), *sizes), fill, dtype=torch.int64 if fill and dtype == torch.uint8 else dtype)
    for row, each in enumerate(tensors):
        if each.numel():
            padded[row][tuple(slice(size) for size in each.shape)] = each
    return padded


def array_to_tensor(array: np.ndarray[Any, Any], float_type: torch.dtype = torch.float32) -> Tensor:
    """Convert an array of numbers. float64 becomes `float_type`, and unsigned integers above a byte become int64."""
    if array.dtype.kind == "u" and array.dtype.itemsize > 1:
        array = array.astype(np.int64)
    tensor = torch.tensor(array) if array.dtype.kind == "c" else to_tensor(array)
    return tensor.to(float_type) if tensor.dtype == torch.float64 else tensor


def finish_collated(batch: Any, conversions: Conversions) -> Batch:
    """Return a collate function's result. The user's own code gets it as it is, but with tensors for numpy's arrays."""
    if conversions == CONVERT_ALL:
        return make_plain(batch)
    return map_leaves(partial(_numbers_to_tensor, conversions.float_type), batch, np.ndarray)


def _numbers_to_tensor(float_type: torch.dtype, array: np.ndarray[Any, Any]) -> Any:
    return array_to_tensor(array, float_type) if array.dtype.kind in "biufc" else array


def make_plain(batch: Any) -> Batch:
    """Return a batch as dicts, tuples, lists, tensors, numbers and text, which a checkpoint can hold.

    Any mapping, such as transformers' ``BatchEncoding``, and any dataclass becomes a dict; an array becomes a tensor.

    Raises:
        CollateError: it holds another object.
    """
    if batch is None or isinstance(batch, Tensor | str | int | float):
        return batch
    if isinstance(batch, Mapping):
        return {key: make_plain(value) for key, value in batch.items()}
    if isinstance(batch, tuple | list):
        return (tuple if isinstance(batch, tuple) else list)(map(make_plain, batch))
    if isinstance(batch, np.ndarray) and batch.dtype.kind in "biuf":
        return array_to_tensor(batch)
    if isinstance(batch, np.ndarray | np.generic):
        return make_plain(batch.tolist())
    if is_dataclass(batch):
        return {field.name: make_plain(getattr(batch, field.name)) for field in fields(batch)}
    raise CollateError(
        f"the batch holds a {type(batch).__name__}, but only dicts, tuples and lists of tensors, numbers and text can "
        f"be moved to a device and stored; convert it in {_COLLATE}"
    )
