"""Find what still lies on a path from a masked model's inputs to its outputs, so that other units can be removed."""

from collections.abc import Mapping
from itertools import product
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _BatchNorm

from structlearn.pruning.cut_decision import Decision, absorption_shifts
from structlearn.sparse.prunable_layers import ByLayer, PrunableLayer
from structlearn.structure import Plan, Structure
from structlearn.structure.label_tracker import Role, find_tensors
from structlearn.structure.verify import describe_difference
from structlearn.torch_utils.backend_precision import full_precision
from structlearn.torch_utils.example_inputs import call_with_arguments
from structlearn.torch_utils.model_copy import copy_model


class _MaskAxis(NamedTuple):
    """One of the first two axes of a mask: the unit of each entry (-1 if it is never removed), and the axis' role."""

    units: Tensor
    role: Role | None = None


class Connectivity:
    """The graph of a model's units and the weights between them, in the model's current shape.

    A unit is *live* if it has a kept weight from a live unit and a kept weight to a live unit. Inputs, outputs and all
    other unprunable or protected units count as live. A weight is live if both of its units are.

    Args:
        structure: The model's structure.
        layers: The masked layers. All other layers are densely connected.
    """

    def __init__(self, structure: Structure, layers: Mapping[str, PrunableLayer]) -> None:
        self._widths = structure.widths
        count = sum(self._widths.values())
        is_protected = [name in structure.protected for name in self._widths]
        self._always_live = torch.from_numpy(np.repeat([*is_protected, True], [*self._widths.values(), 1]))
        self._mask_axes = {
            name: [_MaskAxis(torch.full((n,), -1, device="cpu")) for n in layer.shape[:2]]
            for name, layer in layers.items()
        }
        self._densely_connected = {
            role: torch.zeros(count + 1, dtype=torch.bool, device="cpu") for role in ("out", "in")
        }
        """Units that a layer without a mask computes, and those that one uses. The last entry stands for -1."""
        names, tensors = {layer.path: name for name, layer in layers.items()}, structure.tensors()
        for each in structure.axes:
            units, name = torch.from_numpy(np.array(each.units)), names.get(each.tensor)
            if name is not None and 0 <= (axis := each.axis - layers[name].skipped) < 2:
                self._mask_axes[name][axis] = _MaskAxis(units, each.role)
            elif each.role == "in" or (each.role == "out" and tensors[each.tensor].dim() > 1):  # no bias
                self._densely_connected[each.role][units] = True

    def live(self, masks: ByLayer) -> dict[str, int]:
        """Return the number of live weights of each layer."""
        links = self._propagate_liveness(masks, constants=True)[1]
        return {name: int(each.sum()) for name, each in links.items()}

    def plan(self, masks: ByLayer, *, constants: bool) -> Plan:
        """Return the plan that removes dead units; a set that has no other keeps its first one.

        Args:
            masks: The weights that are kept.
            constants: Also remove units that are used, but that no weight leads into: their output is constant.
        """
        live = self._propagate_liveness(masks, constants=constants)[0][:-1].split(list(self._widths.values()))
        sets = zip(self._widths, live if self._widths else (), strict=True)
        kept = {name: tuple(each.nonzero().flatten().tolist()) or (0,) for name, each in sets}
        return Plan({name: units for name, units in kept.items() if len(units) < self._widths[name]})

    def _propagate_liveness(self, masks: ByLayer, *, constants: bool) -> tuple[Tensor, ByLayer]:
        """Return which units are live, and the number of live weights between each two entries of a layer's axes."""
        links = {name: mask.reshape(*mask.shape[:2], -1).sum(2, dtype=torch.int32) for name, mask in masks.items()}
        live = torch.ones_like(self._densely_connected["in"])
        while True:
            has = {role: each.clone() for role, each in self._densely_connected.items()} | {"along": live.clone()}
            for name, ends in self._mask_axes.items():
                for axis, (units, role) in enumerate(ends):
                    linked = links[name].any(1 - axis)
                    if role == "along":  # a depthwise filter: a unit passes if one of its filters has a weight
                        has[role][units] &= torch.zeros_like(live).index_fill_(0, units[linked] % len(live), 1)[units]
                    elif role is not None:
                        has[role][units[linked]] = True
            now = live & has["in"] & (has["out"] & has["along"] if constants else True)
            now |= self._always_live
            if now.equal(live):
                return live, links
            live = now
            for name, (rows, columns) in self._mask_axes.items():
                links[name] *= live[rows.units][:, None] & live[columns.units]

    def path(self, scores: ByLayer) -> ByLayer:
        """Return masks of a few weights that are live by themselves, with at least one in every layer.

        The path goes through the unit of each coupled set whose best weights have the highest scores. Of a filter it
        takes the center, which never falls on padding alone.
        """
        centers = {name: _filter_centers(each) for name, each in scores.items()}
        worth = torch.zeros(len(self._densely_connected["in"]), dtype=torch.float64, device="cpu")
        for name, ends in self._mask_axes.items():
            for axis, end in enumerate(ends):
                best = centers[name].amax(1 - axis).double().clamp(min=1e-30).log()
                tops = torch.full_like(worth, -torch.inf).scatter_reduce_(0, end.units % len(worth), best, "amax")
                worth += tops.nan_to_num(neginf=0.0)
        chosen, start = [-1], 0
        for width in self._widths.values():
            chosen.append(start + int(worth[start : start + width].argmax()))
            start += width
        found = {name: torch.zeros(each.shape, dtype=torch.bool, device="cpu") for name, each in scores.items()}
        for name, ends in self._mask_axes.items():
            for rows, columns in product(*(_entries_of_units(end.units, chosen) for end in ends)):
                row, column = divmod(int(centers[name][rows][:, columns].argmax()), len(columns))
                _filter_centers(found[name])[rows[row], columns[column]] = True
        return found


