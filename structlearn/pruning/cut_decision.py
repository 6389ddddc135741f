"""A pruning decision as plain data, made by one process and applied by all.

Ranks on different CPUs round differently, so they would prune different units if each decided for itself.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor

from structlearn.pruning.pruner import Pruner
from structlearn.structure import Plan, Structure
from structlearn.structure.bias_absorption import absorb_into_biases
from structlearn.structure.norm_correction import normalization_shifts
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, example_arguments


@dataclass(frozen=True)
class Decision:
    """A pruning plan together with the shifts that precede it."""

    plan: Plan = field(default_factory=Plan)
    """The units to keep."""
    shifts: Mapping[str, tuple[Any, ...] | Tensor] = field(default_factory=dict)
    """Values added to weights, biases and running means before the cut, in place of the removed units."""
    head: int | None = None
    """Index of the only Alrao head to keep; None leaves the heads unchanged."""

    def __bool__(self) -> bool:
        return bool(self.plan) or self.head is not None

    @torch.no_grad()
    def shift(self, structure: Structure) -> dict[str, Tensor]:
        """Add the shifts to a model's tensors, right before the cut, and return them as tensors."""
        tensors = structure.tensors()
        shifts = {
            name: torch.as_tensor(values, dtype=tensors[name].dtype, device=tensors[name].device)
            for name, values in self.shifts.items()
        }
        for name, shift in shifts.items():
            tensors[name].add_(shift)
        return shifts

    def as_dict(self) -> dict[str, Any]:
        """Return the decision as plain values for JSON."""
        shifts = {name: each.tolist() if isinstance(each, Tensor) else list(each) for name, each in self.shifts.items()}
        return {"plan": self.plan.as_dict(), "shifts": shifts, "head": self.head}

    @staticmethod
    def from_dict(values: Mapping[str, Any]) -> Decision:
        """Rebuild a decision from what :meth:`as_dict` returned."""
        shifts = {name: tuple(numbers) for name, numbers in values["shifts"].items()}
        return Decision(Plan.from_dict(values["plan"]), shifts, values["head"])


@torch.no_grad()
def decide_cut(
    pruner: Pruner, samples: Example | None, run_model: Callable[[], object] | None = None
) -> tuple[Decision, int]:
    """Decide how to prune the current model, without changing it.

    The shifts of biases and normalizations are computed from this model and returned as plain numbers. The other
    processes add the same numbers to their models, so the mean of all models is the pruned consensus. That would not
    hold if each process computed the shifts from its own weights.

    Args:
        pruner: The pruning method.
        samples: Typical inputs, used to measure what the removed units still contribute, so that the next biases can
            absorb it. If None, that contribution is lost.
        run_model: Calls the model on typical inputs, to correct the normalizations that lose channels; None: `samples`
            serve, if there are any.

    Returns:
        The decision, and the number of sets that keep one unit only because they would otherwise be empty.
    """
    structure, (plan, floor) = pruner.structure, pruner.judge()
    shifts: dict[str, tuple[Any, ...]] = {}
    if plan and samples is not None:
        shifts |= absorption_shifts(structure, plan, samples)
        run_model = run_model or partial(
            call_with_arguments, structure.model, example_arguments(structure.model, samples)
        )
    if run_model is not None:
        corrections = normalization_shifts(structure, plan, run_model)
        shifts |= {name: tuple(each.tolist()) for name, each in corrections.items()}
    return Decision(plan, shifts), len(floor)


@torch.no_grad()
def absorption_shifts(structure: Structure, plan: Plan, samples: Example) -> dict[str, tuple[float, ...]]:
    """Return the shifts by which biases and running means absorb the removed units. The model is not changed."""
    tensors = {name: tensor for name, tensor in structure.tensors().items() if tensor.dim() == 1}
    before = {name: tensor.clone() for name, tensor in tensors.items()}
    changed = absorb_into_biases(structure, plan, samples).into
    shifts = {name: tuple((tensors[name] - before[name]).tolist()) for name in changed}
    for name in changed:
        tensors[name].copy_(before[name])
    return shifts
