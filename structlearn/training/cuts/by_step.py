"""Cuts between steps, which prune a model to one or more sizes."""

import logging
import math
from collections.abc import Mapping
from dataclasses import replace
from fractions import Fraction
from functools import partial
from typing import Any, Final

from structlearn.budget import StepPruner
from structlearn.budget.cost_model import widths_of
from structlearn.budget.cut_schedule import PRUNING_SHARE
from structlearn.budget.size_report import width_lines
from structlearn.interfaces.replicas import Replicas
from structlearn.methods.size_target import SizeTarget
from structlearn.pruning.criterion import CustomPruningError
from structlearn.pruning.cut_decision import Decision
from structlearn.structure import Plan
from structlearn.structure.channel_tracing import OUTPUT_REASON
from structlearn.structure.unreached.protection import search_note
from structlearn.training.cuts.base import CutPosition, Cuts
from structlearn.training.notices import NOTICE
from structlearn.training.training_inputs import TrainingInputs

MIN_COMPILED_STEPS: Final = 500
"""The shortest stretch between two cuts that is compiled: half a minute of compiling pays if it saves 60 ms a step.

Rejected: timing both. Ranks would disagree, and a resumed run would round differently.
"""


class AwaitedCuts(Cuts):
    """Stands in for :class:`StepCuts` until the first batch is there, without which there is no pruner."""

    def __init__(self, target: SizeTarget, steps: int | None) -> None:
        self._first_cut = target.cut_schedule(steps).cuts[0]

    @property
    def next_pause(self) -> int:
        """The step of the first cut."""
        return self._first_cut

    @property
    def is_above_size(self) -> bool:
        """True, as far as is known."""
        return True

    @property
    def needs_inputs(self) -> bool:
        """True: the example is one of them."""
        return True

    def describe_shortfall(self) -> str:
        """Say that nothing has been cut."""
        return "pruning has not begun"


