"""Load and call the user's functions and classes, which a configuration names as ``package.module:function``."""

import importlib
import sys
import traceback
from collections.abc import Callable, Mapping
from dataclasses import fields
from operator import attrgetter
from pathlib import Path
from typing import Any

from structlearn.arguments.hook_names import RenamedMethodError
from structlearn.arguments.signatures import read_signature
from structlearn.hpc.code_copy.overlay.files import is_installed
from structlearn.hpc.config.sections.custom_code import CustomSection, missing_module_problem
from structlearn.hpc.config.sections.src_layout import src_layout_advice
from structlearn.hpc.config.shared_keys import SHARED_KEYS
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.object_names import OBJECT_PREFIX, find_object


def load_user_function(key: str, section: CustomSection) -> Callable[..., Any]:
    """Import and return the function or class that a section names.

    Args:
        key: key of the section, for error messages.
        section: the section.

    Raises:
        ConfigError: there is no such function.
    """
    if problem := missing_module_problem(
        f"{key}.name", section.name
    ):  # unlike a new run, a finished run was not checked beforehand
        raise ConfigError(problem)
    function: Callable[..., Any] = load_user_object(f"{key}.name", section.name)
    return function


def load_user_object(key: str, path: str) -> Any:
    """Import and return ``package.module:name``, the value of a key. Raises ConfigError if there is no such object."""
    if path.startswith(OBJECT_PREFIX):
        if problem := missing_module_problem(key, path):
            raise ConfigError(problem)
        return find_object(path)
    if find_object(path) is not None:  # it was imported before a run's copy of the code took over
        return find_object(path)
    module, _, name = path.partition(":")
    if (here := str(Path.cwd())) not in sys.path:
        sys.path.append(here)  # for a module in the current folder
    try:
        return attrgetter(name)(importlib.import_module(module))
    except RenamedMethodError as error:
        raise ConfigError(f"{key}: {path}: {error}") from error
    except (ImportError, AttributeError) as error:
        advice = "check the module and function"
        if isinstance(error, ModuleNotFoundError) and error.name and "." not in error.name:
            advice = src_layout_advice(error.name) or advice
        raise ConfigError(f"{key}: {path} cannot be loaded ({error}); {advice}") from error


def load_user_callable(key: str, path: str, argument: str) -> Callable[..., Any]:
    """Return the function or callable object that a key names. A class is built without arguments.

    Args:
        key: the key, for error messages.
        path: its value, ``package.module:name``.
        argument: what the function gets, such as "a list", for error messages.

    Raises:
        ConfigError: there is no such object, its class needs arguments, or it cannot be called.
    """
    found = load_user_object(key, path)
    try:
        function: Callable[..., Any] = found() if isinstance(found, type) else found
    except TypeError as error:
        raise ConfigError(
            f"{key}: {path} is a class that needs arguments ({error}); make an instance in your module, and name that"
        ) from None
    if not callable(function):
        raise ConfigError(f"{key}: {path} is a {type(function).__name__}; name a function of {argument}")
    return function


def call_user_function(
    key: str, section: CustomSection, given: Mapping[str, Any], options: Mapping[str, Any] | None = None
) -> Any:
    """Call the function that a section names. The section's options take precedence over ``given``.

    Args:
        key: key of the section, for error messages.
        section: the section.
        given: keyword arguments that the run adds.
        options: converted options to use in place of the section's; None: use the section's.

    Raises:
        ConfigError: there is no such function, or it rejects its arguments.
    """
    function = load_user_function(key, section)
    _check_shared_names(key, section, function)
    arguments = {**given, **(section.options if options is None else options)}
    try:
        return function(**arguments)
    except (TypeError, ValueError) as error:
        where = user_error_location(error)
        how = "failed with" if where else "refused"
        raise ConfigError(
            f"{key}.name: {section.name} {how} its arguments {sorted(arguments)}: {error}{where}"
        ) from error


def describe_user_error(error: BaseException) -> str:
    """Return the type and text of an error that the user's code has raised, and its line there."""
    return f"{type(error).__name__}: {error}{user_error_location(error)}"


def user_error_location(error: BaseException) -> str:
    """Return the line of user code that raised an error, in parentheses; empty if the call never entered that code."""
    ours = str(Path(__file__).parents[1])
    frames = traceback.extract_tb(error.__traceback__)[1:]  # the first one is our call
    while frames and frames[0].filename.startswith(ours):
        del frames[0]
    user_frames = [frame for frame in frames if not is_installed(frame.filename)]
    if not frames:
        return ""
    frame = (user_frames or frames)[-1]
    return f" ({Path(frame.filename).name}, line {frame.lineno}: {frame.line})"


def _check_shared_names(key: str, section: CustomSection, function: Callable[..., Any]) -> None:
    """Reject a function with a parameter that is also a key of the section, unless ``options`` gives its value."""
    try:
        parameters = read_signature(function).parameters
    except TypeError, ValueError:  # some C functions have no signature
        return
    # The function's default holds for these. A value that is set would have moved, had its parameter been found.
    unset = {name for name in SHARED_KEYS.get(type(section), ()) if getattr(section, name) in (None, "auto")}
    section_keys = {field.name for field in fields(section)} - {"name", "options"} - unset
    if shared := sorted(section_keys & parameters.keys() - section.options.keys()):
        raise ConfigError(
            f"{key}.{shared[0]}: this key is the run's, but {section.name} has a parameter of the same name; rename "
            f"the parameter, or give its value as {key}.options: {{{shared[0]}: ...}}"
        )
