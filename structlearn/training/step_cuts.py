"""Cuts between the steps of a user's training loop."""

from __future__ import annotations

import logging
import warnings
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import islice
from math import inf
from typing import TYPE_CHECKING, Final

from structlearn.arguments.sizes import find_size
from structlearn.interfaces.process_group import Collectives, is_first_rank
from structlearn.pruning.cut_decision import Decision
from structlearn.structure.surgery import collect_optimizer_state
from structlearn.torch_utils.batch_norm_statistics import recompute_batch_norm_statistics, tracking_batch_norms
from structlearn.torch_utils.train_eval_modes import eval_modules
from structlearn.training.averaged_evaluation import AveragedEvaluation
from structlearn.training.uncut_teacher import copy_teacher_if_due

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from contextlib import AbstractContextManager

    from torch import nn
    from torch.optim import Optimizer

    from structlearn.budget import StepPruner
    from structlearn.interfaces.step_hook import StepHook
    from structlearn.methods.method import Setting
    from structlearn.methods.size_target import SizeTarget
    from structlearn.regularizers import Regularizers
    from structlearn.sparse.weight_scores import Batches
    from structlearn.torch_utils.example_inputs import Example
    from structlearn.training.recent_inputs import InputRecorder

STATISTICS_BATCHES: Final = 32
"""The batches on which BatchNorm statistics are recomputed after a cut that no training follows."""
_LOG: Final = logging.getLogger("structlearn")


class StepCuts:
    """Makes the cuts of a pruner after optimizer steps. In a torch.distributed group, rank 0 decides for all.

    Args:
        pruner: The pruner.
        target: Its options.
        setting: The training's setting.
        regularizers: The training's regularizers.
        hooks: The training's step hooks.
        inputs: The latest training inputs.
    """

    def __init__(
        self,
        pruner: StepPruner,
        target: SizeTarget,
        setting: Setting,
        regularizers: Regularizers,
        hooks: Sequence[StepHook],
        inputs: InputRecorder,
    ) -> None:
        self._pruner, self._target, self._regularizers, self._hooks = pruner, target, regularizers, hooks
        self._model, self._batches = pruner.structure.model, setting.batches
        self._is_length_assumed = setting.steps is None and (target.until_step is None or pruner.schedule.stages > 1)
        self._inputs = inputs

    def set_steps(self, steps: int) -> None:
        """Fit the schedule to a training of this length. Pruning keeps its share, unless `until_step` was given."""
        if self._pruner.steps:
            raise RuntimeError(f"give the number of steps before the first step; {self._pruner.steps} were taken")
        old, new = self._pruner.schedule, self._target.cut_schedule(steps)
        until_step = self._target.until_step or max(1, round(new.stage_steps * old.until_step / old.stage_steps))
        self._pruner.schedule = replace(old, stage_steps=new.stage_steps, until_step=until_step)
        self._is_length_assumed = False

    def check_first_step(self, optimizer: Optimizer) -> None:
        """After the first step, say what the schedule assumes, and raise ValueError if the optimizer cannot be cut."""
        if self._pruner.steps != 1:
            return
        collect_optimizer_state(optimizer, dict(self._model.named_parameters()))  # there is no state before a step
        if not is_first_rank():
            return
        if warning := self._pruner.limit.no_cut_warning():
            _LOG.warning("%s", warning)
        elif self._is_length_assumed:
            schedule = self._pruner.schedule
            _LOG.warning(
                "the length of the training is not known, so %d steps are assumed, and the model reaches its %s at "
                "step %d; give prepare(..., steps=N)",
                schedule.stages * schedule.stage_steps,
                "budget" if schedule.stages == 1 else "first size",
                schedule.until_step,
            )

    @property
    def is_due(self) -> bool:
        """Whether a cut follows the step that was just taken."""
        return self._pruner.steps >= (self._pruner.next_cut or inf)

    def cut(
        self,
        apply: Callable[[Decision], object],
        collectives: Collectives | None = None,
        weights: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        """Make the cut that is due. All ranks call this.

        Args:
            apply: Prunes the model, the optimizer and all methods.
            collectives: Connects the ranks; by default through torch.distributed.
            weights: Returns a context in which the model has the weights that represent all ranks.
        """
        pruner, reached = self._pruner, self._pruner.progress.reached
        copy_teacher_if_due(self._regularizers, pruner, self._hooks)
        collectives = collectives or Collectives(next(self._model.parameters()).device)
        if decision := pruner.decide(pruner.steps, collectives, partial(self._inputs.run, self._model), weights):
            apply(decision)
        if pruner.strength and is_first_rank():
            _LOG.debug("after step %d the strength is %.3g", pruner.steps, pruner.strength)
        if pruner.progress.reached > reached and is_first_rank():
            size = pruner.limit.describe(pruner.limit.limits[reached])
            _LOG.info("after step %d the model is within its budget of %s", pruner.steps, size)
            if warning := pruner.size_warning():
                _LOG.warning("%s", warning)

    def cut_copy_to_budget(self, model: nn.Module, size: float | str | None) -> None:
        """Prune a copy of the model that is still above its budget to that size, in one cut and with a warning.

        Args:
            model: The copy.
            size: The size whose turn it is. With None, the size before it counts until the first cut towards it.
        """
        pruner = self._pruner
        if size is None:
            is_above = pruner.phase == "pruning"
        else:
            is_above = find_size(pruner.limit.sizes, size) >= pruner.progress.reached
        if not is_above or not (plan := pruner.final_plan()):
            return
        structure = pruner.structure.of(model)
        if pruner.needs_inputs:
            Decision(plan, pruner.shifts(structure, plan, partial(self._inputs.run, model))).shift(structure)
        structure.apply(plan)
        last = pruner.progress.reached * pruner.schedule.stage_steps + pruner.schedule.until_step
        message = (
            f"the model reaches its budget at step {last}, and has taken {pruner.steps}, so the exported copy is cut "
            f"at once and is not fine-tuned; train longer, or give the number of steps: prepare(..., steps=N)"
        )
        if not self._recompute_statistics(model):
            message += ". Its BatchNorm statistics are from before the cut; prepare(..., batches=loader) renews them"
        warnings.warn(message, stacklevel=4)

    def _recompute_statistics(self, model: nn.Module) -> bool:
        """Fit the BatchNorm statistics of a pruned copy to its remaining inputs. Return False if data is lacking."""
        frozen = eval_modules(self._model)
        if tracking_batch_norms(model).keys() <= set(frozen):
            return True
        evaluation = next((each for each in self._hooks if isinstance(each, AveragedEvaluation)), None)
        if evaluation is not None and self._pruner.steps:
            evaluation.answer(model)  # it keeps the latest training inputs
        elif self._batches is not None:
            recompute_batch_norm_statistics(model, _first_inputs(self._batches), frozen=frozen)
        else:
            return False
        return True


def _first_inputs(batches: Batches) -> Iterator[Example]:
    for inputs, _ in islice(batches, STATISTICS_BATCHES):
        yield inputs
