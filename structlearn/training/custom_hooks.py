"""Checks of a user's methods, regularizers and step hooks: every hook must be one that a training calls."""

import inspect
from types import MethodType
from typing import Final

from structlearn.arguments.hook_names import uncalled_hook_problem
from structlearn.interfaces.step_hook import StepHook
from structlearn.methods.custom_pruning import CustomPrunerMethod
from structlearn.methods.method import Method
from structlearn.methods.unit_pruning import UnitRemoval
from structlearn.pruning.custom_pruner import CustomPruner
from structlearn.pruning.pruner_adapter import pruner_class_problem
from structlearn.regularizers import Regularizer

_METHOD_HOOKS: Final = ("check_task", "convert", "attach", "act", "metrics")
_OF_STEP_HOOK: Final = dict.fromkeys(
    ("before_step", "after_step", "after_backward"), "act in a step through a StepHook, which the method's act returns"
)
_OF_REGULARIZER: Final = dict.fromkeys(
    ("loss", "penalty", "targets"), "change the loss through a Regularizer, which the method's attach returns"
)
_METHOD_ADVICE: Final = {
    **_OF_STEP_HOOK,
    **_OF_REGULARIZER,
    "state_dict": "keep state in the Regularizer or the StepHook that the method returns",
}
_REGULARIZER_ADVICE: Final = {
    **_OF_STEP_HOOK,
    **dict.fromkeys(("penalty", "forward"), "did you mean loss?"),
    "after_cut": "keep tensors in parameter_state, which follows cuts, or define restructured",
}
_STEP_HOOK_ADVICE: Final = {
    **_OF_REGULARIZER,
    "after_backward": "did you mean before_step?",
    "restructured": "did you mean after_cut?",
}


def pruner_as_method(pruner: CustomPruner) -> Method:
    """Return the method for a pruner that `prepare` has got. Raises ValueError if its hooks cannot be called."""
    problem = pruner_class_problem(type(pruner))
    if problem:
        raise ValueError(problem)
    return CustomPrunerMethod(name=type(pruner).__name__, custom=pruner)


def method_hook_problem(cls: type[Method]) -> str:
    """Return a message if a method has a hook that is never called; else an empty text."""
    if cls.prune is not Method.prune and not issubclass(cls, UnitRemoval):
        return (
            f"{cls.__name__} has prune, which is called only for the built-in pruning methods; give budget a "
            f'criterion, or subclass structlearn.CustomPruner and name it in pruning: {{name: "module:Class"}}'
        )
    return uncalled_hook_problem(cls, _METHOD_HOOKS, _METHOD_ADVICE)


def regularizer_hook_problem(cls: type) -> str:
    """Return the same for the class of what `attach` returns."""
    if not (hasattr(cls, "loss") and hasattr(cls, "targets")):
        return (
            f"attach returned {cls.__name__}; return an instance of a subclass of structlearn.regularizers.Regularizer"
        )
    return uncalled_hook_problem(cls, _hooks_of(Regularizer), _REGULARIZER_ADVICE)


def step_hook_problem(cls: type) -> str:
    """Return the same for the class of what `act` returns."""
    if issubclass(cls, Regularizer):
        acts = hasattr(cls, "before_step") or hasattr(cls, "after_step")
        return "" if acts else f"act returned the regularizer {cls.__name__}, whose loss is never called; use attach"
    return uncalled_hook_problem(cls, _hooks_of(StepHook), _STEP_HOOK_ADVICE)


def named_class_problem(cls: type[Method]) -> str:
    """Return the same, without a model, for the only regularizer that `attach` names, or step hook that `act` names."""
    for hook, base, check in (
        (cls.attach, Regularizer, regularizer_hook_problem),
        (cls.act, StepHook, step_hook_problem),
    ):
        named = inspect.getclosurevars(hook).globals.values()
        classes = [value for value in named if isinstance(value, type) and issubclass(value, base)]
        problem = check(classes[0]) if len(classes) == 1 else ""
        if problem:
            return problem
    return ""


def add_missing_hooks(instance: object, base: type) -> None:
    """Give an object that does not inherit from a base class the defaults that it lacks."""
    if isinstance(instance, base) or not hasattr(instance, "__dict__"):
        return
    for name, default in vars(base).items():
        if name.startswith("_") or hasattr(instance, name):
            continue
        if inspect.isfunction(default):
            vars(instance)[name] = MethodType(default, instance)
        elif isinstance(default, bool | float):
            vars(instance)[name] = default


def _hooks_of(base: type) -> list[str]:
    methods = [name for name, value in vars(base).items() if inspect.isfunction(value) and not name.startswith("_")]
    return [*methods, "metrics"]
