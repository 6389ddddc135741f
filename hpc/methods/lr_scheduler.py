"""Learning rate schedules, as a factor on the base learning rate, and early stopping.

A factor scales all rates of an optimizer alike. The factors are closed-form functions of the epoch or the step, not
chained products as in torch.optim.lr_scheduler, so they need no saved state and do not drift. They are tested against
torch's and transformers'.

A scheduler of torch's kind, named by its import path, also becomes a function of the step.
The scheduler drives a stand-in optimizer with one parameter group, and the run follows that group's learning rate and
momentum. So all groups keep their ratios, even under a scheduler that sets one rate for all.

A resumed run steps a new scheduler to its position. Rejected: saving ``state_dict()``, which holds arbitrary objects,
and the old length of a run that is extended.
"""

import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from structlearn.arguments.signatures import read_signature
from structlearn.hpc.config.sections.evaluation import EarlyStopping
from structlearn.hpc.config.sections.lr_schedule import (
    WARMUP_KEYS,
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
from structlearn.hpc.config.user_code import describe_user_error, load_user_function
from structlearn.hpc.runtime.errors import ConfigError

LENGTH_PARAMETERS: Final = ("total_steps", "num_training_steps", "T_max", "total_iters", "max_steps", "num_steps")
"""Parameters that get the length of the run, if they have no value and no default other than None."""
OTHER_LENGTH_PARAMETERS: Final = frozenset({"steps_per_epoch", "num_stable_steps"})
"""Parameters with which the user has given the length in another way."""
RATE_PARAMETERS: Final = ("max_lr", "base_lr")
"""Parameters of torch's schedulers that may have a value for each group."""
TRIAL_STEPS: Final = 1000
"""How far a scheduler is tried before the run begins."""


class _StandIn(Optimizer):
    """An optimizer that only holds hyperparameters."""

    def __init__(self, defaults: dict[str, Any]) -> None:
        super().__init__([torch.zeros(0)], dict(defaults))

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        """Do nothing."""


class CustomScheduler:
    """The factors on the learning rate that a scheduler gives.

    Args:
        config: the section ``schedule``.
        group: the initial ``lr``, and ``momentum`` or ``betas``, of the run's first parameter group.
        length: how often the run steps the scheduler.

    Attributes:
        warms_up: whether the scheduler takes the section's warm-up key as a parameter of its own.

    Raises:
        ConfigError: the scheduler cannot be built, or fails in its first steps.
    """

    def __init__(self, config: CustomSchedule, group: Mapping[str, Any], length: int) -> None:
        self._name, self._length = config.name, length
        self._build = load_user_function("schedule", config)
        self._options = _scheduler_options(config, self._build, length)
        self.warms_up = any(key in self._options and getattr(config, key) for key in WARMUP_KEYS)
        self._defaults = dict(group)
        self._sets_momentum = False
        self._restart()
        self.factor(TRIAL_STEPS)

    def factor(self, position: int) -> float:
        """Return the factor after ``position`` calls of the scheduler's ``step``."""
        position = min(position, self._length - 1)  # asynchronous ranks may pass the end
        if position < self._position:
            self._restart()
        while self._position < position:
            self._call(self._scheduler.step)
            self._position += 1
            self._sets_momentum |= _momentum(self._group) != _momentum(self._defaults)
        lr = float(self._group["lr"])
        if not 0 <= lr < math.inf:
            raise ConfigError(
                f"schedule.name: {self._name} gives the learning rate {lr:g} after {position} steps; check its options"
            )
        return lr / (float(self._defaults["lr"]) or 1.0)

    def set_momentum(self, optimizer: Optimizer) -> None:
        """Give all groups the scheduler's current momentum, or first beta, if it cycles that as OneCycleLR does."""
        if not self._sets_momentum:
            return
        for group in optimizer.param_groups:
            if "betas" in group:
                group["betas"] = (_momentum(self._group), *group["betas"][1:])
            elif "momentum" in group:
                group["momentum"] = _momentum(self._group)

    def _restart(self) -> None:
        stand_in, self._position = _StandIn(self._defaults), 0
        self._group = stand_in.param_groups[0]
        self._scheduler = self._call(lambda: self._build(stand_in, **self._options))
        if isinstance(self._scheduler, ReduceLROnPlateau):
            raise ConfigError(f"schedule.name: {self._name} needs a score at each step; take schedule.name: plateau")
        if not callable(getattr(self._scheduler, "step", None)):
            raise ConfigError(
                f"schedule.name: {self._name} returned {type(self._scheduler).__name__}; it must take the optimizer "
                f"and return a scheduler with a method step(), as in torch.optim.lr_scheduler"
            )
        stand_in.step()  # torch warns of a scheduler that is stepped before its optimizer
        self._sets_momentum |= _momentum(self._group) != _momentum(self._defaults)

    def _call(self, function: Callable[[], Any]) -> Any:
        try:
            return function()
        except Exception as error:
            raise ConfigError(
                f"schedule.name: {self._name} failed with the options {self._options}: {describe_user_error(error)}"
            ) from error


def _momentum(group: dict[str, Any]) -> Any:
    return group["betas"][0] if "betas" in group else group.get("momentum")


def _scheduler_options(config: CustomSchedule, build: Callable[..., Any], length: int) -> dict[str, Any]:
    """Return the user's options, with the run's length and the section's warm-up where the signature asks for them."""
    try:
        defaults = {name: each.default for name, each in read_signature(build).parameters.items()}
    except TypeError, ValueError:  # the call reports what is not callable
        defaults = {}
    options: dict[str, Any] = {}
    if OTHER_LENGTH_PARAMETERS.isdisjoint(config.options):
        options = {key: length for key in LENGTH_PARAMETERS if defaults.get(key, 0) in (None, inspect.Parameter.empty)}
    for key in sorted(defaults.keys() & WARMUP_KEYS):
        if getattr(config, key) or defaults[key] is inspect.Parameter.empty:
            options[key] = getattr(config, key)
    options |= config.options
    if key := next((key for key in RATE_PARAMETERS if isinstance(options.get(key), list) and options[key][1:]), ""):
        raise ConfigError(
            f"schedule.{key}: got {options[key]}, but a scheduler sees one parameter group; give one number, and the "
            f"other groups keep the ratios of their lr in optimizer.groups"
        )
    factors: list[Any] = [options.get(key) for key in ("epochs", "steps_per_epoch")]
    given = math.prod(factors) if all(isinstance(each, int) for each in factors) else options.get("total_steps")
    if isinstance(given, int) and given < length:
        raise ConfigError(
            f"schedule: {config.name} is given {given} steps in all, but the run takes {length}; leave out its "
            f"total_steps, epochs and steps_per_epoch, and it gets that number"
        )
    return options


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
            if initial.get("lr") is not None:  # without a schedule, an optimizer needs no rate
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
                start = max(start, config.decay_start(self._length))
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
