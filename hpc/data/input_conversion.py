"""Conversion of inputs of any dtype to the dtype and value range that a model was trained on.

Equal values give equal model inputs. The exception is pixels, which come either as bytes or divided by 255: if the
values show that training used one form and the inputs have the other, they are converted. Inputs that are clearly on
yet another scale are refused. A run that converts no inputs only gives them the type that training had.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, Literal

import torch
from torch import Tensor

from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.data.conversions import Conversions
from structlearn.hpc.data.reading.lazy_rows import LazyRows, Rows, row_blocks
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError

ValueRange = Literal["bytes", "bytes/255", "unit"]
"""Integers from 0 to 255; those divided by 255; other numbers from 0 to 1."""
_ROUNDING: Final = 0.07  # of a byte that was divided by 255 and stored as float16
_SAMPLED_VALUES: Final = 1 << 18  # values
_MAX_SHIFT: Final = 3
"""Noise or a shift may change the size of inputs by up to this factor. Beyond it, they are on another scale."""
_MAX_STANDARDIZED: Final = 8


def value_range(inputs: Rows) -> ValueRange | None:
    """Classify inputs that may be pixels; None for other values, and if there are only zeros and ones."""
    if not inputs.shape.numel():
        return None
    most = 0.0
    for block in row_blocks(inputs):
        least, largest = map(float, torch.aminmax(block))
        most = max(most, largest)
        if least < 0 or most > 255:
            return None
    some = _sampled_rows(inputs).double()
    if torch.equal(some, some.round()):
        return "bytes" if most > 1 else None
    if most > 1:
        return None
    return "bytes/255" if float((some * 255 - (some * 255).round()).abs().max()) <= _ROUNDING else "unit"


def _sampled_rows(inputs: Rows) -> Tensor:
    return inputs[:: 1 + inputs.shape.numel() // _SAMPLED_VALUES]


def describe_inputs(inputs: Rows) -> dict[str, Any]:
    """Return what :func:`input_converter` needs to know about training inputs, as keys for ``DataSet.metadata``."""
    found = value_range(inputs)
    return {"input_range": found} if found and (found != "bytes" or inputs.dtype == torch.uint8) else {}


def trained_input_range(metadata: Mapping[str, Any], config: DataConfig) -> str | None:
    """Return the range of a run's training inputs; None if it is not known. Images and a division by 255 show bytes."""
    are_bytes = config.facts.inputs == "images" or metadata["std"] == 255
    stored: str | None = metadata.get("input_range", "bytes" if are_bytes else None)
    return stored


def _to_trained_type(dtype: torch.dtype, what: str, inputs: Tensor) -> Tensor:
    converted = inputs.to(dtype)
    if not dtype.is_floating_point and not torch.equal(converted.to(inputs.dtype), inputs):
        name = str(dtype).removeprefix("torch.")
        raise ConfigError(f"{what} have numbers that {name} cannot hold, the type of training; give values like those")
    return converted


def input_converter(
    examples: Rows, config: DataConfig, metadata: Mapping[str, Any], what: str
) -> Callable[[Tensor], Tensor]:
    """Return a function that converts inputs to the form of a run's training inputs, before normalization.

    Args:
        examples: the inputs, or some of them.
        config: the run's ``data`` section.
        metadata: the metadata of the run's training data.
        what: name of the inputs in messages, in the plural.

    Raises:
        ConfigError: the inputs are on another scale, which cannot be converted.
    """

    def to_tokens(inputs: Tensor) -> Tensor:
        if inputs.is_floating_point() and not torch.equal(inputs, inputs.round()):
            raise ConfigError(f"{what} have fractions, but the network takes whole numbers, which stand for tokens")
        return inputs.long()

    if metadata["input_type"] == "int64":
        return to_tokens
    if not Conversions.from_metadata(metadata).inputs:
        return partial(_to_trained_type, getattr(torch, metadata["input_type"]), what)
    return _pixel_converter(examples, config, metadata, what)


def _pixel_converter(
    examples: Rows, config: DataConfig, metadata: Mapping[str, Any], what: str
) -> Callable[[Tensor], Tensor]:
    """Return the function of :func:`input_converter` for numbers, which may be pixels in another range."""
    trained = trained_input_range(metadata, config)
    given = trained and value_range(examples)
    examples = _sampled_rows(examples) if isinstance(examples, LazyRows) else examples
    if ranges := metadata.get("pixel_ranges"):
        black, white = min(ranges.values(), key=lambda each: abs(each[1] - float(examples.max())))
        if examples.dtype != torch.uint8 and (white <= 1 or given not in {"unit", "bytes/255"}):
            print_notice(f"{what} are scaled with {black:g} as black and {white:g} as white, as in training")
            return lambda inputs: ((inputs.double() - black) * (255 / (white - black))).float()
    if trained == "bytes" and given == "bytes/255":
        print_notice(f"{what} are from 0 to 1, but those of training were from 0 to 255, so they are multiplied by 255")
        return lambda inputs: (inputs.float() * 255).round_()
    if trained == "bytes/255" and given == "bytes":
        print_notice(f"{what} are from 0 to 255, but those of training were from 0 to 1, so they are divided by 255")
        return lambda inputs: inputs.float() / 255
    if trained and examples.numel():
        _check_scale(_sampled_rows(examples).double(), trained, given, metadata, what)
    return lambda inputs: inputs if inputs.dtype == torch.uint8 else inputs.float()


def _check_scale(values: Tensor, trained: str, given: str | None, metadata: Mapping[str, Any], what: str) -> None:
    """Raise ConfigError if values are far above the range of training, or are fractions or standardized for bytes."""
    top, least, most = 255 if trained == "bytes" else 1, float(values.min()), float(values.max())
    typical = sum(float(torch.tensor(metadata[key]).abs().max()) for key in ("mean", "std"))
    is_standardized = least < 0 and max(-least, most) < min(_MAX_STANDARDIZED, typical / _MAX_SHIFT)
    if float(values.abs().mean()) > _MAX_SHIFT * top or (trained == "bytes" and (given == "unit" or is_standardized)):
        raise ConfigError(
            f"{what} are from {least:g} to {most:g}, but those of training were within 0 to {top}; give them on the "
            f"scale of training, and leave their normalization to the run"
        )
