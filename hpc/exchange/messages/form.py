"""The layout of a network's tensors in a flat tensor or in a message."""

from collections.abc import Mapping, Sequence
from typing import Final

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.exchange.messages.contents import averages_of, named_float_buffers, named_weights

Key = tuple[str, int]
"""The name of a tensor of a network, and 0; or 1, 2, ... for its running averages, in the optimiser's order."""

OWN: Final = 0


def keyed(model: nn.Module, optimizer: Optimizer | None = None) -> dict[Key, torch.Tensor]:
    """Return weights, each followed by its running averages, and float buffers, by their keys."""
    found: dict[Key, torch.Tensor] = {}
    parameters = dict(model.named_parameters())
    for name, weight in named_weights(model).items():
        found[name, OWN] = weight
        averages = [] if optimizer is None else averages_of(optimizer, parameters[name])
        found |= {(name, place): average for place, average in enumerate(averages, 1)}
    return found | {(name, OWN): buffer for name, buffer in named_float_buffers(model).items()}


class Form:
    """The shapes and strides of tensors whose numbers lie side by side, each in the order of its memory.

    Args:
        tensors: by their keys, in the order in which they lie. Each must fill memory of its own.
    """

    def __init__(self, tensors: Mapping[Key, torch.Tensor]) -> None:
        self._shapes = {key: (value.shape, value.stride()) for key, value in tensors.items()}

    def named(self, flat: torch.Tensor) -> dict[Key, torch.Tensor]:
        """Return views of a flat tensor in the shapes of the tensors that it holds; it may be longer than they are."""
        found, at = {}, flat.storage_offset()
        for key, (shape, stride) in self._shapes.items():
            found[key] = flat.as_strided(shape, stride, at)
            at += shape.numel()
        return found

    @property
    def size(self) -> int:
        """Number of elements of all tensors together."""
        return sum(shape.numel() for shape, _ in self._shapes.values())


def flat_of(tensors: Mapping[Key, torch.Tensor], form: Form, like: torch.Tensor) -> torch.Tensor:
    """Copy tensors into a new flat tensor, in the layout of ``form``, with the type and device of ``like``."""
    flat = like.new_empty(form.size)
    for key, place in form.named(flat).items():
        place.copy_(tensors[key])
    return flat


def in_slices(keys: Sequence[Key], ends: Sequence[int]) -> list[list[Key]]:
    """Return the keys of each slice, in the order of ``slices_of``: tensors first, then their averages.

    Args:
        keys: as :func:`keyed` returns them.
        ends: for each slice, the number of tensors (not averages) before its end.
    """
    own = [name for name, which in keys if which == OWN]
    parts = []
    for first, last in zip([0, *ends], ends, strict=False):
        names = own[first:last]
        parts.append(
            [(name, OWN) for name in names] + [key for name in names for key in keys if key[0] == name and key[1]]
        )
    return parts
