"""The arguments of a custom optimizer's constructor and of its `step`."""

import inspect
import re
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from structlearn.arguments.signatures import read_signature
from structlearn.hpc.config.sections.custom_code import IMPORT_PATH, missing_module_problem
from structlearn.hpc.config.sections.optimizer import CustomOptimizer, OptimizerConfig
from structlearn.hpc.config.user_code import load_user_object
from structlearn.hpc.runtime.errors import ConfigError


def optimizer_arguments(key: str, section: CustomOptimizer) -> dict[str, Any]:
    """Return the constructor's keywords. With a closure, the name of a base optimizer becomes its class."""
    options = section.optimizer_options()
    if not section.closure:
        return options
    return {name: _load_if_optimizer(f"{key}.{name}", value) for name, value in options.items()}


def _load_if_optimizer(key: str, value: Any) -> Any:
    """Return the optimizer class that an option names; any other value as it is."""
    if not isinstance(value, str) or not re.match(IMPORT_PATH, value) or missing_module_problem(key, value):
        return value
    named = load_user_object(key, value)
    return named if isinstance(named, type) and issubclass(named, Optimizer) else value


def check_closure_argument(key: str, section: OptimizerConfig, step: Callable[..., Any]) -> None:
    """Raise ConfigError unless an optimizer's bound `step` fits the key `closure`."""
    parameters = read_signature(step).parameters
    if section.takes_closure and not parameters:
        raise ConfigError(f"{key}.closure: got true, but the step of {section.name} takes no closure; leave it out")
    is_required = "closure" in parameters and parameters["closure"].default is inspect.Parameter.empty
    if is_required and not section.takes_closure:
        remedy = "set" if key == "optimizer" else "make it the optimizer of all weights, and set"
        raise ConfigError(f"{key}.name: {section.name} needs a closure; {remedy} optimizer.closure: true")
