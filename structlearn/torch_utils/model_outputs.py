"""Read and replace the ``logits`` and the ``loss`` of a model's output, as those of transformers have them."""

import copy
from collections.abc import Mapping
from typing import Any

from torch import Tensor


def output_field(output: Any, name: str) -> Tensor | None:
    """Return the tensor that a model's output has as an attribute or under a key, if it has one."""
    found = output.get(name) if isinstance(output, Mapping) else getattr(output, name, None)
    return found if isinstance(found, Tensor) else None


def find_logits(output: Any) -> Tensor | None:
    """Return a model's output if it is a tensor, else its ``logits``, if it has any."""
    return output if isinstance(output, Tensor) else output_field(output, _logits_name(output))


def _logits_name(output: Any) -> str:
    """Return the name of an output's logits. torchvision's segmentation models call them ``out``."""
    return "out" if isinstance(output, Mapping) and "out" in output and "logits" not in output else "logits"


def with_logits(output: Any, logits: Tensor, loss: Tensor | None = None) -> Any:
    """Return an output of the same form with other logits. If it has a loss, that of the old logits, it gets `loss`."""
    if isinstance(output, Tensor):
        return logits
    fields = {_logits_name(output): logits, **({} if output_field(output, "loss") is None else {"loss": loss})}
    if isinstance(output, Mapping):
        return type(output)(**{**output, **fields})
    if isinstance(output, tuple):
        return output._replace(**fields)  # type: ignore[attr-defined]
    other = copy.copy(output)
    for name, value in fields.items():
        object.__setattr__(other, name, value)  # it may be frozen
    return other