def _filter_centers(values: Tensor) -> Tensor:
    """Return a view of the middle entry of each filter, (rows, columns)."""
    for side in values.shape[2:]:
        values = values.select(2, side // 2)
    return values


def _entries_of_units(units: Tensor, chosen: list[int]) -> list[Tensor]:
    """Return the entries of each of the chosen units that an axis has."""
    present = set(units.tolist())
    return [(units == unit).nonzero().flatten() for unit in chosen if unit in present]


def decide_unit_removal(
    structure: Structure, wiring: Connectivity, masks: ByLayer, example: tuple[Any, ...]
) -> tuple[Decision, str]:
    """Decide which dead units to remove, without changing the model. Each plan is first checked on a copy.

    The constant output of a unit without inputs is absorbed by the next biases. If that changes the output, as at the
    padded border of a feature map, such units are kept, and only units that nothing uses are removed.

    Args:
        structure: The model's structure. Its pruned weights must be 0.
        wiring: The connectivity of its pruned layers.
        masks: The weights that are kept.
        example: The model's arguments for a batch, on its device.

    Returns:
        The decision, and the reason why dead units remain; empty if none does.
    """
    hard_coded = "dead units stay, for the network's forward pass depends on the sizes of its layers"
    why = hard_coded if structure.failed else ""
    for constants in (True, False):
        plan = wiring.plan(masks, constants=constants)
        decision = _try_plan(structure, plan, example) if plan else Decision()
        if decision is not None:
            return decision, why
        why = "units without inputs stay, for no bias can take over their constant outputs"
    return Decision(), hard_coded


@torch.no_grad()
def _try_plan(structure: Structure, plan: Plan, example: tuple[Any, ...]) -> Decision | None:
    """Return the plan with its bias shifts, or None if the pruned model fails or gives a different output."""
    trial = structure.of(copy_model(structure.model))
    for module in trial.model.modules():
        if isinstance(module, _BatchNorm) and module.running_mean is not None:
            module.register_forward_pre_hook(_center_constant_channels)
    with full_precision():
        before = find_tensors(call_with_arguments(trial.model, example))
        decision = Decision(plan, absorption_shifts(trial, plan, example))
        decision.shift(trial)
        trial.apply(plan)
        try:
            after = find_tensors(call_with_arguments(trial.model, example))
        except Exception:  # noqa: BLE001  a forward pass may raise any error
            return None
    return None if describe_difference(before, after) else decision


def _center_constant_channels(norm: Any, inputs: tuple[Any, ...]) -> None:
    """Make a BatchNorm cancel constant channels, as it does in training, whatever its current running mean."""
    if inputs:
        low, high = inputs[0].transpose(0, 1).flatten(1).aminmax(dim=1)
        norm.running_mean.copy_(torch.where(low == high, low, norm.running_mean))
