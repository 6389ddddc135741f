"""Conversion of the arrays that a user's function returns into tensors, under ``data.convert_inputs``.

| given | stored as | model input |
|---|---|---|
| floating point | float32 | float32 |
| uint8 | uint8 | float32, divided by 255 |
| int32, int64 | int64 | int64: tokens, such as characters or words |
| other integers, bool | float32 | float32 |
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.hpc.data.dataset import PartName
from structlearn.hpc.data.reading.lazy_rows import Rows, map_rows
from structlearn.hpc.runtime.errors import ConfigError

Array = npt.NDArray[Any]
KEPT_INTEGER_DTYPES: Final = (torch.uint8, torch.int64)
"""Integer dtypes that are not converted to float32: pixels and tokens."""
COMPLEX_ADVICE: Final = (
    "built-in models and losses take real numbers; give the real and imaginary parts as two fields, as "
    "torch.view_as_real does, or use a model and a loss of your own, and leave out data.task"
)
SAME_SIZE_ADVICE: Final = "pad or cut them to one, or set data.collate: pad"


def is_array(value: Any) -> bool:
    """Return whether a value is array-like: an array of any library, or a list of numbers, strings or arrays.

    A list of (input, target) pairs is not.
    """
    if isinstance(value, list):
        return not value or isinstance(value[0], int | float | str) or is_array(value[0])
    return isinstance(value, Tensor) or hasattr(value, "__array__")


def is_array_pair(result: Any) -> bool:
    """Return whether a part is an array of inputs and one of targets."""
    return isinstance(result, tuple | list) and len(result) == 2 and all(map(is_array, result))


def to_array(values: Any, what: str) -> Array:
    """Convert array-like values to a numpy array of numbers or strings with at least one axis.

    Args:
        values: a tensor, an array, or a list.
        what: name of the values in error messages, such as "m:load: the training inputs".

    Raises:
        ConfigError: the values are neither numbers nor strings, or the samples differ in size.
    """
    values = readable_by_numpy(values)
    try:
        converted = np.asarray(values)
    except ValueError as error:  # a list of samples of several sizes
        raise ConfigError(f"{what} have samples of different sizes ({error}); {SAME_SIZE_ADVICE}") from None
    if converted.dtype.kind == "O" and converted.ndim:
        converted = _to_string_array(converted, what)
    if converted.dtype.kind == "c":
        raise ConfigError(f"{what} are of type {converted.dtype}, but {COMPLEX_ADVICE}")
    if converted.dtype.kind not in "biufU" or not converted.ndim:
        got = f"of type {converted.dtype}" if converted.ndim else f"a single {type(values).__name__}"
        raise ConfigError(
            f"{what} are {got}, but an array of numbers is needed, with a row for each sample; convert it"
        )
    return converted


def readable_by_numpy(values: Any) -> Any:
    """Move a tensor, or a list of them, to the CPU in a dtype that numpy supports. Other values pass through."""
    if isinstance(values, list | tuple) and values and isinstance(values[0], Tensor):
        return [readable_by_numpy(each) for each in values]
    if not isinstance(values, Tensor):
        return values
    values = values.detach().to("cpu")
    return values.float() if values.dtype == torch.bfloat16 else values


def image_to_array(image: Any) -> Array:
    """Return the pixels of a PIL image, uint8 (channels, height, width)."""
    pixels = np.asarray(image if image.mode in {"L", "RGB"} else image.convert("RGB"))
    return np.atleast_3d(pixels).transpose(2, 0, 1)


def column_names(values: Any) -> list[str]:
    """Return the column names of a DataFrame; empty for other values and for columns that are only numbered."""
    names = list(getattr(values, "columns", ()))
    return names if all(isinstance(name, str) for name in names) and len(set(names)) == len(names) else []


def select_columns(values: Any, names: Sequence[str], what: str) -> Any:
    """Select the named columns of a DataFrame, in the given order. Values with none of these columns pass through.

    Raises:
        ConfigError: only some of the columns are present.
    """
    present = set(column_names(values))
    if present.isdisjoint(names):
        return values
    if lacking := [name for name in names if name not in present]:
        raise ConfigError(f"{what} lack the column {lacking[0]!r}, which the training samples have; add it")
    return values[list(names)]


def _to_string_array(converted: Array, what: str) -> Array:
    """Convert an object array of Python strings to a string array. Raises ConfigError for any other objects."""
    odd = [each for each in converted.flat if not isinstance(each, str)]
    if not odd:
        return converted.astype(np.str_)
    shapes = (
        sorted({np.shape(each) for each in odd}) if all(isinstance(each, Tensor | np.ndarray) for each in odd) else []
    )
    if len(shapes) > 1:
        raise ConfigError(
            f"{what} have samples of different sizes, such as {shapes[0]} and {shapes[1]}; {SAME_SIZE_ADVICE}"
        )
    raise ConfigError(
        f"{what} are an array of Python objects, such as {type(odd[0]).__name__} {str(odd[0])[:30]!r}; make it one of "
        f"numbers, for example with numpy.stack or astype"
    )


def to_input_tensor(values: Any, what: str, *, single: bool = False) -> Tensor:
    """Convert inputs (N, ...) to float32, uint8 or int64; scalar samples become (N, 1). Raises ConfigError.

    With `single`, the values belong to one sample, which `what` names.
    """
    if (
        isinstance(values, Tensor)
        and values.dtype in {torch.float32, *KEPT_INTEGER_DTYPES}
        and not values.is_cuda
        and values.dim()
    ):
        kept = values.detach()
    else:
        converted = to_array(values, what)
        if converted.dtype.kind == "U":
            raise ConfigError(
                f"{what} are text, but numbers are needed; encode it, for example with a number a character"
            )
        kept = to_tensor(converted)
    if kept.dtype == torch.int32:
        kept = kept.long()
    kept = kept if kept.dtype in KEPT_INTEGER_DTYPES else to_finite_float32(kept, what, single=single)
    return kept[:, None] if kept.dim() == 1 else kept


def to_finite_float32(values: Tensor, what: str, *, single: bool = False) -> Tensor:
    """Convert to float32, and raise ConfigError if a value is then not finite. `single` is as in `to_input_tensor`."""
    floats = values.float()
    if floats.sum().isfinite():  # implies that all are finite, and is ten times as fast to check
        return floats
    bad = ~torch.isfinite(floats)
    if bad.any():
        position = bad.nonzero()[0].tolist()
        index, sample = (position[1:], "this sample") if single else (position, f"sample {position[0]}")
        raise ConfigError(
            f"{what} have {values[tuple(position)].item()}{f' at {index}' if index else ''}, but finite float32 "
            f"numbers are needed; fill it in, or leave {sample} out"
        )
    return floats


def to_tensor(converted: Array) -> Tensor:
    """Convert a numeric array to a tensor, without a copy if torch has its dtype."""
    size = converted.dtype.itemsize
    odd = size > 8 or (converted.dtype.kind == "u" and size > 1)  # long double; uint16 to uint64
    converted = converted.astype(np.float64 if odd else converted.dtype.newbyteorder("="), copy=False)
    return torch.from_numpy(np.require(converted, requirements=["C", "W"]))


def is_holdable(rows: Rows) -> bool:
    """Return whether rows are dense real numbers of a type that numpy has, which ``TensorSamples`` can hash."""
    is_dense = not isinstance(rows, Tensor) or (type(rows) is Tensor and rows.layout == torch.strided)
    return is_dense and rows.ndim > 0 and rows.dtype != torch.bfloat16 and not rows.dtype.is_complex


def as_tokens(inputs: Rows) -> Rows:
    """Return int32 inputs as int64, to look for tokens in them. Other inputs pass through."""
    return map_rows(Tensor.long, inputs) if inputs.dtype == torch.int32 else inputs


def check_parts_match(found: Mapping[PartName, Rows], name: str) -> None:
    """Raise ConfigError if the inputs of a part differ from the training inputs in their axes or dtype."""
    first = found["train"]
    for part, values in found.items():
        if values.ndim != first.ndim or values.dtype != first.dtype:
            ours, theirs = (f"{str(each.dtype)[6:]} {tuple(each.shape[1:])}" for each in (values, first))
            raise ConfigError(
                f"{name} returned samples of {ours} for {part!r}, but {theirs} for 'train'; give them one type, and "
                f"the same axes"
            )
