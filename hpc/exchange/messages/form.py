"""The layout of a model's tensors in a flat buffer or message, and pruning of such copies of the model."""

from collections.abc import Mapping, Sequence
from typing import Final

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.exchange.messages.contents import averages_of, named_float_buffers, named_weights

Key = tuple[str, int]
"""(Name of a model tensor, slot). Slot 0 is the tensor itself; 1, 2, ... are the optimizer's running averages of it."""

OWN: Final = 0


def keyed(model: nn.Module, optimizer: Optimizer | None = None) -> dict[Key, torch.Tensor]:
    """Return the weights, each followed by its running averages, and then the float buffers."""
    found: dict[Key, torch.Tensor] = {}
    parameters = dict(model.named_parameters())
    for name, weight in named_weights(model).items():
        found[name, OWN] = weight
        averages = [] if optimizer is None else averages_of(optimizer, parameters[name])
        found |= {(name, place): average for place, average in enumerate(averages, 1)}
    return found | {(name, OWN): buffer for name, buffer in named_float_buffers(model).items()}


class Form:
    """Shapes and strides of tensors that are stored one after the other, each in its own memory order.

    Args:
        tensors: the tensors in storage order. Each must be dense and non-overlapping.
    """

    def __init__(self, tensors: Mapping[Key, torch.Tensor]) -> None:
        self._shapes = {key: (value.shape, value.stride()) for key, value in tensors.items()}

    def named(self, flat: torch.Tensor) -> dict[Key, torch.Tensor]:
        """Return views of a flat tensor in the shapes of this layout. The flat tensor may be longer than needed."""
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
    """Copy tensors into a new flat tensor with the given layout, and with the dtype and device of ``like``."""
    flat = like.new_empty(form.size)
    for key, place in form.named(flat).items():
        place.copy_(tensors[key])
    return flat


def in_slices(keys: Sequence[Key], ends: Sequence[int]) -> list[list[Key]]:
    """Return the keys of each slice, in the order of ``slice_views``: tensors first, then their running averages.

    Args:
        keys: as returned by :func:`tensors_by_key`.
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
