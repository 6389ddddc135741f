"""`StepPruner`: the base class of pruners that reach a size by cuts between training steps."""

from abc import abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, dataclass, replace
from math import inf
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from structlearn.budget.cut_schedule import CutSchedule
from structlearn.budget.size_limit import SizeLimit
from structlearn.interfaces.process_group import Collectives
from structlearn.pruning import Phase
from structlearn.pruning.cut_decision import Decision
from structlearn.pruning.pruner import BasePruner
from structlearn.structure import Plan, Structure
from structlearn.structure.norm_correction import normalization_shifts
from structlearn.structure.unit_merging import merging_shifts
from structlearn.torch_utils.shards import full_tensor, has_shards, shard_like


@dataclass
class Progress:
    """How far pruning has come, as plain data. It is the same on all ranks."""

    reached: int = 0
    """The number of sizes that have been reached."""
    last_cut: int = 0
    """The step after which the last cut was made."""
    best_score: float = -inf
    """The best validation score at the last size that was reached."""
    best: bool = False


class StepPruner(BasePruner):
    """Prunes a model to one or more sizes, on a schedule of steps. A subclass says how important each unit is.

    Whoever runs the loop does this on all ranks when a step is at or past :attr:`next_cut`::

        decision = pruner.decide(step, collectives, run_model)
        decision.shift(pruner.structure)
        pruner.cut(decision.plan, optimizer)

    Args:
        limit: The sizes, for the model's structure.
        schedule: When to cut.

    Attributes:
        steps: The number of optimizer steps that this rank has taken.
        merges: Whether removed units are merged into the remaining ones (:mod:`structlearn.structure.unit_merging`).
    """

    merges = False

    def __init__(self, limit: SizeLimit, schedule: CutSchedule) -> None:
        super().__init__(limit.structure)
        self.limit, self.schedule = limit, schedule
        self.progress, self.steps = Progress(), 0

    @property
    def next_cut(self) -> int | None:
        """The step after which the next cut is due; None once the last size is reached."""
        reached, last_cut = self.progress.reached, self.progress.last_cut
        if reached == self.schedule.stages:
            return None
        return next(iter(self.schedule.cuts_after(reached, last_cut)), last_cut + 1)

    @property
    def phase(self) -> Phase:
        """The phase: "fine_tuning" from a size's last cut until the next size's first one, otherwise "pruning"."""
        reached = self.progress.reached
        begun = reached < self.schedule.stages and self.progress.last_cut > reached * self.schedule.stage_steps
        return "pruning" if begun or not reached else "fine_tuning"

    @property
    def is_approaching(self) -> bool:
        """Whether the coming step leads up to a cut, so that it must gather statistics or apply a penalty."""
        reached = self.progress.reached
        return reached < self.schedule.stages and self.steps >= reached * self.schedule.stage_steps

    @property
    def best(self) -> bool:
        """Whether the last epoch was the best of those that have the size reached last."""
        return self.progress.best

    @property
    def strength(self) -> float | None:
        """The strength of the penalty in the coming step; None if the pruner has none."""
        return None

    def remaining_share(self) -> float:
        """Return the fraction of the current size's steps that is left; 0 once training goes beyond the schedule."""
        stage, step = divmod(self.steps, self.schedule.stage_steps)
        return 1 - step / self.schedule.stage_steps if stage < self.schedule.stages else 0.0

    def size_warning(self) -> str:
        """Return what the user should know about how the last size was reached; mostly nothing."""
        return ""

    def after_step(self, optimizer: Optimizer) -> None:
        """Count the step."""
        self.steps += 1

    def after_epoch(self, accuracy: float) -> None:
        """Report an epoch's validation score; higher is better."""
        progress = self.progress
        progress.best = self.phase == "fine_tuning" and accuracy > progress.best_score
        if progress.best:
            progress.best_score = accuracy

    @abstractmethod
    def statistics(self) -> Tensor:
        """Return what this rank has gathered for the next cut. It is summed over the ranks."""

    @abstractmethod
    def importance(self, statistics: Tensor) -> dict[str, Tensor]:
        """Return a non-negative number for each unit of each set, comparable across sets."""

    def decide(
        self,
        step: int,
        collectives: Collectives,
        run_model: Callable[[], object],
        weights: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> Decision:
        """Sum the ranks' statistics, and return the cut that rank 0 proposes, which the caller applies. Collective.

        Args:
            step: The step after which the cut is due.
            collectives: Connects the ranks.
            run_model: Calls the model on typical inputs, if :attr:`needs_inputs`.
            weights: Returns a context in which the model has the weights that represent all ranks.
        """
        local = self.statistics()
        statistics = collectives.all_reduce(local.to("cpu", torch.float64, copy=True)).to(local)
        proposal, shifts = None, dict[str, "Tensor"]()
        all_take_part = has_shards(self.structure.model)  # no rank can read its weights or call it alone
        with weights():
            if collectives.is_first:
                proposal = self.propose(step, statistics)
            elif all_take_part:
                self.importance(statistics)
            if all_take_part:
                proposal = collectives.broadcast_value(proposal)
            if proposal is not None:
                shifts = self.shifts(self.structure, Plan.from_dict(proposal["decision"]["plan"]), run_model)
        proposal, names = collectives.broadcast_value([proposal, list(shifts)])
        tensors = self.structure.tensors()
        shifts = {name: shifts.get(name, tensors[name].detach()) for name in names}
        for name in names:  # shifts of weights are too large for JSON
            shift = full_tensor(shard_like(shifts[name], tensors[name]))  # sharded on all ranks, so all gather
            shifts[name] = shard_like(collectives.broadcast(shift), tensors[name])
        decision = self.accept(proposal or {})
        return replace(decision, shifts={**decision.shifts, **shifts})

    @property
    def needs_inputs(self) -> bool:
        """Whether a cut runs the model, to merge units or to correct normalizations."""
        return self.merges or any(each.is_normalized for each in self.structure.sets.values())

    def shifts(self, structure: Structure, plan: Plan, run_model: Callable[[], object]) -> dict[str, Tensor]:
        """Return what to add to the weights of the model or of a copy before a cut, so that it changes least."""
        merged = merging_shifts(structure, plan, run_model) if self.merges else {}
        return merged | normalization_shifts(structure, plan, run_model)

    def propose(self, step: int, statistics: Tensor) -> dict[str, Any]:
        """Decide on the cut that is due after a step, without changing anything. Return it as plain data."""
        reached = self.progress.reached
        cuts_left = 1 + len(self.schedule.cuts_after(reached, step))
        start, limit = [self.limit.measure.full, *self.limit.limits][reached : reached + 2]
        via = limit * (start / limit) ** ((cuts_left - 1) / len(self.schedule.cuts))  # it falls geometrically
        plan = self.limit.plan(self.importance(statistics), limit, via if cuts_left > 1 else None)
        return {"decision": Decision(plan).as_dict(), "step": step, "reached": reached + (cuts_left == 1)}

    def accept(self, proposal: dict[str, Any]) -> Decision:
        """Advance the schedule by rank 0's proposal, and return its cut, which the caller applies."""
        self.progress = Progress(proposal["reached"], proposal["step"])
        return Decision.from_dict(proposal["decision"])

    def skip_to(self, reached: int, last_cut: int, strength: float) -> None:
        """Advance the schedule past a proposal that this rank has missed."""
        self.progress = Progress(reached, last_cut)

    def final_plan(self) -> Plan:
        """Return the one cut that takes the model to the size that it is approaching, by this rank's statistics."""
        return self.limit.plan(self.importance(self.statistics()), self.limit.limits[self.progress.reached])

    def state_dict(self) -> dict[str, Any]:
        """Return the state without the structure. The entry "local" differs between ranks, the others do not."""
        return {"schedule": asdict(self.schedule), "progress": asdict(self.progress), "local": {"steps": self.steps}}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`. The saved schedule holds: a longer training fine-tunes more."""
        self.schedule, self.progress = CutSchedule(**state["schedule"]), Progress(**state["progress"])
        self.steps = int(state["local"]["steps"])
