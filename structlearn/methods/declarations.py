"""The options of `budget` that hold a script's objects. They are no keys of a configuration.

They are declared as `InitVar`, so that they are no part of a run's identity, of a frozen configuration or of a `repr`.
"""

import sys
from collections.abc import Mapping, Sequence
from inspect import isfunction
from typing import Annotated, Any

from pydantic import PlainValidator
from pydantic.json_schema import SkipJsonSchema
from pydantic_core import PydanticCustomError


def _is_copy(entry: Any) -> bool:
    torch = sys.modules.get("torch")  # a configuration is checked without it
    if torch is None:
        return False
    if isinstance(entry, list | tuple) and entry:
        return any(all(isinstance(part, kind) for part in entry) for kind in (torch.Tensor, torch.nn.Module))
    return isinstance(entry, torch.nn.Module) or isfunction(entry)


def _check_copies(value: Any) -> Any:
    if value is None or (isinstance(value, list | tuple) and all(map(_is_copy, value))):
        return value
    raise PydanticCustomError(
        "copies_type", "Input should be a list of modules or of lists of tensors, in your own loop: copies=[ema]"
    )


def _is_example(entry: Any) -> bool:
    return callable(entry) or hasattr(entry, "shape") or isinstance(entry, list | tuple | Mapping)


def _check_examples(value: Any) -> Any:
    if value is None or (isinstance(value, list | tuple) and all(map(_is_example, value))):
        return value
    raise PydanticCustomError(
        "examples_type",
        "Input should be a list of batches or of functions of the model, in your own loop: examples=[(x, mask)]",
    )


Copies = Annotated[Sequence[Any] | None, PlainValidator(_check_copies), SkipJsonSchema()]
Examples = Annotated[Sequence[Any] | None, PlainValidator(_check_examples), SkipJsonSchema()]
