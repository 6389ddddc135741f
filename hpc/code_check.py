"""The child process in which `submit` checks custom code. It imports torch only if that code does, or is a method.

A login node may lack the jobs' devices, data and packages. So ConfigError is raised only for what fails on every
machine; after any other error the code counts as not checked. Only optimizers, exchanges and classes of options are
constructed: other constructors may read a data set, or write files.

Each entry of `code_uses` is imported, and its options are compared with its signature. To check more of
one kind, add a function to `_CHECKS`.
"""

import difflib
import importlib
import json
import symtable
import sys
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from operator import attrgetter
from pathlib import Path
from typing import Any, Final

from pydantic import ValidationError
from pydantic.dataclasses import is_pydantic_dataclass

from structlearn.arguments.hook_names import RenamedMethodError, uncalled_hook_problem
from structlearn.arguments.signatures import read_signature
from structlearn.hpc.callbacks.callback import HOOKS
from structlearn.hpc.config.checks.partition_checks import stream_problem
from structlearn.hpc.config.code_use import CodeUse, Finding
from structlearn.hpc.config.sections.data import COLLATE_KEYS
from structlearn.hpc.config.sections.data_partition import PARTITION_ARGUMENTS
from structlearn.hpc.config.sections.model import NON_BUILDER_KEYS
from structlearn.hpc.config.sections.optimizer import CustomOptimizer
from structlearn.hpc.config.user_code import describe_user_error
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods.method import Method
from structlearn.methods.optimizer_method import OptimizerMethod


class NotCheckedError(Exception):
    """Only a run can tell whether the code works. The text is the reason."""


def check_uses(request: str, answer: str) -> None:
    """Check the uses in a JSON file. Each finding is written at once, as a line: the next import may crash."""
    sys.dont_write_bytecode = True  # a dry run writes nothing
    with Path(answer).open("w", encoding="utf-8") as file:
        for values in json.loads(Path(request).read_text(encoding="utf-8")):
            file.write(json.dumps(check_use(CodeUse(**values))) + "\n")
            file.flush()


def check_use(use: CodeUse) -> Finding:
    """Import and check one function or class with its options."""
    try:
        _CHECKS.get(use.kind, _check_options)(use, _load(use))
    except ConfigError as error:
        return Finding(problem=str(error))
    except NotCheckedError as error:
        return Finding(obstacle=str(error))
    except (Exception, SystemExit) as error:  # noqa: BLE001  the user's code may raise anything
        return Finding(obstacle=f"here it fails with {describe_user_error(error)}")
    return Finding()


def _load(use: CodeUse) -> Any:
    module_name, _, name = use.name.partition(":")
    try:
        module = importlib.import_module(module_name)
    except SyntaxError as error:
        raise ConfigError(f"{use.key}: {use.name} cannot be imported: {error}; correct that line") from error
    except RenamedMethodError as error:
        raise ConfigError(f"{use.key}: {use.name}: {error}") from error
    except (ImportError, ConfigError) as error:
        raise NotCheckedError(f"it cannot be imported here ({error})") from error
    try:
        return attrgetter(name)(module)
    except AttributeError as error:
        if _is_defined_conditionally(module, name):
            raise
        advice = _suggestion(name, dir(module)) or "check the name"
        raise ConfigError(f"{use.key}: {use.name} cannot be loaded ({error}); {advice}") from error


def _is_defined_conditionally(module: Any, name: str) -> bool:
    """Return whether a module's source binds a name that it lacks here, as under ``if torch.cuda.is_available()``."""
    if not getattr(module, "__file__", None):
        return False
    symbols = symtable.symtable(module.__loader__.get_source(module.__name__), module.__file__, "exec")
    return name in symbols.get_identifiers()


def _suggestion(given: str, allowed: Collection[str]) -> str:
    close = difflib.get_close_matches(given, allowed, n=1)
    return f"did you mean {close[0]}?" if close else ""