class StepCuts(Cuts):
    """Follows the schedule of a :class:`~structlearn.budget.StepPruner`. Each of several sizes is a level.

    Args:
        pruner: The pruner, for the uncut model.
        target: Its options.

    Attributes:
        levels: The number of levels that have begun. With one size, the level needs no beginning.
    """

    def __init__(self, pruner: StepPruner, target: SizeTarget) -> None:
        self.pruner, self.target = pruner, target
        self._uncut_widths = pruner.structure.widths
        self._uncut_cost = pruner.limit.measure.counted(widths_of(pruner.structure))
        self._steps_per_epoch: int | None = None
        self.final_fraction = pruner.limit.limits[-1] / pruner.limit.measure.full
        self.levels = 0
        if pruner.schedule.stages == 1:
            self.levels = 1
            if self.final_fraction >= 1:  # so the model trains as it would without pruning
                pruner.progress.reached = 1
        self.phase = pruner.phase

    def follow_run(self, epochs: int, steps_per_epoch: int | None) -> None:
        """Note the steps of an epoch. With other ranks or batches, the cuts keep their places in the epochs."""
        self._steps_per_epoch = steps_per_epoch

    def set_steps(self, steps: int) -> None:
        """Fit the schedule to a training of this length. Pruning keeps its share, unless `until_step` was given."""
        if self.pruner.steps:
            raise RuntimeError(f"give the number of steps before the first step; {self.pruner.steps} were taken")
        old, new = self.pruner.schedule, self.target.cut_schedule(steps)
        until_step = self.target.until_step or max(1, round(new.stage_steps * old.until_step / old.stage_steps))
        self.pruner.schedule = replace(old, stage_steps=new.stage_steps, until_step=until_step)

    def start_messages(self) -> list[tuple[int, str]]:
        """Say what can be cut. It is a warning if that is needless, or if a hidden layer cannot be."""
        limit = self.pruner.limit
        if limit.no_cut_warning():
            return [(logging.WARNING, limit.no_cut_warning())]
        is_hindered = any(reason != OUTPUT_REASON for reason in limit.structure.fixed.values())
        text = limit.describe_reach() + search_note(limit.structure.invented_calls, limit.structure.protected)
        return [(logging.WARNING if is_hindered and limit.unpruned_parts else NOTICE, text)]

    @property
    def next_pause(self) -> int | None:
        """The step of the next cut; None once the level's size is reached."""
        return self.pruner.next_cut if self.is_above_size else None

    @property
    def is_above_size(self) -> bool:
        """Whether the model has not reached the size of the current level."""
        return self.pruner.progress.reached < self.levels

    @property
    def is_cut_soon(self) -> bool:
        """Whether the stretch from the last cut to the next one is short."""
        next_cut = self.next_pause
        return next_cut is not None and next_cut - self.pruner.progress.last_cut < MIN_COMPILED_STEPS

    @property
    def needs_inputs(self) -> bool:
        """Whether a later cut merges units or corrects normalizations."""
        return self.pruner.needs_inputs and self.pruner.next_cut is not None

    def after_step(self, step: int, replicas: Replicas, inputs: TrainingInputs) -> Decision:
        """Sum the ranks' statistics, and return the cut that rank 0 proposes."""
        run_model = partial(inputs.replay, self.pruner.structure.model)
        try:
            decision = self.pruner.decide(step, replicas.to("hear what is cut"), run_model, replicas.consensus)
        except CustomPruningError as error:
            raise replicas.error(f"pruning: {error}") from error
        self.pruner.steps = step  # an asynchronous rank has its own count, and a loss scaler skips steps
        return decision

    def step_messages(self) -> list[tuple[int, str]]:
        """State a penalty's new strength, and the size once it is reached."""
        pruner, messages = self.pruner, []
        if pruner.strength:
            messages.append((logging.DEBUG, f"after step {pruner.steps} the strength is {pruner.strength:.3g}"))
        if not self.is_above_size:
            within = f"after step {pruner.steps} the model is within its budget: {self._describe_size()}"
            messages.append((NOTICE, "\n  ".join([within, *width_lines(pruner.structure, self._uncut_widths)])))
            if pruner.size_warning():
                messages.append((logging.WARNING, pruner.size_warning()))
        return messages

    def _describe_size(self) -> str:
        sizes = self.pruner.limit
        if self.target.measure == "latency":  # the last cut has just measured it
            return f"at most {sizes.describe(sizes.limits[self.levels - 1])}"
        return sizes.describe(sizes.measure.size_after(Plan()))

    def describe_shortfall(self) -> str:
        """Name the budget and its step, and estimate the present size unless that would take a timing."""
        pruner, limit, schedule = self.pruner, self.pruner.limit, self.pruner.schedule
        if pruner.next_cut is None:
            return ""
        last_cut = (schedule.stages - 1) * schedule.stage_steps + schedule.until_step
        text = (
            f"the model has taken {pruner.steps} steps, and would reach its budget "
            f"({limit.describe(limit.limits[-1])}) at step {last_cut}"
        )
        if self.target.measure != "latency" and self._uncut_cost:
            fraction = limit.measure.counted(widths_of(pruner.structure)) / self._uncut_cost
            text += f"; it still has about {fraction:.2g} of its uncut size"
        return text

    def observe_score(self, epoch: int, score: float) -> None:
        """Update the phase. The epoch that reaches it counts as fine-tuning."""
        self.phase = "pruning" if self.is_above_size else "fine_tuning"
        self.pruner.after_epoch(score)

    @property
    def next_level(self) -> int | None:
        """The index of the next size."""
        return self.levels if self.levels < self.pruner.schedule.stages else None

    def begin_level(self, step: int, replicas: Replicas, inputs: TrainingInputs) -> None:
        """Head for the next size, from the present weights."""
        self.levels += 1
        self.pruner.steps = step

    def state_dict(self) -> dict[str, Any]:
        """Return the state. Only the pruner's entry "local" differs between ranks."""
        return {"pruner": self.pruner.state_dict(), "steps_per_epoch": self._steps_per_epoch, "levels": self.levels}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the given entries. Without "local", this rank keeps what it has gathered."""
        if "pruner" in state:
            self.pruner.load_state_dict({"local": self.pruner.state_dict()["local"], **state["pruner"]})
        if "levels" in state:
            self._steps_per_epoch, self.levels = state["steps_per_epoch"], state["levels"]

    @property
    def position(self) -> CutPosition:
        """The number of sizes reached, the step of the last cut, and the strength that was chosen there."""
        progress = self.pruner.progress
        return CutPosition(progress.reached, progress.last_cut, self.pruner.strength or 0.0)

    def catch_up(self, position: CutPosition) -> None:
        """Advance the schedule past a cut that only other ranks have heard of."""
        if position != self.position:
            self.pruner.skip_to(*position)

    def fit_length(self, steps_per_epoch: int, level_steps: int, step: int) -> None:
        """Move the cuts if an epoch has other steps now, or if the run has become too short for them."""
        pruner = self.pruner
        stage_steps, until_step = pruner.schedule.stage_steps, pruner.schedule.until_step
        reached, last_cut = pruner.progress.reached, pruner.progress.last_cut
        if self._steps_per_epoch is not None:
            ratio = Fraction(steps_per_epoch, self._steps_per_epoch)  # exact: a stage must end with its level
            stage_steps = max(1, int(ratio * stage_steps))
            until_step = max(1, int(ratio * until_step))
            last_cut = math.ceil(ratio * last_cut)
            self._steps_per_epoch = steps_per_epoch
        if level_steps < stage_steps:
            stage_steps = level_steps
            done = min(stage_steps, max(0, step - reached * stage_steps))
            until_step = min(until_step, max(1, done + round(PRUNING_SHARE * (stage_steps - done))))
        schedule = replace(pruner.schedule, stage_steps=stage_steps, until_step=until_step)
        if schedule == pruner.schedule:
            return
        if reached:
            start = reached * stage_steps  # the pruner tells its phase by which side of this the last cut is
            last_cut = max(last_cut, start + 1) if pruner.phase == "pruning" else min(last_cut, start)
        pruner.schedule, pruner.progress.last_cut, pruner.steps = schedule, last_cut, step
