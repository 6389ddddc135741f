"""The knobs of `auto` for weight decay and for the L1 and L2 penalties."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import SGD, Adagrad, Adam, Optimizer, RMSprop

from structlearn.arguments.method_defaults import AUTO_DECAY_START
from structlearn.interfaces.step_hook import StepHook
from structlearn.penalties import NetworkPenalty
from structlearn.torch_utils.combined_optimizer import optimizer_parts
from structlearn.torch_utils.optimizer_traits import optimizer_traits
from structlearn.training.strength_knobs import Knob


class _PenaltyKnob(Knob):
    name, needs_batch, shrinks_weights = "penalty_strength", True, True

    def __init__(self, penalty: NetworkPenalty) -> None:
        self._penalty = penalty

    @torch.no_grad()
    def measure(self) -> float:
        return (2 if self._penalty.name == "l2" else 1) * float(self._penalty.value(strength=1.0))

    def set(self, strength: float) -> None:
        self._penalty.strength = strength


class _WeightDecayKnob(Knob):
    """Decoupled decay acts like an L2 penalty whose factor for each weight is the denominator of Adam's step.

    Args:
        groups: The optimizer and the index of each parameter group. Loading a state replaces the groups' dicts.
    """

    name, needs_batch, shrinks_weights = "weight_decay", True, True

    def __init__(self, groups: list[tuple[Optimizer, int]]) -> None:
        self._groups = groups
        for part, _ in groups:
            if not (isinstance(part, SGD | Adam | Adagrad | RMSprop) or optimizer_traits(part).decays_like_adamw):
                raise ValueError(
                    f'weight_decay="auto" is for SGD, Adam, AdamW, Adagrad, RMSprop, schedule_free and auto, got '
                    f"{type(part).__name__}; give a number, or take one of these"
                )

    @torch.no_grad()
    def measure(self) -> float:
        terms = [term for part, index in self._groups for term in _weighted_squares(part, part.param_groups[index])]
        return float(torch.stack([each.to(terms[0].device) for each in terms]).sum()) if terms else math.nan

    def set(self, strength: float) -> None:
        for part, index in self._groups:
            # Loading a state replaces the group, which may then lack the flag.
            part.param_groups[index].update(weight_decay=max(strength, AUTO_DECAY_START), auto_decay=True)


def _weighted_squares(optimizer: Optimizer, group: Mapping[str, Any]) -> list[Tensor]:
    """Return each parameter's sum of squares; for decoupled decay, weighted by the denominator of Adam's step."""
    if not (group.get("decoupled_weight_decay") or optimizer_traits(optimizer).decays_like_adamw):
        return [each.abs().float().square().sum() for each in group["params"]]
    unit = optimizer_traits(optimizer).gradient_unit()
    terms = []
    for parameter in group["params"]:
        state = optimizer.state.get(parameter)
        if not state:
            continue
        squares, weights = state["exp_avg_sq"].abs().float(), parameter.abs().float().square()
        of_adam = (squares.sqrt() * weights).sum() / (1 - group["betas"][1] ** state["step"].clamp(min=1)).sqrt()
        # `auto`'s matrix steps count no step here. Their squares are in another basis, which keeps only their mean.
        of_matrix = (squares.mean().sqrt() * weights).sum()
        terms.append(unit * torch.where(state["step"].to(squares.device) > 0, of_adam, of_matrix))
    return terms


def find_weight_knobs(hooks: Sequence[StepHook], optimizer: Optimizer) -> list[Knob]:
    """Return a knob for an automatic penalty, and one for the groups with `auto_decay`."""
    knobs: list[Knob] = [_PenaltyKnob(each) for each in hooks if isinstance(each, NetworkPenalty) and each.is_automatic]
    groups = [
        (part, index)
        for part in optimizer_parts(optimizer)
        for index, group in enumerate(part.param_groups)
        if group.get("auto_decay")
    ]
    return [*knobs, _WeightDecayKnob(groups)] if groups else knobs
