"""Learning rate schedules, as a factor on the base learning rate, and early stopping.

A factor scales all rates of an optimizer alike. The factors are closed-form functions of the epoch or the step, not
chained products as in torch.optim.lr_scheduler, so they need no saved state and do not drift. They are tested against
torch's and transformers'.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from torch.optim import Optimizer

from structlearn.hpc.config.sections.evaluation import EarlyStopping
from structlearn.hpc.config.sections.lr_schedule import (
    ConstantSchedule,
    CosineSchedule,
    CustomSchedule,
    ExponentialSchedule,
    LinearSchedule,
    PlateauSchedule,
    ScheduleConfig,
    StepSchedule,
    WsdSchedule,
    goes_by_step,
)
from structlearn.hpc.methods.custom_scheduler import CustomScheduler
from structlearn.hpc.runtime.errors import ConfigError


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


def initial_groups(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return the hyperparameters that a schedule may change, for each parameter group of a new optimizer."""
    return [{key: each[key] for key in ("lr", "momentum", "betas") if key in each} for each in optimizer.param_groups]


class LRSchedule:
    """The factor on the learning rate, as a function of the epoch and the step.

    Args:
        config: which schedule.
        epochs: epochs of the whole run.
        steps_per_epoch: steps of one epoch.
        steps: steps of the whole run if that is its budget; the last epoch may then be shorter.
        groups: the optimizer's :func:`initial_groups`.

    Raises:
        ConfigError: the warm-up or the decay is longer than the run, or a custom scheduler fails.
    """

    def __init__(
        self,
        config: ScheduleConfig,
        epochs: int,
        steps_per_epoch: int,
        steps: int | None = None,
        groups: Sequence[Mapping[str, Any]] = (),
    ) -> None:
        self._config, self._groups, self._steps = config, groups, steps or epochs * steps_per_epoch
        self._by_step = goes_by_step(config, budget_in_steps=steps is not None)
        self._length = self._steps if self._by_step else epochs
        for key in ("warmup_steps", "decay_steps"):
            if (given := getattr(config, key, None) or 0) > self._steps:
                raise ConfigError(f"schedule.{key}: got {given}, but the run has {self._steps} steps; make it shorter")
        self._warmup_steps = config.warmup_steps or round(
            config.warmup_epochs * steps_per_epoch or config.warmup_fraction * self._steps
        )
        self._reduced = 1.0
        self._plateau = Patience(config.patience, config.min_delta) if isinstance(config, PlateauSchedule) else None
        self._custom = None
        if isinstance(config, CustomSchedule):
            self._custom = CustomScheduler(config, groups[0], self._length)
            self._warmup_steps = 0 if self._custom.warms_up else self._warmup_steps

    def factor(self, epoch: int, step: int) -> float:
        """Return the factor for step ``step`` of the run (from 0), which is in epoch ``epoch`` (from 0)."""
        warmup = min(1.0, (step + 1) / self._warmup_steps) if self._warmup_steps else 1.0
        return warmup * self._decay(min(step, self._steps - 1) if self._by_step else epoch)

    def apply(self, optimizer: Optimizer, epoch: int, step: int) -> float:
        """Set the learning rate of each parameter group to its initial one times the :meth:`factor`; return that."""
        factor = self.factor(epoch, step)
        for group, initial in zip(optimizer.param_groups, self._groups, strict=True):
            group["lr"] = initial["lr"] * factor
        if self._custom is not None:
            self._custom.set_momentum(optimizer)
        return factor

    def changes_within_epoch(self, step: int) -> bool:
        """Return whether step ``step`` has a factor of its own: in a schedule by step, or in the warm-up."""
        return self._by_step or (step <= self._warmup_steps and self._warmup_steps > 0)

    def _decay(self, position: int) -> float:
        """Return the factor without the warm-up, after ``position`` steps or epochs."""
        config, start = self._config, self._warmup_steps if self._by_step else 0
        match config:
            case ConstantSchedule() | PlateauSchedule():
                return self._reduced if self._plateau else 1.0
            case StepSchedule(milestones=milestones, factor=factor):
                return float(factor ** sum(position >= milestone for milestone in milestones))
            case ExponentialSchedule(factor=factor):
                return float(factor**position)
            case CosineSchedule() | LinearSchedule():
                return _anneal(config.name, position - start, self._length - start, config.floor)
            case WsdSchedule():
                start = max(start, self._length - (config.decay_steps or round(config.decay_fraction * self._length)))
                return _anneal(config.decay, position - start, self._length - start, config.floor)
            case CustomSchedule():
                assert self._custom is not None
                return self._custom.factor(position)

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


def _anneal(shape: str, done: int, length: int, floor: float) -> float:
    """Return a factor that falls from 1 to ``floor`` while ``done`` goes from 0 to ``length``."""
    done, length = max(done, 0), max(length, 1)
    if shape == "cosine":
        return floor + (1 - floor) * (1 + math.cos(math.pi * done / length)) / 2
    return floor + (1 - floor) * (1 - (math.sqrt(done / length) if shape == "sqrt" else done / length))
