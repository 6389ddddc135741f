"""Match saved weights with the layers of a built-in model that has another `dropout`.

A dropout takes a position in its `nn.Sequential`, so the later layers have other names with it than without. Rejected:
names that do not depend on it, because stored weights and the patterns of users hold today's names.
"""

import re
from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn

from structlearn.models.base import Net


class LayerMatching:
    """Translates the names of saved layers into those of a model, by their order.

    Only the weights of a `Net` are translated, and only for a `Net`. Other names stay as they are.

    Args:
        model: The model, before methods change it.
        saved: The saved `state_dict`. Its layers may have other widths, and its BatchNorms may be merged.
    """

    def __init__(self, model: nn.Module, saved: Mapping[str, Any]) -> None:
        self._positions: dict[str, dict[int, int]] = {}
        """For each Sequential, the model's position of the saved layer at each position."""
        if not isinstance(model, Net) or "head.weight" not in saved:
            return
        for name, module in model.named_modules():
            if isinstance(module, nn.Sequential) and _may_have_inner_dropout(module):
                self._positions[name] = _match_positions(_weight_axes(saved, f"{name}."), module)

    def name(self, saved: str) -> str:
        """Return the model's name for a saved module or tensor."""
        for sequence, positions in self._positions.items():
            if found := re.fullmatch(rf"{re.escape(sequence)}\.(\d+)(\..*)?", saved):
                position, rest = int(found[1]), found[2] or ""
                # A norm moves with the layer before it, and so do saved layers beyond the model's last one.
                shifts = [own - theirs for theirs, own in positions.items() if theirs <= position]
                if shifts and shifts[-1]:
                    return f"{sequence}.{position + shifts[-1]}{rest}"
        return saved

    def rename(self, saved: Mapping[str, Any]) -> dict[str, Any]:
        """Return the same values under the model's names."""
        return {self.name(key): value for key, value in saved.items()}


def _may_have_inner_dropout(sequence: nn.Sequential) -> bool:
    """Return whether there are two layers with weights, between which a builder may put a dropout."""
    return sum(isinstance(layer, nn.Linear | nn.Conv2d) for layer in sequence) > 1


def _weight_axes(state: Mapping[str, Any], prefix: str) -> dict[int, int]:
    """Return the positions in a Sequential that hold a matrix or a kernel, in order, each with its number of axes."""
    axes = {}
    for key, value in state.items():
        found = re.match(rf"{re.escape(prefix)}(\d+)\.(.+\.)?weight$", key)
        if found and isinstance(value, Tensor) and value.dim() > 1:
            axes[int(found[1])] = value.dim()
    return dict(sorted(axes.items()))


def _match_positions(saved: Mapping[int, int], sequence: nn.Sequential) -> dict[int, int]:
    """Pair the layers with weights in order, until a convolution meets a linear layer."""
    own = _weight_axes(sequence.state_dict(), "")
    positions = {}
    for theirs, ours in zip(saved, own, strict=False):
        if saved[theirs] != own[ours]:
            break
        positions[theirs] = ours
    return positions
