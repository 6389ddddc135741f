"""Import the criterion or the pruner that a run names. Only training needs them: a checkpoint has the plan."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.pruning import CustomPruning
from structlearn.hpc.config.user_code import call_user_function, load_user_function, load_user_object
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods.budget import budget, is_import_path
from structlearn.methods.custom_pruning import CustomPrunerMethod
from structlearn.methods.method import Method
from structlearn.pruning.criterion import CustomPruningError, UnitCriterion
from structlearn.pruning.custom_pruner import CustomPruner
from structlearn.pruning.pruner_adapter import pruner_class_problem


def load_pruning_method(config: Config) -> Method:
    """Return the method of the section ``pruning``, with its custom code loaded and checked. Raises ConfigError."""
    section = config.pruning
    if isinstance(section, CustomPruning):
        custom = _build_pruner(section)
        return CustomPrunerMethod(
            name=section.name,
            custom=custom,
            units=section.units,
            total_epochs=config.total_epochs,
            stopping_rule=section.stopping_rule,
        )
    if isinstance(section, budget) and is_import_path(section.criterion):
        function = load_user_object("pruning.criterion", section.criterion)
        check_criterion(function, section.criterion_options)
        return replace(section, criterion=function)
    return section


def check_criterion(function: Any, options: Mapping[str, Any] | None) -> None:
    """Raise ConfigError unless a run can call a criterion with these options."""
    try:
        UnitCriterion(function, options)
    except CustomPruningError as error:
        raise ConfigError(f"pruning.criterion: {error}") from error


def check_pruner_class(name: str, cls: type) -> None:
    """Raise ConfigError unless a class is a pruner whose hooks can be called."""
    problem = pruner_class_problem(cls)
    if problem:
        raise ConfigError(f"pruning.name: {name}: {problem}")


def _build_pruner(section: CustomPruning) -> CustomPruner:
    named = load_user_function("pruning", section)
    if isinstance(named, type):  # first, since another class would only complain of its arguments
        check_pruner_class(section.name, named)
    pruner: CustomPruner = call_user_function("pruning", section, {})
    check_pruner_class(section.name, type(pruner))
    return pruner
