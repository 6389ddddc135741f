"""The weights, gradients and activations of a dependency group, with a row for each unit."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from structlearn.structure import Place, Structure
from structlearn.structure.unit_merging import observe_calls
from structlearn.torch_utils.reductions import upcast


class _Slice(NamedTuple):
    tensor: str
    parameter: nn.Parameter
    axis: int
    entries: Tensor
    """[units, entries of each]: indices on the axis."""


class UnitTensors:
    """Reads the tensors of all groups that may be pruned, until the model is cut or moved.

    Attributes:
        widths: The number of units in each of these groups.
    """

    def __init__(self, structure: Structure) -> None:
        self.model = structure.model
        parameters = dict(self.model.named_parameters())
        self.device = next(iter(parameters.values())).device
        self.widths = {
            name: size for name, size in structure.widths.items() if size and name not in structure.protected
        }
        self._slices: dict[tuple[str, str], list[_Slice]] = {}
        groups = structure.sets_on(torch.device("cpu"))
        for name, size in self.widths.items():
            for place in groups[name].places:
                parameter = parameters.get(place.tensor)
                if parameter is None:
                    continue
                order = place.units.argsort(stable=True)
                entries = order[place.units[order] >= 0].view(size, -1).to(parameter.device)
                slices = self._slices.setdefault((name, _part_of(place, parameter)), [])
                slices.append(_Slice(place.tensor, parameter, place.axis, entries))

    def rows(self, name: str, part: str, *, gradients: bool = False) -> Tensor | None:
        """Return a copy of a group's "weights", "outgoing" or "scales", as [units, entries]; None if it has none."""
        columns = []
        for _, parameter, axis, entries in self._slices.get((name, part), ()):
            value = parameter.detach()
            if gradients:
                value = torch.zeros_like(value) if parameter.grad is None else parameter.grad.to_dense()
            columns.append(upcast(value.movedim(axis, 0)[entries]).flatten(1))
        return torch.cat(columns, dim=1) if columns else None

    @torch.no_grad()
    def zero_weights(self, name: str, units: Tensor) -> None:
        """Set the incoming weights of some units of a group to zero."""
        for _, parameter, axis, entries in self._slices.get((name, "weights"), ()):
            parameter.index_fill_(axis, entries[units].flatten(), 0.0)

    def activations(self, run_model: Callable[[], object]) -> dict[str, Tensor]:
        """Return what the first layer that reads each group gets, on the host: [units, samples, *positions]."""
        batches: dict[str, list[Tensor]] = {}
        first_reader: dict[str, nn.Module] = {}

        def keep(name: str, reader: _Slice, layer: nn.Module, args: tuple[Any, ...], *_: Any) -> None:
            if not args or not isinstance(args[0], Tensor) or args[0].dim() < 2:
                return
            axis = -1 if reader.parameter.dim() == 2 else 1
            is_aligned = args[0].shape[axis] == reader.parameter.shape[reader.axis]
            if is_aligned and first_reader.setdefault(name, layer) is layer:
                values = args[0].movedim(axis, 0)[reader.entries].transpose(1, 2).squeeze(2)
                batches.setdefault(name, []).append(upcast(values).cpu())

        hooks = []
        for name in self.widths:
            for reader in self._slices.get((name, "outgoing"), ()):
                owner, _, attribute = reader.tensor.rpartition(".")
                if attribute == "weight":
                    hooks.append((self.model.get_submodule(owner), partial(keep, name, reader)))
        observe_calls(self.model, hooks, run_model)
        return {name: _join_batches(values) for name, values in batches.items()}


def _part_of(place: Place, parameter: Tensor) -> str:
    if place.role == "in":
        return "outgoing"
    if parameter.dim() > 1:
        return "weights"
    return "scales" if place.role == "along" and place.tensor.endswith("weight") else "others"


def _join_batches(batches: list[Tensor]) -> Tensor:
    """Concatenate the samples. If batches differ in their positions, as padded texts do, each position is a sample."""
    if len({batch.shape[2:] for batch in batches}) > 1:
        batches = [batch.flatten(1) for batch in batches]
    return torch.cat(batches, dim=1)
