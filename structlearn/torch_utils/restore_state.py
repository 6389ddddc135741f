"""Passes through a model in training that leave no trace."""

from __future__ import annotations

import random
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

if TYPE_CHECKING:
    from collections.abc import Iterator

    from torch import Tensor, nn


@contextmanager
def undisturbed(model: nn.Module) -> Iterator[None]:
    """Compute with gradients inside this context, and afterwards put back what a forward pass may change.

    That is the buffers, attributes and torch generators of all modules, and the global generators of torch, numpy and
    Python. What another object holds, such as a list, is not put back.
    """
    with ExitStack() as back:
        back.callback(random.setstate, random.getstate())
        back.callback(np.random.set_state, np.random.get_state())  # noqa: NPY002 - the one that a model may use
        for layer in model.modules():
            for held in (vars(layer), layer._buffers):  # noqa: SLF001 - with those that are None
                back.callback(_put_back, held, dict(held))
            for each in vars(layer).values():
                if isinstance(each, torch.Generator):
                    back.callback(each.set_state, each.get_state())
        for buffer in filter(_writable, model.buffers()):
            back.callback(buffer.data.copy_, buffer.data.clone())
        with torch.random.fork_rng({each.device for each in model.parameters() if each.is_cuda}), torch.enable_grad():
            yield


def _put_back(held: dict[str, Any], before: dict[str, Any]) -> None:
    for name in set(held.keys()).difference(before):  # the buffers of a scripted module are not quite a dict
        del held[name]
    for name, value in before.items():
        held[name] = value  # noqa: PERF403


def _writable(buffer: Tensor) -> bool:
    """Return whether a buffer is neither sparse nor expanded."""
    if buffer.layout != torch.strided:
        return False
    return all(stride or size < 2 for size, stride in zip(buffer.shape, buffer.stride(), strict=True))
