"""The copy of a model that becomes its teacher right before the first cut."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from structlearn.regularizers.self_distillation import SelfDistillation
from structlearn.schedule_free import ScheduleFreeAverage
from structlearn.training.averaged_evaluation import AveragedEvaluation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from structlearn.budget import StepPruner
    from structlearn.interfaces.step_hook import StepHook
    from structlearn.regularizers import Regularizers


def find_self_distillation(regularizers: Regularizers) -> SelfDistillation | None:
    """Return the distillation from the uncut model, if a training has one."""
    return next((each for each in regularizers.each if isinstance(each, SelfDistillation)), None)


def declare_trained_outputs(regularizers: Regularizers, trained: bool | None) -> None:
    """Say, before there is an optimizer, whether all outputs of a pretrained model are trained; None: not known."""
    if trained is not None and (distillation := find_self_distillation(regularizers)):
        distillation.has_trained_outputs = trained


def waiting_for_teacher(regularizers: Regularizers, pruner: StepPruner) -> SelfDistillation | None:
    """Return the distillation whose teacher must be copied before the coming cut, if any; the same on all ranks."""
    distillation = find_self_distillation(regularizers)
    return distillation if distillation and distillation.waits_for_cut and not pruner.progress.last_cut else None


@torch.no_grad()
def copy_teacher_if_due(regularizers: Regularizers, pruner: StepPruner, hooks: Sequence[StepHook]) -> None:
    """Make rank 0's model the teacher, with the averaged weights of a Schedule-Free optimizer. All ranks call this.

    The averages of `ema` and `swa` are not used: this early they lag far behind the model, or have not begun.
    """
    if (distillation := waiting_for_teacher(regularizers, pruner)) is None:
        return
    teacher = distillation.copy_of(distillation.model)
    for each in hooks:
        if isinstance(each, ScheduleFreeAverage | AveragedEvaluation):
            each.answer(teacher)
    distillation.set_teacher(teacher)
