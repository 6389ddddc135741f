"""Collective operations on the default torch.distributed group. Without a group they are no-ops."""

from __future__ import annotations

import json
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, distributed, nn

if TYPE_CHECKING:
    from collections.abc import Iterator

_IS_FIRST: Final[ContextVar[bool | None]] = ContextVar("is_first", default=None)
"""Not None within :func:`ignore_default_group`."""


@contextmanager
def ignore_default_group(*, is_first: bool) -> Iterator[None]:
    """Act as if there were no group within the block, because the ranks hold different models and are not in step.

    Args:
        is_first: Whether this rank is the one that logs.
    """
    token = _IS_FIRST.set(is_first)
    try:
        yield
    finally:
        _IS_FIRST.reset(token)


def is_distributed() -> bool:
    """Return whether this process belongs to an initialized group of more than one rank."""
    has_group = distributed.is_available() and distributed.is_initialized()
    return has_group and distributed.get_world_size() > 1 and _IS_FIRST.get() is None


def is_first_rank() -> bool:
    """Return whether this process is rank 0, or has no group."""
    return distributed.get_rank() == 0 if is_distributed() else _IS_FIRST.get() is not False


def broadcast_value(value: Any, device: torch.device) -> Any:
    """Broadcast a JSON-serializable value from rank 0, and return it; without a group, return the value itself.

    The value is sent as JSON, so nothing is unpickled.

    Args:
        value: The value.
        device: Device for the message; NCCL needs this process's own GPU.
    """
    if not is_distributed():
        return value
    text = torch.frombuffer(bytearray(json.dumps(value).encode()), dtype=torch.uint8).to(device)
    size = torch.tensor(len(text), device=device)
    distributed.broadcast(size, 0)
    message = text if distributed.get_rank() == 0 else text.new_empty(int(size))
    distributed.broadcast(message, 0)
    return json.loads(bytes(message.cpu().numpy()))


class Collectives:
    """Collective operations for tensors on any device. A subclass may use another transport than torch.distributed.

    Args:
        device: Device for messages. If the only backend is NCCL, the CPU is replaced by the current CUDA device.
    """

    def __init__(self, device: torch.device) -> None:
        only_cuda = device.type == "cpu" and is_distributed() and distributed.get_backend() == "nccl"
        self._device = torch.device("cuda", torch.cuda.current_device()) if only_cuda else device

    @property
    def is_first(self) -> bool:
        """Whether this process is rank 0."""
        return not is_distributed() or is_first_rank()

    def agree(self, value: Any) -> Any:
        """Broadcast a JSON-serializable value from rank 0, and return it."""
        return broadcast_value(value, self._device)

    def first(self, values: Tensor) -> Tensor:
        """Broadcast a tensor from rank 0, and return it on the device of `values`."""
        if not is_distributed():
            return values
        message = values.to(self._device, copy=True).contiguous()
        distributed.broadcast(message.view(-1).view(torch.uint8), 0)
        return message.to(values.device)

    def align(self, model: nn.Module) -> None:
        """Overwrite a model's parameters with those of rank 0."""
        for parameter in model.parameters():
            parameter.detach().copy_(self.first(parameter.detach()))

    def total(self, values: Tensor) -> Tensor:
        """All-reduce a tensor, and return the sum on the device of `values`."""
        if not is_distributed():
            return values
        message = values.to(self._device, copy=True).contiguous()
        distributed.all_reduce(message)
        return message.to(values.device)
