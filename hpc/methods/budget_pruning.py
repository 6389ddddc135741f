"""Pruning to a size across ranks: at pauses between steps, rank 0 decides on a cut, and every rank applies it."""

import math
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from dataclasses import replace
from fractions import Fraction
from functools import partial
from typing import Any, Final

from torch.optim import Optimizer

from structlearn.budget import StepPruner, TargetPruner
from structlearn.budget.cut_schedule import PRUNING_SHARE
from structlearn.budget.step_pruner import Progress
from structlearn.hpc.comm.processes_adapter import RankProcesses
from structlearn.hpc.config.run_length import RunLength
from structlearn.hpc.exchange import Exchange
from structlearn.hpc.files.record import Record
from structlearn.hpc.methods.structured_pruning import UnitCuts
from structlearn.hpc.task.score import UNKNOWN_SCORE, Score
from structlearn.pruning.cut_decision import Decision
from structlearn.structure import Plan
from structlearn.torch_utils.example_inputs import Example
from structlearn.training import Training
from structlearn.training.model_export import ModelExporter
from structlearn.training.uncut_teacher import find_self_distillation

MAX_SHOWN_WIDTHS: Final = 12


class BudgetPruning(UnitCuts[StepPruner]):
    """Makes the cuts of a :class:`~structlearn.budget.StepPruner`. Its schedule counts the run's steps.

    Each of several sizes is a level of the run, with all its epochs. A level starts before its first epoch.

    Args:
        pruner: the pruning method, for this rank's model.
        training: the run's model and methods, which are updated after each cut.
        steps_per_epoch: that of the run's length; None if the length is given in steps. With other ranks or batches an
            epoch has other steps, and the cuts keep their places in the epochs.
        epochs: epochs for each size, if there are several.
        batches: returns the training inputs on which normalizations are corrected, and removed units are merged.
    """

    def __init__(
        self,
        pruner: StepPruner,
        training: Training,
        steps_per_epoch: int | None,
        epochs: int,
        batches: Callable[[], Iterable[Example]],
    ) -> None:
        super().__init__(pruner, training, batches)
        self._steps_per_epoch, self._epochs = steps_per_epoch, epochs
        self._levels = int(pruner.schedule.stages == 1)
        """The number of levels that have begun. A run with one size has no start of a level."""
        self.final_fraction = pruner.limit.limits[-1] / pruner.limit.measure.full
        # As in the budget, Alrao's other heads, switches and the like do not count.
        exporter = ModelExporter(training.model, training.regularizers, nullcontext)
        self.counted_copy = partial(exporter.pruned_copy, pruner.structure, Plan())
        self._distillation = find_self_distillation(training.regularizers)

    @property
    def _has_size(self) -> bool:
        """Whether the model has reached the size of the current level."""
        return self._pruner.progress.reached >= self._levels

    @property
    def _strength(self) -> float | None:
        return self._pruner.strength

    @property
    def next_cut(self) -> int | None:  # type: ignore[override]
        """The step after which the next cut is due; None once the level's size is reached."""
        return None if self._has_size else self._pruner.next_cut

    @property
    def cuts_often(self) -> bool:  # type: ignore[override]
        """Whether the model is on its way to a size."""
        return not self._has_size

    def prepare_to_train(self, epoch: int, step: int, exchange: Exchange, optimizer: Optimizer) -> bool:
        """Begin the level of the next size if it is due."""
        if self._levels == self._pruner.schedule.stages or epoch < self._levels * self._epochs:
            return False
        self._levels += 1
        self._pruner.steps = step
        return True

    def record_level(self, record: Record) -> None:
        """Add a row to /sizes."""
        record["sizes"].append(size=self._pruner.limit.sizes[self._levels - 1].value, answer_epoch=0)

    # --- cuts ------------------------------------------------------------------------------------------

    def cut_after_step(self, step: int, exchange: Exchange, optimizer: Optimizer) -> list[str]:
        """Sum the ranks' statistics, apply the cut that rank 0 proposes, and compare the structures of all ranks.

        Raises:
            RunError: on every rank, where ranks hold different structures after it.
        """
        pruner, comm, reached = self._pruner, exchange.comm, self._pruner.progress.reached
        decision = pruner.decide(step, RankProcesses(comm, "hear what is cut"), self._run_model, exchange.consensus)
        pruner.steps = step  # an asynchronous rank has its own count, and a loss scaler skips steps
        if decision:
            self.apply_decision(decision, exchange, optimizer)
        self._check_structures_equal(f"step {step}", exchange)
        self.last_decision = Decision()  # all ranks have applied it, and its shifts may be as large as the model
        if pruner.progress.reached == reached or comm.rank > 0:
            return []
        limit = pruner.limit.limits[reached]
        within = f"after step {step} the model is within its budget: {self._describe_size(limit)}"
        return [within, *filter(None, [pruner.size_warning()])]

    def _describe_size(self, limit: float) -> str:
        """Return the model's size and widths. A latency is not measured again: the last cut has just done that."""
        sizes, widths = self._pruner.limit, list(self._pruner.structure.widths.values())
        timed = sizes.sizes[0].measure == "latency"
        size = f"at most {sizes.describe(limit)}" if timed else sizes.describe(sizes.measure.size_after(Plan()))
        if len(widths) <= MAX_SHOWN_WIDTHS:
            return f"{size}; widths {', '.join(map(str, widths))}"
        return f"{size}; {self._remaining_units:,} of {self._units:,} units"

    def cut(self, epoch: int, exchange: Exchange, optimizer: Optimizer) -> bool:
        """Note the phase of the epoch. One in which a size is reached counts as fine-tuning: its model can be used."""
        self.phase = "fine_tuning" if self._has_size else "pruning"
        return False

    def after_epoch(self, valid: Score, best: Score) -> bool:
        """Return whether the model is the best one that has the size reached last."""
        is_first = self._pruner.progress.best_score == -math.inf
        self._pruner.after_epoch(valid.merit)
        return self.phase == "fine_tuning" and valid.beats(UNKNOWN_SCORE if is_first else best)

    # --- messages --------------------------------------------------------------------------------------

    def start_messages(self, epochs: int) -> list[str]:
        """Say so if the uncut model is the teacher, and what there is to say about the size."""
        found = self._distillation
        if self._levels > 1 or found is None or (found.teacher is None and not found.waits_for_cut):
            return self._size_messages()
        return ["the uncut model is the teacher; pruning.distill: false saves its forward pass", *self._size_messages()]

    def _size_messages(self) -> list[str]:
        """Name the level's size if there are several, or say that the uncut model is within the budget already."""
        sizes = self._pruner.limit
        if len(sizes.limits) > 1:
            return [f"size {self._levels} of {len(sizes.limits)}: {sizes.describe(sizes.limits[self._levels - 1])}"]
        return [f"pruning: {warning}"] if (warning := sizes.no_cut_warning()) else []

    def epoch_summary(self) -> str:
        """Return what is left of the model if that has changed, and the strength of a penalty that is steered."""
        strength = f"strength {self._strength:.2g}" if self._strength else ""
        return "  ".join(filter(None, [super().epoch_summary(), strength]))

    def epoch_messages(self, ended_by: str) -> list[str]:
        """Warn if the run ends before it has reached its size. More steps would not help one that has diverged."""
        return [] if ended_by in {"", "diverged"} else self._above_budget("train longer")

    def pause_messages(self) -> list[str]:
        """Warn if halving compares the model before it has reached its size."""
        return self._above_budget("to compare pruned models, raise sweep.halving.from_epochs")

    def _above_budget(self, advice: str) -> list[str]:
        if self._pruner.next_cut is None:
            return []
        sizes, schedule = self._pruner.limit, self._pruner.schedule
        key = "pruning.target.until_step" if isinstance(self._pruner, TargetPruner) else "pruning.until_step"
        last_cut = (schedule.stages - 1) * schedule.stage_steps + schedule.until_step
        return [
            (
                f"the model is above its budget of {sizes.describe(sizes.limits[-1])}: the run has stopped before "
                f"its last cut, after step {last_cut}; {advice}, or lower {key}"
            )
        ]

    # --- state -----------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return all cuts as one plan, and the state that the method has on all ranks."""
        state = super().state_dict()
        del state["pruner"]["local"]
        return state | {"steps_per_epoch": self._steps_per_epoch, "levels": self._levels}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore all but the plan and this rank's statistics."""
        self._pruner.load_state_dict(state["pruner"] | {"local": self.rank_state()})
        self._steps_per_epoch, self._levels = state["steps_per_epoch"], state["levels"]

    def rank_state(self) -> dict[str, Any]:
        """Return what this rank has gathered for the next cut."""
        local: dict[str, Any] = self._pruner.state_dict()["local"]
        return local

    def load_rank_state(self, state: dict[str, Any]) -> None:
        """Restore what :meth:`rank_state` returned."""
        self._pruner.load_state_dict(self._pruner.state_dict() | {"local": state})

    @property
    def cuts_made(self) -> tuple[int, int, float]:
        """The number of sizes reached, the step of the last cut, and the strength that was chosen there."""
        return self._pruner.progress.reached, self._pruner.progress.last_cut, self._strength or 0.0

    def catch_up(self, cuts_made: tuple[int, int, float]) -> None:
        """Advance the schedule past a cut that only other ranks have heard of."""
        if cuts_made != self.cuts_made:
            self._pruner.progress = Progress(*cuts_made[:2])
            if isinstance(self._pruner, TargetPruner):
                self._pruner.method.strength = cuts_made[2]

    def follow_length(self, length: RunLength, step: int) -> None:
        """Move the cuts if an epoch has other steps now, or if the run has become too short for them."""
        pruner = self._pruner
        schedule, reached, last_cut, phase = pruner.schedule, *self.cuts_made[:2], pruner.phase
        if self._steps_per_epoch and self._steps_per_epoch != length.steps_per_epoch:
            ratio = Fraction(length.steps_per_epoch, self._steps_per_epoch)  # exact: a stage must end with its level
            stage_steps, until_step = (
                max(1, int(ratio * each)) for each in (schedule.stage_steps, schedule.until_step)
            )
            schedule = replace(schedule, stage_steps=stage_steps, until_step=until_step)
            last_cut, self._steps_per_epoch = math.ceil(ratio * last_cut), length.steps_per_epoch
        if (stage_steps := length.steps) < schedule.stage_steps:
            done = min(stage_steps, max(0, step - reached * stage_steps))
            until_step = min(schedule.until_step, max(1, done + round(PRUNING_SHARE * (stage_steps - done))))
            schedule = replace(schedule, stage_steps=stage_steps, until_step=until_step)
        if schedule != pruner.schedule:
            start = reached * schedule.stage_steps  # the pruner tells its phase by which side of this the last cut is
            if reached:
                last_cut = max(last_cut, start + 1) if phase == "pruning" else min(last_cut, start)
            pruner.schedule, pruner.progress.last_cut, pruner.steps = schedule, last_cut, step
