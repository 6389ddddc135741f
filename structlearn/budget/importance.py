"""Pruning by Taylor importance (Molchanov et al. 2019): the first-order change of the loss without a unit.

It is computed from a unit's outgoing weights and their gradients. Unlike hooks on activations, that adds nothing to
the forward pass, and unlike BatchNorm's scales, it works in any model.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import numpy as np
import torch
from torch import Tensor

from structlearn.budget.step_pruner import StepPruner
from structlearn.torch_utils.reductions import sum_except_axis, upcast

if TYPE_CHECKING:
    from structlearn.budget.cut_schedule import CutSchedule
    from structlearn.budget.size_limit import SizeLimit
    from structlearn.pruning.cut_decision import Decision
    from structlearn.structure import Cut, Plan, Structure


GATHER_EVERY: Final = 4
"""Steps between two batches whose gradients are used."""
SHORT_PRUNING: Final = 600
"""A model that is pruned in fewer steps gathers twice as often, so that each cut has enough batches."""
MEMORY: Final = 0.5
"""The factor by which each cut discounts the importance gathered before it."""


class TaylorImportance:
    """Gathers the squared gradient of a factor on each unit's output.

    That gradient is the sum of weight times gradient over the unit's outgoing weights, so it needs no hook in the model
    and no BatchNorm. Each batch's values are normalized to the sum 1. So neither clipping, a loss scale nor one huge
    gradient changes their weight.

    Attributes:
        gathered: This rank's sum over batches, for all units.
    """

    def __init__(self, structure: Structure) -> None:
        self._structure, self._device = structure, next(structure.model.parameters()).device
        self.gathered = torch.zeros(sum(structure.widths.values()), device=self._device)
        self._find_outgoing_weights()

    def _find_outgoing_weights(self) -> None:
        """List the axes of parameters that use units, each with the unit of every entry."""
        parameters, count = dict(self._structure.model.named_parameters()), len(self.gathered)
        self._widths = self._structure.widths
        self._outgoing = [
            (parameters[each.tensor], each.axis, torch.from_numpy(each.units % (count + 1)).to(self._device))
            for each in self._structure.axes
            if each.role == "in" and each.tensor in parameters
        ]

    @torch.no_grad()
    def gather(self, step: int, schedule: CutSchedule) -> None:
        """Add the importance by the present gradients, if this is one of the steps that count."""
        if step % (GATHER_EVERY // 2 if schedule.until_step < SHORT_PRUNING else GATHER_EVERY):
            return
        slopes = self.gathered.new_zeros(len(self.gathered) + 1)  # the last entry is for units that are never cut
        for weight, axis, units in self._outgoing:
            if weight.grad is not None:
                products = upcast(weight) * weight.grad.to_dense().conj()
                slopes.index_add_(0, units, sum_except_axis(products.real, axis).to(slopes))
        squares = slopes[:-1].square_()
        self.gathered += squares.div_(squares.sum()).nan_to_num_(0.0)  # an infinite or zero gradient adds nothing

    def by_set(self, gathered: Tensor) -> dict[str, Tensor]:
        """Split the ranks' sum by set. A set without gradients, as in a frozen model, is ranked by its weights."""
        found = dict(zip(self._widths, gathered.cpu().split(list(self._widths.values())), strict=True))
        totals = {name: float(each.sum()) for name, each in found.items() if len(each)}
        if not all(totals.values()):
            typical = float(np.mean([each for each in totals.values() if each] or [1.0]))
            incoming, outgoing = self._structure.norms("out"), self._structure.norms("in")
            for name in (name for name, total in totals.items() if not total):
                sizes = (incoming[name] * outgoing[name]).double().square().cpu()
                found[name] = (typical * sizes / sizes.sum()).nan_to_num(0.0)
        return found

    def load(self, gathered: Tensor) -> None:
        """Take saved values. If an earlier release has traced fewer experts, they are for other units: start again."""
        if gathered.shape == self.gathered.shape:
            self.gathered.copy_(gathered)
        else:
            self.gathered.zero_()

    def follow(self, plan: Plan) -> None:
        """Keep the values of the units that a cut has left."""
        parts, keep = zip(self._widths, self.gathered.split(list(self._widths.values())), strict=True), plan.keep
        self.gathered = torch.cat([each[list(keep[name])] if name in keep else each for name, each in parts])
        self._find_outgoing_weights()


class BudgetPruner(StepPruner):
    """The pruner of the method `budget`: it ranks units by Taylor importance (:class:`TaylorImportance`).

    Args:
        limit: The sizes, for the model's structure.
        schedule: When to cut.
        merges: Whether removed units are merged into the remaining ones. That helps a pretrained model; one that is
            trained from scratch ends no better for it.
    """

    can_move = True

    def __init__(self, limit: SizeLimit, schedule: CutSchedule, *, merges: bool = False) -> None:
        super().__init__(limit, schedule)
        self.merges = merges
        self._taylor = TaylorImportance(self.structure)

    def regularise(self) -> None:
        """Add this step's importance, before penalties change the gradients."""
        if self.is_approaching:
            self._taylor.gather(self.steps, self.schedule)

    def statistics(self) -> Tensor:
        """Return the importance that this rank has gathered, for all units."""
        return self._taylor.gathered

    def importance(self, statistics: Tensor) -> dict[str, Tensor]:
        """Split the importance by set."""
        return self._taylor.by_set(statistics)

    def accept(self, proposal: dict[str, Any]) -> Decision:
        """Advance the schedule, and discount what was gathered; a new size starts afresh."""
        self._taylor.gathered *= MEMORY if proposal["reached"] == self.progress.reached else 0.0
        return super().accept(proposal)

    def follow_move(self) -> None:
        """Gather on the model's new device."""
        gathered, self._taylor = self._taylor.gathered, TaylorImportance(self.structure)
        self._taylor.load(gathered)

    def _after_cut(self, cut: Cut) -> None:
        self._taylor.follow(cut.plan)

    def state_dict(self) -> dict[str, Any]:
        """Return the state, with this rank's importance."""
        state = super().state_dict()
        state["local"]["importance"] = self._taylor.gathered.clone()
        return {**state, "merges": self.merges}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`; the model must already have the shape that it had then."""
        super().load_state_dict(state)
        self._taylor.load(state["local"]["importance"])
        self.merges = bool(state.get("merges"))  # a resumed training may be built with random weights
