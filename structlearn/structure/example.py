"""The example of a network's input, as the arguments of a call: by position or by name."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from structlearn.structure.trial import copied

Example: TypeAlias = Tensor | tuple[Any, ...] | list[Any] | Mapping[str, Any]
"""A batch, a tuple or list of arguments, or a dict of arguments by name."""


class Named(dict[str, Any]):
    """Arguments by name, as the last entry of a tuple of arguments."""


def arguments_of(model: nn.Module, example: Example) -> tuple[Any, ...]:
    """Return an example as arguments for :func:`call`.

    A list or dict is one argument if the network takes it so, as in `forward(self, batch)`. Otherwise its entries are
    the arguments. Where the signature allows both, a copy of the network is tried.
    """
    if isinstance(example, tuple):
        return example
    whole = (example,)
    if not isinstance(example, list | Mapping):
        return whole
    spread = tuple(example) if isinstance(example, list) else (Named(example),)
    return whole if _binds(model, whole) and (not _binds(model, spread) or _runs(model, whole)) else spread


def call(function: Any, arguments: tuple[Any, ...]) -> Any:
    """Call a network or function with the result of :func:`arguments_of`."""
    if arguments and isinstance(arguments[-1], Named):
        return function(*arguments[:-1], **arguments[-1])
    return function(*arguments)


def moved(arguments: tuple[Any, ...], device: Any) -> tuple[Any, ...]:
    """Return the arguments with their tensors on a device, including those in lists and dicts."""

    def move(value: Any) -> Any:
        return tree_map_only(Tensor, lambda tensor: tensor.to(device), value)

    return tuple(Named(move(dict(each))) if isinstance(each, Named) else move(each) for each in arguments)


def _binds(model: nn.Module, arguments: tuple[Any, ...]) -> bool:
    try:
        call(inspect.signature(model.forward).bind, arguments)
    except TypeError:
        return False
    except ValueError:  # compiled code may have no signature
        pass
    return True


@torch.no_grad()
def _runs(model: nn.Module, arguments: tuple[Any, ...]) -> bool:
    trial = copied(model)
    where = next((each.device for each in trial.parameters()), torch.device("cpu"))
    with torch.random.fork_rng([where] if where.type == "cuda" else []):
        try:
            call(trial, moved(arguments, where))
        except Exception:  # noqa: BLE001  a forward pass may raise any error
            return False
    return True
