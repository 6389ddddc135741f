"""Cuts between the steps of a user's training loop."""

from __future__ import annotations

import logging
import warnings
from typing import TYPE_CHECKING

from structlearn.process_group import Collectives, is_first_rank

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import nn

    from structlearn.budget import StepPruner
    from structlearn.pruning.cut_decision import Decision


def cut_between_steps(pruner: StepPruner, apply: Callable[[Decision], object]) -> None:
    """Make the cut that is due. In a torch.distributed group, all ranks call this, and rank 0 decides for all."""
    collectives, reached = Collectives(next(pruner.structure.model.parameters()).device), pruner.progress.reached
    statistics = collectives.total(pruner.statistics())
    decision = pruner.accept(collectives.agree(pruner.propose(pruner.steps, statistics) if is_first_rank() else None))
    if decision:
        apply(decision)
    if pruner.progress.reached > reached:
        size = pruner.limit.describe(pruner.limit.limits[reached])
        logging.getLogger("structlearn").info("after step %d the model is within its budget of %s", pruner.steps, size)


def cut_copy_to_budget(pruner: StepPruner, model: nn.Module) -> None:
    """Prune a copy of a model that is still above its budget to that size, in one cut and with a warning."""
    if pruner.phase == "pruning" and (plan := pruner.final_plan()):
        last = pruner.progress.reached * pruner.schedule.stage_steps + pruner.schedule.until_step
        warnings.warn(
            f"the model reaches its budget at step {last}, and has taken {pruner.steps}, so the exported copy is cut "
            f"at once and is not fine-tuned; train longer, or give the number of steps: prepare(..., steps=N)",
            stacklevel=4,
        )
        pruner.structure.of(model).apply(plan)
