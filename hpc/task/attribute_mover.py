"""Bring the modules and tensors of a user's task or loss to the device, if it cannot compute without that."""

from collections.abc import Callable
from itertools import chain
from typing import Any, Final

import torch
from torch import Tensor, nn

_MAX_ENTRIES: Final = 100
"""A longer list or dict is taken for a log, and is not searched."""


class AttributeMover:
    """Calls the methods of one object. After a call has failed on a GPU, it keeps the object's attributes there.

    Moving them at once would break an object that keeps something on the CPU on purpose. The call that fails is
    normally the trial before training, whose effects are undone.
    """

    def __init__(self) -> None:
        self._is_needed = False

    def call(self, owner: object, device: torch.device, method: Callable[[], Any]) -> Any:
        """Return the result of a method of ``owner``."""
        if not self._is_needed:
            try:
                return method()
            except RuntimeError as error:
                if device.type == "cpu" or type(error) is not RuntimeError:  # a device that is full, say
                    raise
                self._is_needed = True
        # Before every call, because the end of a trial and a resume both bring back tensors on the CPU.
        attributes = getattr(owner, "__dict__", {})
        for name, value in attributes.items():
            attributes[name] = _move_from_cpu(value, device)
        return method()


def _move_from_cpu(value: Any, device: torch.device) -> Any:
    if isinstance(value, Tensor):
        return value.to(device) if value.is_cpu else value
    if isinstance(value, nn.Module):
        is_on_cpu = all(tensor.is_cpu for tensor in chain(value.parameters(), value.buffers()))
        return value.to(device) if is_on_cpu else value
    if type(value) not in {dict, list, tuple} or len(value) > _MAX_ENTRIES:
        return value
    if isinstance(value, tuple):
        return tuple(_move_from_cpu(entry, device) for entry in value)
    for key in value if isinstance(value, dict) else range(len(value)):
        value[key] = _move_from_cpu(value[key], device)
    return value
