"""Bring the modules and tensors of a user's task or loss to the device, if it cannot compute without that."""

from itertools import chain
from typing import Any, Final

import torch
from torch import Tensor, nn

_MAX_ENTRIES: Final = 100
"""A longer list or dict is taken for a log, and is not searched."""


class AttributeMover:
    """Calls the methods of one object. If a first call fails on a GPU, it keeps the object's attributes there.

    Moving them at once would break an object that keeps something on the CPU on purpose. In a run, first calls are
    the trials before training, whose effects are undone.
    """

    def __init__(self) -> None:
        self._is_needed = False
        self._tried: set[tuple[str, bool]] = set()

    def call(self, owner: object, name: str, device: torch.device, *arguments: Any) -> Any:
        """Return the result of a method of ``owner``."""
        method, kind_of_call = getattr(owner, name), (name, torch.is_grad_enabled())
        first_error = None
        if not self._is_needed:
            if device.type == "cpu" or kind_of_call in self._tried:
                return method(*arguments)
            self._tried.add(kind_of_call)
            try:
                return method(*arguments)
            except RuntimeError as error:
                if type(error) is not RuntimeError:  # a device that is full, say
                    raise
                self._is_needed, first_error = True, error
        # Before every call, because the end of a trial and a resume both bring back tensors on the CPU.
        attributes = getattr(owner, "__dict__", {})
        for key, value in attributes.items():
            attributes[key] = _move_from_cpu(value, device)
        try:
            return method(*arguments)
        except RuntimeError:
            if first_error is None:
                raise
        raise first_error  # it is about the code as the user wrote it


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