def _check_options(use: CodeUse, named: Any, *, are_all_arguments: bool = False) -> None:
    """Check that a function or class takes the options and, if the run adds no arguments, that it needs no more."""
    if is_pydantic_dataclass(named):
        _check_declared_options(use, named, are_all_arguments=are_all_arguments)
        return
    if not callable(named) or not (use.options or are_all_arguments):
        return
    if hasattr(named, "__signature__"):
        raise NotCheckedError("its signature is generated, and may not list all its options")
    # A decorator may take other options than the function within.
    parameters = read_signature(named, follow_wrapped=False).parameters.values()
    keywords = {
        parameter.name: parameter
        for parameter in parameters
        if parameter.kind in {parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY}
    }
    unknown = sorted(use.options.keys() - keywords.keys())
    if unknown and not any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters):
        raise ConfigError(
            f"{use.key}.{unknown[0]}: {use.name} has no such option; "
            f"{_suggestion(unknown[0], keywords) or 'leave it out'} (its parameters: {', '.join(keywords) or 'none'})"
        )
    for name, parameter in keywords.items():
        if are_all_arguments and parameter.default is parameter.empty and name not in use.options:
            raise ConfigError(f"{use.key}: {use.name} needs the option {name}; give it a value")
    if unknown:
        raise NotCheckedError(f"it takes any keyword, so only a run shows whether it knows {', '.join(unknown)}")


def _check_declared_options(use: CodeUse, named: Any, *, are_all_arguments: bool) -> None:
    """Check the names, types and ranges that a class declares with `section`. Its own validators may look for files."""
    try:
        named(**use.options)
    except ValueError as error:
        cause = error if isinstance(error, ValidationError) else error.__context__
        uncertain = ("value_error", "assertion_error", "path_", *(() if are_all_arguments else ("missing",)))
        if isinstance(cause, ValidationError) and not all(
            found["type"].startswith(uncertain) for found in cause.errors()
        ):
            raise ConfigError(f"{use.key}: {use.name}: {error}") from error
        raise


def _check_call(use: CodeUse, named: Any) -> None:
    """Check something that a run calls with its options alone."""
    if not callable(named):
        raise ConfigError(f"{use.key}: {use.name} is of type {type(named).__name__}; name a class or a function")
    _check_options(use, named, are_all_arguments=True)


def _check_data(use: CodeUse, named: Any) -> None:
    """Also refuse a partition of a stream's class. What a function returns is only known in a run."""
    torch_data = sys.modules.get("torch.utils.data")  # if the user's module has not imported it, this is no subclass
    if use.is_partitioned and torch_data and isinstance(named, type) and issubclass(named, torch_data.IterableDataset):
        raise ConfigError(stream_problem(use.name))
    _check_call(use, named)


def _check_exchange(use: CodeUse, named: Any) -> None:
    """Also construct it, since its facts may depend on its options."""
    from structlearn.hpc.exchange.custom.strategies import checked_exchange

    with suppress(NotCheckedError):
        _check_call(use, named)
    checked_exchange(use.name, named(**use.options))


def _check_model(use: CodeUse, named: Any) -> None:
    options = {key: value for key, value in use.options.items() if key not in NON_BUILDER_KEYS}
    _check_options(replace(use, options=options), named)


def _check_collate(use: CodeUse, named: Any) -> None:
    if isinstance(named, type):
        _check_arguments(use, named, "make an instance in your module, and name that")
    else:
        _check_arguments(use, named, "name a function of a list of samples", [])


def _check_transform(use: CodeUse, named: Any) -> None:
    if isinstance(named, type):
        _check_arguments(use, named, "make an instance in your module, and name that")
    else:
        _check_arguments(use, named, "name a function of a PIL image", None)


def _check_partition(use: CodeUse, named: Any) -> None:
    with suppress(NotCheckedError):
        _check_options(use, named)
    advice = "name a function of indices, labels and ranks, and give its other parameters as keys"
    _check_arguments(use, named, advice, **dict.fromkeys([*PARTITION_ARGUMENTS, *use.options]))


