"""A learning rate scheduler of torch's kind, named by its import path, as a function of the step.

The scheduler drives a stand-in optimizer with one parameter group, and the run follows that group's learning rate and
momentum. So all groups keep their ratios, even under a scheduler that sets one rate for all.

A resumed run steps a new scheduler to its position. Rejected: saving ``state_dict()``, which holds arbitrary objects,
and the old length of a run that is extended.
"""

import inspect
import math
from collections.abc import Callable, Mapping
from typing import Any, Final

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from structlearn.hpc.config.sections.lr_schedule import WARMUP_KEYS, CustomSchedule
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
        for group in optimizer.param_groups if self._sets_momentum else ():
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
        defaults = {name: each.default for name, each in inspect.signature(build).parameters.items()}
    except (TypeError, ValueError):  # the call reports what is not callable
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
