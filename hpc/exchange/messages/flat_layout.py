"""The layout of a model's tensors in a flat buffer or message, and pruning of such copies of the model."""

from collections.abc import Mapping, Sequence
from typing import Final

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.exchange.messages.exchanged_tensors import averages_of, named_float_buffers, named_weights
from structlearn.structure import Cut

TensorKey = tuple[str, int]
"""(Name of a model tensor, slot). Slot 0 is the tensor itself; 1, 2, ... are the optimizer's running averages of it."""

VALUE_SLOT: Final = 0


def tensors_by_key(
    model: nn.Module, optimizer: Optimizer | None = None, *, required_only: bool = False
) -> dict[TensorKey, torch.Tensor]:
    """Return the weights, each followed by its running averages, and then the float buffers."""
    found: dict[TensorKey, torch.Tensor] = {}
    parameters = dict(model.named_parameters())
    for name, weight in named_weights(model).items():
        found[name, VALUE_SLOT] = weight
        averages = [] if optimizer is None else averages_of(optimizer, parameters[name], required_only=required_only)
        found |= {(name, slot): average for slot, average in enumerate(averages, 1)}
    return found | {(name, VALUE_SLOT): buffer for name, buffer in named_float_buffers(model).items()}


class FlatLayout:
    """Shapes and strides of tensors that are stored one after the other, each in its own memory order.

    Args:
        tensors: the tensors in storage order. Each must be dense and non-overlapping.
    """

    def __init__(self, tensors: Mapping[TensorKey, torch.Tensor]) -> None:
        self._shapes = {key: (value.shape, value.stride()) for key, value in tensors.items()}

    def unflatten(self, flat: torch.Tensor) -> dict[TensorKey, torch.Tensor]:
        """Return views of a flat tensor in the shapes of this layout. The flat tensor may be longer than needed."""
        found, at = {}, flat.storage_offset()
        for key, (shape, stride) in self._shapes.items():
            found[key] = flat.as_strided(shape, stride, at)
            at += shape.numel()
        return found

    @property
    def numel(self) -> int:
        """Number of elements of all tensors together."""
        return sum(shape.numel() for shape, _ in self._shapes.values())


def flatten_tensors(tensors: Mapping[TensorKey, torch.Tensor], layout: FlatLayout, like: torch.Tensor) -> torch.Tensor:
    """Copy tensors into a new flat tensor with the given layout, and with the dtype and device of ``like``."""
    flat = like.new_empty(layout.numel)
    for key, view in layout.unflatten(flat).items():
        view.copy_(tensors[key])
    return flat


def keys_by_slice(keys: Sequence[TensorKey], ends: Sequence[int]) -> list[list[TensorKey]]:
    """Return the keys of each slice, in the order of ``slice_views``: tensors first, then their running averages.

    Args:
        keys: as returned by :func:`tensors_by_key`.
        ends: for each slice, the number of tensors (not averages) before its end.
    """
    all_names = [name for name, slot in keys if slot == VALUE_SLOT]
    parts = []
    for first, last in zip([0, *ends], ends, strict=False):
        names = all_names[first:last]
        parts.append(
            [(name, VALUE_SLOT) for name in names]
            + [key for name in names for key in keys if key[0] == name and key[1]]
        )
    return parts


class CutTransform:
    """Applies a pruning step of the local model to another copy: the center variable, or a message in flight.

    Args:
        cut: which entries are kept, and their new scale.
        shifts: what was added to each tensor before pruning, by name.
    """

    def __init__(self, cut: Cut, shifts: Mapping[str, torch.Tensor]) -> None:
        self._cut, self._shifts = cut, shifts

    def __call__(self, values: Mapping[TensorKey, torch.Tensor]) -> dict[TensorKey, torch.Tensor]:
        """Return the pruned versions of the given tensors."""
        return {key: self._transform(*key, value) for key, value in values.items()}

    def _transform(self, name: str, slot: int, value: torch.Tensor) -> torch.Tensor:
        if slot != VALUE_SLOT:  # optimizer state is neither shifted nor scaled
            return self._cut.select(name, value)
        return self.carry(name, value)

    def carry(self, name: str, value: torch.Tensor, *, shifted: bool = True) -> torch.Tensor:
        """Return the pruned version of a model tensor or, if not ``shifted``, of a difference of two such tensors."""
        if shifted and (shift := self._shifts.get(name)) is not None:
            value = value + shift.to(value)
        return self._cut.carry(name, value)