def _check_teacher(use: CodeUse, named: Any) -> None:
    parameters = set(read_signature(named).parameters) if callable(named) else set()
    sizes = dict.fromkeys(parameters & {"input_shape", "outputs"})
    _check_arguments(use, named, "name a function that needs no arguments but input_shape and outputs", **sizes)


def _check_arguments(use: CodeUse, named: Any, advice: str, /, *arguments: Any, **keywords: Any) -> None:
    """Check a signature against the arguments that a run gives it."""
    if hasattr(named, "__signature__"):
        raise NotCheckedError("its signature is generated, and may list arguments that it does not need")
    try:
        read_signature(named, follow_wrapped=False).bind(*arguments, **keywords)
    except TypeError as error:
        raise ConfigError(f"{use.key}: {use.name} cannot be called ({error}); {advice}") from error


def _check_regularizer(use: CodeUse, named: Any) -> None:
    if isinstance(named, type) and not issubclass(named, Method):
        raise ConfigError(f"{use.key}: {use.name} is no method; name a subclass of structlearn.methods.method.Method")
    if isinstance(named, type):
        from structlearn.training.custom_hooks import method_hook_problem, named_class_problem

        _refuse_hooks(use, method_hook_problem(named) or named_class_problem(named))
    _check_call(use, named)


def _check_callback(use: CodeUse, named: Any) -> None:
    if isinstance(named, type):
        _refuse_hooks(use, uncalled_hook_problem(named, (*HOOKS, "state_dict", "load_state_dict")))
    _check_call(use, named)


def _refuse_hooks(use: CodeUse, problem: str) -> None:
    if problem:
        raise ConfigError(f"{use.key}: {use.name}: {problem}")


def _check_pruner(use: CodeUse, named: Any) -> None:
    from structlearn.hpc.methods.custom_pruning import check_pruner_class

    if isinstance(named, type):
        check_pruner_class(use.name, named)
    _check_call(use, named)


def _check_criterion(use: CodeUse, named: Any) -> None:
    from structlearn.hpc.methods.custom_pruning import check_criterion

    check_criterion(named, use.options)


def _check_optimizer(use: CodeUse, named: Any) -> None:
    """Also build it for one small matrix, since a wrapper passes options on to its base optimizer."""
    if isinstance(named, type) and issubclass(named, OptimizerMethod):
        _check_call(use, named)
        return
    with suppress(TypeError, ValueError):  # it may have no signature
        if next(iter(read_signature(named).parameters), None) in use.options:
            raise NotCheckedError("only a run builds the optimizer that it wraps")
    with suppress(NotCheckedError):
        _check_options(use, named)
    import torch

    from structlearn.hpc.methods.optim.custom_arguments import check_closure_argument, optimizer_arguments

    section = CustomOptimizer(name=use.name, options=use.options, closure=use.closure)
    weights = [torch.zeros(4, 4, requires_grad=True)]
    parameters = [{**use.group, "params": weights}] if use.group else weights
    try:
        optimizer = named(parameters, **optimizer_arguments(use.key, section))
    except ConfigError as error:  # its base optimizer may be installed only on the nodes
        raise NotCheckedError(str(error)) from error
    except TypeError as error:
        for option in use.options:
            if f"unexpected keyword argument {option!r}" in str(error):
                raise ConfigError(f"{use.key}.{option}: {use.name} refused it ({error}); check its spelling") from error
        raise
    check_closure_argument(use.key, section, optimizer.step)


_CHECKS: Final[dict[str, Callable[[CodeUse, Any], None]]] = {
    "callbacks": _check_callback,
    "data": _check_data,
    **{f"data.{key}": _check_collate for key in COLLATE_KEYS},
    "data.augment.transform": _check_transform,
    "data.partition": _check_partition,
    "exchange": _check_exchange,
    "model": _check_model,
    "optimizer": _check_optimizer,
    "optimizer.groups": _check_optimizer,
    "pruning": _check_pruner,
    "pruning.criterion": _check_criterion,
    "regularizers": _check_regularizer,
    "regularizers.teacher": _check_teacher,
    "task": _check_call,
}
"""The check for each `CodeUse.kind`. It takes the use and what it names."""
