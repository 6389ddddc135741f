"""Pruning by Taylor importance (Molchanov et al. 2019): the first-order change of the loss without a unit.

It is computed from a unit's outgoing weights and their gradients. Unlike hooks on activations, that adds nothing to
the forward pass, and unlike BatchNorm's scales, it works in any model.
"""

from dataclasses import replace
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from structlearn.budget.cost_model import widths_of
from structlearn.budget.cut_schedule import MAX_CUTS, CutSchedule
from structlearn.budget.outgoing_weights import OutgoingWeights
from structlearn.budget.shapes import REMOVAL_LOSS, REMOVAL_LOSS_FROM_SCRATCH
from structlearn.budget.size_limit import SizeLimit
from structlearn.budget.step_pruner import StepPruner
from structlearn.budget.unit_scales import UnitScales, scaled_parameters
from structlearn.migrations.method_states import upgrade_budget_state, upgrade_importance
from structlearn.pruning.cut_decision import Decision
from structlearn.structure import Cut, Plan, Structure
from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms

CUTS_FROM_SCRATCH: Final = 10
"""The most cuts from scratch. Each one takes time, and makes `auto` find new bases for its matrix steps."""
MAX_WIDTH_RATIO: Final = 0.5
"""The highest importance of a transformer's width from scratch, relative to that of all other sets together."""
GATHER_EVERY: Final = 4
SHORT_PRUNING: Final = 600
"""A model that is pruned in fewer steps gathers twice as often, so that each cut has enough batches."""
MEMORY: Final = 0.5
"""The factor by which each cut discounts the importance gathered before it."""


def gathering_interval(schedule: CutSchedule) -> int:
    """Return the steps between two batches whose gradients are used."""
    return GATHER_EVERY // 2 if schedule.until_step < SHORT_PRUNING else GATHER_EVERY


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
        self._widths = self._structure.widths
        self.outgoing = OutgoingWeights(self._structure, self._device)

    def gather(self, step: int, schedule: CutSchedule) -> Tensor | None:
        """If this is one of the steps that count, add its importance, and return the gradients of the factors."""
        if step % gathering_interval(schedule):
            return None
        slopes = self.outgoing.slopes()
        squares = slopes.square()
        self.gathered += squares.div_(squares.sum()).nan_to_num_(0.0)  # an infinite or zero gradient adds nothing
        return slopes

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
        """Take saved values."""
        self.gathered.copy_(upgrade_importance(gathered, self.gathered.shape))

    def remaining(self, values: Tensor, plan: Plan) -> Tensor:
        """Return those of the values [..., units] whose units a plan keeps. Call it before :meth:`follow`."""
        parts = zip(self._widths, values.split(list(self._widths.values()), -1), strict=True)
        return torch.cat([part[..., list(plan.keep[name])] if name in plan.keep else part for name, part in parts], -1)

    def follow(self, plan: Plan) -> None:
        """Keep the values of the units that a cut has left."""
        self.gathered = self.remaining(self.gathered, plan)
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
        self._is_from_scratch = False
        self._scales: UnitScales | None = None
        self._slopes: Tensor | None = None
        """The gradients for the scales, within a step."""

    def adapt(self, *, pretrained: bool) -> None:
        """Before the first step, choose the rules for a pretrained model or for one that is trained from scratch."""
        self.merges = pretrained
        self._set_ranking(from_scratch=not pretrained)
        self._scales = None
        if not pretrained and tracking_batch_norms(self.structure.model):
            self._scales = self._new_scales()
        self.schedule = replace(self.schedule, max_cuts=MAX_CUTS if pretrained else CUTS_FROM_SCRATCH)

    def _set_ranking(self, *, from_scratch: bool) -> None:
        self._is_from_scratch = from_scratch
        self.limit.shapes.removal_loss = REMOVAL_LOSS_FROM_SCRATCH if from_scratch else REMOVAL_LOSS

    def _new_scales(self, state: Tensor | None = None) -> UnitScales:
        return UnitScales(widths_of(self.structure), self.limit.measure.counted, self._taylor.gathered.device, state)

    def before_step(self) -> None:
        """Add this step's importance, before penalties change the gradients."""
        if self.is_approaching:
            self._slopes = self._taylor.gather(self.steps, self.schedule)

    def after_step(self, optimizer: Optimizer) -> None:
        """Count the step, and update the scales."""
        super().after_step(optimizer)
        slopes, self._slopes = self._slopes, None
        if self._scales is not None and slopes is not None:
            factors = self._scales.update(slopes, self.schedule.until_step / gathering_interval(self.schedule))
            self._taylor.outgoing.scale(factors, scaled_parameters(optimizer))

    def statistics(self) -> Tensor:
        """Return the importance that this rank has gathered, for all units."""
        return self._taylor.gathered

    def importance(self, statistics: Tensor) -> dict[str, Tensor]:
        """Split the importance by set. From scratch, that of the largest one is limited, if it is normalized.

        Every layer of a transformer reads its width, which so has four fifths of the importance or more. But that
        is the damage right after a cut, and training soon repairs it. Taken as it is, the width stays whole while
        heads and MLPs all but vanish.
        """
        by_set = self._taylor.by_set(statistics)
        totals = {name: float(values.sum()) for name, values in by_set.items()}
        largest = max(totals, key=totals.__getitem__)
        allowed = MAX_WIDTH_RATIO * sum(total for name, total in totals.items() if name != largest)
        if self._is_from_scratch and self.structure.sets[largest].is_normalized and 0 < allowed < totals[largest]:
            by_set[largest] = by_set[largest] * (allowed / totals[largest])
        return by_set

    def accept(self, proposal: dict[str, Any]) -> Decision:
        """Advance the schedule, and discount what was gathered; a new size starts afresh."""
        is_reached = proposal["reached"] != self.progress.reached
        self._taylor.gathered *= 0.0 if is_reached else MEMORY
        if is_reached and self._scales is not None:
            self._scales = self._new_scales()
        return super().accept(proposal)

    def after_move(self) -> None:
        """Gather on the model's new device."""
        gathered, self._taylor = self._taylor.gathered, TaylorImportance(self.structure)
        self._taylor.load(gathered)
        if self._scales is not None:
            self._scales = self._new_scales(self._scales.state)

    def _after_cut(self, cut: Cut) -> None:
        if self._scales is not None:
            self._scales = self._new_scales(self._taylor.remaining(self._scales.state, cut.plan))
        self._taylor.follow(cut.plan)

    def state_dict(self) -> dict[str, Any]:
        """Return the state, with this rank's importance and scales."""
        state = super().state_dict()
        state["local"]["importance"] = self._taylor.gathered.clone()
        if self._scales is not None:
            state["local"]["scales"] = self._scales.state.clone()
        rules = {
            "merges": self.merges,
            "from_scratch": self._is_from_scratch,
            "learns_scales": self._scales is not None,
        }
        return state | rules

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`; the model must already have the shape that it had then."""
        state = upgrade_budget_state(state)
        super().load_state_dict(state)
        self._taylor.load(state["local"]["importance"])
        self.merges = bool(state["merges"])  # a resumed training may be built with random weights
        self._set_ranking(from_scratch=bool(state["from_scratch"]))
        self._scales = self._new_scales(state["local"].get("scales")) if state["learns_scales"] else None
