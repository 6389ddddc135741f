"""Masks that hold the pruned weights of a model at zero."""

import zlib
from collections.abc import Mapping
from functools import reduce
from math import prod

import torch
from torch import Tensor

from structlearn.sparse.prunable_layers import MASK_ATTRIBUTE, ByLayer, PrunableLayer
from structlearn.structure import Cut


class Masks:
    """Binary masks on the weights of some layers. Initially all weights are kept.

    Args:
        layers: The layers, by name.

    Attributes:
        kept: True where a weight is kept, in the layers' current shapes.
        whole: The masks as they were chosen, in the layers' original shapes, including units removed since.
        sizes: Number of weights in each layer before any unit was removed.
    """

    def __init__(self, layers: Mapping[str, PrunableLayer]) -> None:
        self.layers = dict(layers)
        self._shapes = {name: layer.shape for name, layer in layers.items()}
        self.sizes = {name: prod(shape) for name, shape in self._shapes.items()}
        self.kept: ByLayer = {
            name: torch.ones(shape, dtype=torch.bool, device="cpu") for name, shape in self._shapes.items()
        }
        self.whole = dict(self.kept)
        self._original_indices = {
            name: [_axis_indices(shape, axis) for axis in (0, 1)] for name, shape in self._shapes.items()
        }
        """The original indices of the remaining rows and columns."""
        self._weights: list[Tensor] = []
        self._factors: list[Tensor] = []

    def put(self, kept: Mapping[str, Tensor]) -> None:
        """Set the masks, given in the layers' current shapes. The weights are not changed."""
        whole = {name: torch.zeros(shape, dtype=torch.bool, device="cpu") for name, shape in self._shapes.items()}
        for name in self.layers:
            whole[name][self._remaining_index(name)] = kept[name].cpu()
        self.load(whole)

    def load(self, whole: Mapping[str, Tensor]) -> None:
        """Set the masks, given in the layers' original shapes. The weights are not changed."""
        self.whole = {name: whole[name].to("cpu", copy=True) for name in self.layers}
        self.kept = {name: mask[self._remaining_index(name)] for name, mask in self.whole.items()}
        self.attach()

    def _remaining_index(self, name: str) -> tuple[Tensor, Tensor]:
        """Return the index of a layer's remaining weights within its original shape."""
        rows, columns = self._original_indices[name]
        return rows.view(-1, 1), columns.view(1, -1)

    def attach(self) -> None:
        """Store each mask on its layer, with the dtype, layout and device of the weight.

        On a CPU, multiplying by such a mask takes a seventh of the time of a boolean mask, and a third of the time of
        gathering the kept tenth of the values, zeroing the tensor and scattering them back.
        """
        self._weights, self._factors = [], []
        for name, layer in self.layers.items():
            vars(layer.module).pop(MASK_ATTRIBUTE, None)
            if not self.kept[name].all():
                self._weights.append(layer.weight)
                self._factors.append(torch.empty_like(layer.weight, requires_grad=False).copy_(self.kept[name]))
                vars(layer.module)[MASK_ATTRIBUTE] = self._factors[-1]

    def on_gradients(self) -> None:
        """Set the gradients of pruned weights to zero."""
        gradients, factors = [], []
        for weight, factor in zip(self._weights, self._factors, strict=True):
            if (gradient := weight.grad) is not None:
                gradients.append(gradient)
                factors.append(factor)
        if gradients:
            torch.foreach.mul_(gradients, factors)

    @torch.no_grad()
    def on_weights(self) -> None:
        """Set pruned weights to zero."""
        if self._weights:
            torch.foreach.mul_(self._weights, self._factors)

    def are_applied(self) -> bool:
        """Return whether there are pruned weights, and all of them are zero. This waits for the device."""
        pairs = zip(self._weights, self._factors, strict=True)
        return bool(self._weights) and not any(weight[factor == 0].any() for weight, factor in pairs)

    def follow(self, cut: Cut) -> None:
        """Prune the masks as the model was pruned."""
        for name, layer in self.layers.items():
            self.kept[name] = layer.select(cut, self.kept[name])
            self._original_indices[name] = [layer.select(cut, each) for each in self._original_indices[name]]
        self.attach()

    def digest(self) -> int:
        """Return a checksum of the masks."""
        return reduce(lambda found, mask: zlib.crc32(mask.contiguous().numpy().data, found), self.kept.values(), 0)


def _axis_indices(shape: tuple[int, ...], axis: int) -> Tensor:
    """Return the indices along an axis, shaped to broadcast to `shape`."""
    return torch.arange(shape[axis], device="cpu").view([-1 if each == axis else 1 for each in range(len(shape))])
