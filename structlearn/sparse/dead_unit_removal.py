"""Remove the units that unstructured pruning has left without connections."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from structlearn.pruning.cut_decision import Decision, absorption_shifts
from structlearn.structure.label_tracker import find_tensors
from structlearn.structure.verify import describe_difference
from structlearn.torch_utils.backend_precision import full_precision
from structlearn.torch_utils.example_inputs import call_with_arguments
from structlearn.torch_utils.model_copy import copy_model

if TYPE_CHECKING:
    from typing import Any

    from structlearn.sparse.connectivity import Connectivity
    from structlearn.sparse.prunable_layers import ByLayer
    from structlearn.structure import Plan, Structure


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
