"""Learning rate schedules, as a factor on the base learning rate, and early stopping.

A factor scales all rates of an optimizer alike. The factors are closed-form functions of the epoch, not chained
products as in torch.optim.lr_scheduler, so they need no saved state and do not drift. They are tested against torch's.
"""

import math
from typing import Any

from structlearn.hpc.config.sections.evaluation import EarlyStopping
from structlearn.hpc.config.sections.lr_schedule import (
    ConstantSchedule,
    CosineSchedule,
    ExponentialSchedule,
    PlateauSchedule,
    ScheduleConfig,
    StepSchedule,
)


class Patience:
    """Counts epochs without improvement of a loss that should fall.

    Args:
        patience: epochs without improvement that are tolerated.
        min_delta: an improvement is a loss below the best by more than this.
    """

    def __init__(self, patience: int, min_delta: float) -> None:
        self._patience, self._min_delta = patience, min_delta
        self.best, self.waited = math.inf, 0

    def exhausted(self, loss: float) -> bool:
        """Add one epoch's loss. Return True when patience has run out; the count then restarts."""
        if loss < self.best - self._min_delta:
            self.best, self.waited = loss, 0
            return False
        self.waited += 1
        if self.waited > self._patience:
            self.waited = 0
            return True
        return False

    def state_dict(self) -> dict[str, Any]:
        """Return the best loss and the epochs waited."""
        return {"best": self.best, "waited": self.waited}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned."""
        self.best, self.waited = state["best"], state["waited"]


def build_early_stopping(config: EarlyStopping) -> Patience:
    """Return the counter for early stopping. It tolerates one epoch fewer than the ``patience`` that ends the run."""
    return Patience(config.patience - 1, config.min_delta)


class LRSchedule:
    """The factor on the learning rate, as a function of the epoch (and of the step, while warming up).

    Args:
        config: which schedule.
        epochs: epochs of the whole run.
        steps_per_epoch: steps of one epoch.
    """

    def __init__(self, config: ScheduleConfig, epochs: int, steps_per_epoch: int) -> None:
        self._config, self._epochs = config, epochs
        self._warmup_steps = round(config.warmup_epochs * steps_per_epoch)
        self._reduced = 1.0
        self._plateau = Patience(config.patience, config.min_delta) if isinstance(config, PlateauSchedule) else None

    def factor(self, epoch: int, step: int) -> float:
        """Return the factor for step ``step`` of the run (from 0), which is in epoch ``epoch`` (from 0)."""
        warmup = min(1.0, (step + 1) / self._warmup_steps) if self._warmup_steps else 1.0
        return warmup * self._epoch_factor(epoch)

    def changes_within_epoch(self, step: int) -> bool:
        """Return whether step ``step`` is still in the warm-up, where every step has its own factor."""
        return step <= self._warmup_steps and self._warmup_steps > 0

    def _epoch_factor(self, epoch: int) -> float:
        match self._config:
            case ConstantSchedule():
                return 1.0
            case StepSchedule(milestones=milestones, factor=factor):
                return float(factor ** sum(epoch >= milestone for milestone in milestones))
            case CosineSchedule(floor=floor):
                return floor + (1 - floor) * (1 + math.cos(math.pi * epoch / self._epochs)) / 2
            case ExponentialSchedule(factor=factor):
                return float(factor**epoch)
            case PlateauSchedule():
                return self._reduced

    def after_epoch(self, valid_loss: float) -> None:
        """Update the schedule with the validation loss of an epoch."""
        if self._plateau is not None and self._plateau.exhausted(valid_loss):
            self._reduced *= self._config.factor if isinstance(self._config, PlateauSchedule) else 1.0

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the plateau schedule; the others are pure functions."""
        return {"reduced": self._reduced, "plateau": self._plateau.state_dict() if self._plateau else None}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned."""
        self._reduced = state["reduced"]
        if self._plateau is not None and state["plateau"] is not None:  # the run may have had another schedule
            self._plateau.load_state_dict(state["plateau"])
