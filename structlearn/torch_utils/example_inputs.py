"""Turn an example input (a tensor, tuple, list or dict) into the arguments of a model call."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_rng_state

Example: TypeAlias = Tensor | tuple[Any, ...] | list[Any] | Mapping[str, Any]
"""A batch, a tuple or list of positional arguments, or a dict of keyword arguments."""


class KeywordArguments(dict[str, Any]):
    """Keyword arguments, stored as the last entry of a tuple of arguments."""


def example_arguments(model: nn.Module, example: Example) -> tuple[Any, ...]:
    """Return an example as arguments for :func:`call_with_arguments`.

    A list or dict is passed as one argument if the model takes it that way, as in `forward(self, batch)`. Otherwise it
    is unpacked. If the signature allows both, a call on a copy of the model decides.
    """
    if isinstance(example, tuple):
        return example
    whole = (example,)
    if not isinstance(example, list | Mapping):
        return whole
    spread = tuple(example) if isinstance(example, list) else (KeywordArguments(example),)
    return (
        whole
        if _matches_signature(model, whole) and (not _matches_signature(model, spread) or _runs_on_copy(model, whole))
        else spread
    )


def call_with_arguments(function: Any, arguments: tuple[Any, ...]) -> Any:
    """Call a model or function with the result of :func:`example_arguments`."""
    if arguments and isinstance(arguments[-1], KeywordArguments):
        return function(*arguments[:-1], **arguments[-1])
    return function(*arguments)


def arguments_to_device(arguments: tuple[Any, ...], device: Any) -> tuple[Any, ...]:
    """Move all tensors among the arguments to a device, including those in lists and dicts."""

    def move(value: Any) -> Any:
        return tree_map_only(Tensor, lambda tensor: tensor.to(device), value)

    return tuple(
        KeywordArguments(move(dict(each))) if isinstance(each, KeywordArguments) else move(each) for each in arguments
    )


def _matches_signature(model: nn.Module, arguments: tuple[Any, ...]) -> bool:
    try:
        call_with_arguments(inspect.signature(model.forward).bind, arguments)
    except TypeError:
        return False
    except ValueError:  # compiled code may have no signature
        pass
    return True


@torch.no_grad()
def _runs_on_copy(model: nn.Module, arguments: tuple[Any, ...]) -> bool:
    trial = copy_model(model)
    device = next((each.device for each in trial.parameters()), torch.device("cpu"))
    with preserve_rng_state(device):
        try:
            call_with_arguments(trial, arguments_to_device(arguments, device))
        except Exception:  # noqa: BLE001  a forward pass may raise any error
            return False
    return True
