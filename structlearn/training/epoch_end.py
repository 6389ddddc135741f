"""The end of an epoch in a user's training loop: tracking of the best score, and the schedule of pruning."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from structlearn.interfaces.process_group import broadcast_value, is_first_rank
from structlearn.methods.unit_pruning import UnitPruning
from structlearn.pruning.cut_decision import Decision, decide_cut
from structlearn.pruning.cut_forecast import CutForecast
from structlearn.pruning.penalty_pruner import StrengthPruner

if TYPE_CHECKING:
    from collections.abc import Callable

    import torch
    from torch.optim import Optimizer

    from structlearn.methods.method import Method
    from structlearn.pruning import Pruner
    from structlearn.pruning.pruner import BasePruner
    from structlearn.torch_utils.example_inputs import Example


class Epoch(NamedTuple):
    """Result of :meth:`structlearn.Training.end_epoch`."""

    changed: bool
    """Whether this call has removed units; on the way to a size, optimizer steps do that instead.

    Recreate any wrapper (DistributedDataParallel) then that is not from `run.wrap`.
    """
    best: bool
    """Whether this was the best epoch so far: keep a copy of the model, by ``run.export_model()``.

    With a pruning method, only fine-tuning epochs count.
    """
    phase: str
    """``pruning``, ``fine_tuning`` or ``done``; empty without a pruning method."""


@dataclass
class EpochTracker:
    """The state that is carried from one epoch's end to the next. Rank 0's score and decision apply to all ranks."""

    epochs: int = 0
    """Number of completed epochs; counted only with a pruner."""
    best_score: float = -inf
    """The best score so far; a pruner keeps its own."""
    forecast: CutForecast | None = None

    def watch(self, pruner: BasePruner | None, method: Method, steps: int | None, optimizer: Optimizer) -> None:
        """Warn in time if the pruner will remove nothing in a training of `steps` steps."""
        if isinstance(pruner, StrengthPruner) and isinstance(method, UnitPruning):
            self.forecast = CutForecast(pruner, method.until_epoch, steps)
            optimizer.register_step_post_hook(self.forecast.count_step)

    def end_epoch(self, score: float, device: torch.device) -> Epoch:
        """End an epoch of a training without a pruner."""
        score = broadcast_value(float(score), device)
        is_best, self.best_score = score > self.best_score, max(self.best_score, score)
        return Epoch(changed=False, best=is_best, phase="")

    def end_pruning_epoch(
        self,
        score: float,
        device: torch.device,
        *,
        method: UnitPruning,
        pruner: Pruner,
        samples: Callable[[], Example],
        run_model: Callable[[], object],
        apply: Callable[[Decision], object],
    ) -> Epoch:
        """End an epoch of a training with a pruner: remove units if that is due, and update the phase.

        Args:
            score: This rank's validation score.
            device: Device for messages between ranks.
            method: The pruner's options.
            pruner: The pruner.
            samples: Returns typical inputs, for the option `absorb`.
            run_model: Calls the model on typical inputs, to correct normalizations.
            apply: Applies a decision to the model, the optimizer and all methods.
        """
        self.epochs += 1
        if self.forecast is not None and is_first_rank() and (warning := self.forecast.observe(self.epochs)):
            logging.getLogger("structlearn").warning("%s: %s", method.name, warning)
        decision = Decision()
        if pruner.phase == "pruning" and self.epochs % method.every_epochs == 0:
            decision, _ = decide_cut(pruner, samples() if method.absorb else None, run_model)
        message, score = broadcast_value([decision.as_dict(), float(score)], device)
        decision = Decision.from_dict(message)
        if decision.plan:
            apply(decision)
        pruner.after_epoch(score)
        if self.epochs == method.until_epoch:
            pruner.fine_tune()
        return Epoch(bool(decision.plan), pruner.best, pruner.phase)
