"""Call the class or factory of a custom optimizer: with the parameters, the model, or an optimizer to wrap."""

import inspect
from annotationlib import ForwardRef
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from torch import nn
from torch.optim import Optimizer

from structlearn.arguments.signatures import read_signature
from structlearn.hpc.config.sections.optimizer import CustomOptimizer
from structlearn.hpc.config.user_code import (
    load_user_function,
    load_user_object,
    user_error_location,
)
from structlearn.hpc.methods.optim.custom_arguments import optimizer_arguments
from structlearn.hpc.methods.optim.object_graph import is_optimizer
from structlearn.hpc.methods.optim.parameter_groups import OptimizerPart
from structlearn.hpc.runtime.errors import ConfigError

_NAMED_PARAMETERS: Final = frozenset({"named_parameters", "named_params"})
_VARIADIC: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


class Constructed(NamedTuple):
    """A new optimizer, and whether it was given the model."""

    optimizer: Optimizer
    has_model: bool = False


def construct_optimizer(part: OptimizerPart, groups: list[dict[str, Any]], model: nn.Module) -> Constructed:
    """Return the custom optimizer of a part. It gets the parameters in groups only if these differ.

    Raises:
        ConfigError: it refuses its arguments, or is no optimizer.
    """
    section = part.section
    assert isinstance(section, CustomOptimizer)
    factory, options = load_user_function(part.key, section), optimizer_arguments(part.key, section)
    if section.create_graph is not None and "create_graph" in _arguments_of(factory):
        options.setdefault("create_graph", section.create_graph)
    try:
        constructed = _Call(part, groups, model).construct(factory, options)
    except ConfigError:
        raise
    except Exception as error:
        raise ConfigError(_describe_refusal(part, factory, options, error)) from error
    if not is_optimizer(constructed.optimizer):
        raise ConfigError(
            f"{part.key}.name: {section.name} returned {type(constructed.optimizer).__name__}, but a "
            f"torch.optim.Optimizer is needed, or an object with its step and param_groups; give it these in a "
            f"subclass or, if it wraps an optimizer, name that one"
        )
    return constructed


def _arguments_of(factory: Callable[..., Any]) -> dict[str, inspect.Parameter]:
    try:
        arguments = read_signature(factory).parameters
    except TypeError, ValueError:  # the call reports what is not callable
        return {}
    return {name: argument for name, argument in arguments.items() if argument.kind not in _VARIADIC}


def _is_for_model(argument: inspect.Parameter) -> bool:
    annotation = argument.annotation
    if isinstance(annotation, ForwardRef):  # its module is imported only under TYPE_CHECKING
        annotation = annotation.__forward_arg__
    is_module = annotation is nn.Module or (isinstance(annotation, str) and annotation.rpartition(".")[2] == "Module")
    return is_module or argument.name == "model"


class _Call:
    """The arguments that a run can give a constructor."""

    def __init__(self, part: OptimizerPart, groups: list[dict[str, Any]], model: nn.Module) -> None:
        self._part, self._groups, self._model = part, groups, model
        self._are_alike = [*map(len, groups)] == [1]

    def _parameters(self) -> list[Any]:
        return list(self._groups[0]["params"]) if self._are_alike else self._groups

    def construct(self, factory: Callable[..., Any], options: dict[str, Any]) -> Constructed:
        arguments = list(_arguments_of(factory).values())
        first = arguments[0] if arguments else None
        missing = [each for each in arguments[1:] if each.default is each.empty and each.name not in options]
        for_model = {argument.name: self._model for argument in missing if _is_for_model(argument)}
        options = {**options, **for_model}
        if first is not None and first.name in options:
            return self._wrap(factory, first.name, options, has_model=bool(for_model))
        if first is not None and first.name in _NAMED_PARAMETERS:
            self._check_alike("named parameters")
            return Constructed(factory(list(self._part.groups[0].parameters.items()), **options), bool(for_model))
        try:
            return Constructed(factory(self._parameters(), **options), bool(for_model))
        except Exception as error:
            wants_module = isinstance(error, AttributeError) and hasattr(nn.Module, error.name or "")
            if first is None or not (wants_module or _is_for_model(first)):
                raise
        if missing and missing[0].name in {"params", "parameters"}:
            return Constructed(factory(self._model, self._parameters(), **options), has_model=True)
        self._check_alike("the model")
        return Constructed(factory(self._model, **options), has_model=True)

    def _wrap(
        self, factory: Callable[..., Any], first: str, options: dict[str, Any], *, has_model: bool
    ) -> Constructed:
        """Build the optimizer that the option for the first argument names, and call the wrapper with it."""
        options, key = dict(options), f"{self._part.key}.{first}"
        given = options.pop(first)
        inner_options = dict(given) if isinstance(given, dict) else {"name": given}
        name = inner_options.pop("name", None)
        if not (callable(name) or (isinstance(name, str) and ":" in name)):
            raise ConfigError(
                f"{key}: got {given!r}, but the run fills the first argument of {self._part.section.name}; leave it "
                f'out or, for a wrapper, name the optimizer to wrap, as in {{name: "torch.optim:SGD", momentum: 0.9}}'
            )
        for shared in ("lr", "weight_decay"):
            if shared in options and shared not in _arguments_of(factory):
                if shared in inner_options:
                    raise ConfigError(f"{key}.{shared}: {self._part.key}.{shared} is given too; keep one of them")
                inner_options[shared] = options.pop(shared)
        inner = self.construct(name if callable(name) else load_user_object(key, name), inner_options)
        return Constructed(factory(inner.optimizer, **options), has_model or inner.has_model)

    def _check_alike(self, taken: str) -> None:
        if not self._are_alike or self._part.groups[0].lr_factor != 1:
            raise ConfigError(
                f"{self._part.key}.name: {self._part.section.name} takes {taken} and makes its own groups, so it "
                f"cannot get the run's; leave out optimizer.groups, layer_decay and decay: weights"
            )


def _describe_refusal(
    part: OptimizerPart, factory: Callable[..., Any], options: dict[str, Any], error: Exception
) -> str:
    name, first = part.section.name, next(iter(_arguments_of(factory)), "")
    reason = str(error) if isinstance(error, TypeError | ValueError | RuntimeError) else repr(error)
    if not name.startswith("torch."):
        reason += user_error_location(error)
    if "optim" in first and first not in options:
        remedy = f'name the optimizer that it wraps, as in {first}: {{name: "torch.optim:SGD", momentum: 0.9}}'
    else:
        remedy = (
            f"check the options; or give it only some parameters, as in groups: [{{name: {name}, ndim: 2}}]; or, if "
            f"it wants a flag in each group, give that, as in groups: [{{ndim: 2, FLAG: true}}, {{FLAG: false}}]"
        )
    return f"{part.key}.name: {name} refused the parameters or its options {sorted(options)}: {reason}; {remedy}"
