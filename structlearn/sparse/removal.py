"""Removal of the units that a sparse network leaves without connections."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from structlearn.pruning.decision import Decision, absorbed
from structlearn.structure.example import call
from structlearn.structure.precision import exact
from structlearn.structure.tracker import tensors
from structlearn.structure.trial import copied
from structlearn.structure.verify import difference

if TYPE_CHECKING:
    from typing import Any

    from structlearn.sparse.layers import ByLayer
    from structlearn.sparse.wiring import Wiring
    from structlearn.structure import Plan, Structure


def removal(structure: Structure, wiring: Wiring, masks: ByLayer, example: tuple[Any, ...]) -> tuple[Decision, str]:
    """Decide which units go, without changing the network. Each cut is tried on a copy, whose answers must stay.

    The constant output of a unit without inputs goes into the next biases. Where that is not exact, as at the padded
    border of a map, these units stay, and only those go that nothing uses.

    Args:
        structure: The network's units. Its weights are 0 where they are pruned.
        wiring: The same with its pruned layers.
        masks: The weights that are kept.
        example: The network's arguments for a batch, on its device.

    Returns:
        The decision, and why dead units stay; empty if none does.
    """
    why = ""
    for constants in (True, False):
        plan = wiring.plan(masks, constants=constants)
        decision = _tried(structure, plan, example) if plan else Decision()
        if decision is not None:
            return decision, why
        why = "units without inputs stay, for no bias can take over their constant outputs"
    return Decision(), "dead units stay, for the network's forward pass depends on the sizes of its layers"


@torch.no_grad()
def _tried(structure: Structure, plan: Plan, example: tuple[Any, ...]) -> Decision | None:
    """Return a plan with what biases absorb; None if the network would answer differently, or not at all."""
    trial = structure.of(copied(structure.model))
    for module in trial.model.modules():
        if isinstance(module, _BatchNorm) and module.running_mean is not None:
            module.register_forward_pre_hook(_centre)
    with exact():
        before = tensors(call(trial.model, example))
        decision = Decision(plan, absorbed(trial, plan, example))
        decision.shift(trial)
        trial.apply(plan)
        try:
            after = tensors(call(trial.model, example))
        except Exception:  # noqa: BLE001  a forward pass may raise any error
            return None
    return None if difference(before, after) else decision


def _centre(norm: Any, inputs: tuple[Any, ...]) -> None:
    """Let a BatchNorm take away all of a constant channel, as it does in training, whatever its running mean is now."""
    if inputs:
        low, high = inputs[0].transpose(0, 1).flatten(1).aminmax(dim=1)
        norm.running_mean.copy_(torch.where(low == high, low, norm.running_mean))
