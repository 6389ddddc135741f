"""The check that a user's class has no hook which would never be called. All kinds of custom code share it."""

import inspect
from collections.abc import Collection, Mapping
from difflib import get_close_matches
from types import FunctionType, MappingProxyType
from typing import Any, Final, cast

from structlearn.arguments.bytecode import used_names
from structlearn.arguments.signatures import read_signature

_HOOK_PREFIXES: Final = ("on_", "before_", "after_", "pre_step", "post_step")
_MIN_SIMILARITY: Final = 0.8


class RenamedMethodError(TypeError):
    """A subclass defines a method under a name that structlearn no longer calls."""


def uncalled_hook_problem(cls: type, hooks: Collection[str], advice: Mapping[str, str] = MappingProxyType({})) -> str:
    """Return a message if a class has a method that looks like a hook and that nothing calls; else an empty text.

    A method is a helper, whatever its name, if the class's own code uses it, or lists it in ``not_hooks``.

    Args:
        cls: The user's class.
        hooks: The methods that are called.
        advice: Further names that are mistakes, each with what to do.
    """
    theirs = _user_classes(cls)
    ours = [base for base in cls.__mro__ if base not in theirs]
    for name, value in (item for base in theirs for item in vars(base).items()):
        is_known = name in hooks or any(hasattr(base, name) for base in ours)
        if is_known or name.startswith("__") or not inspect.isfunction(value):
            continue
        close = get_close_matches(name, hooks, 1, _MIN_SIMILARITY)
        if not (close or name in advice or name.startswith(_HOOK_PREFIXES)) or _is_helper(name, theirs):
            continue
        remedy = advice.get(name) or (f"did you mean {close[0]}?" if close else "rename or remove it")
        return (
            f"{cls.__name__} has {name}, which is never called; {remedy} (the hooks are {', '.join(hooks)}). "
            f'If your own code calls it, give the class not_hooks = ["{name}"]'
        )
    return ""


def renamed_method_problem(owner: object, renamed: Mapping[str, str]) -> str:
    """Return a message if a user's class or object has a method under its old name only; else an empty text.

    Helpers are allowed as in :func:`uncalled_hook_problem`, and so are values, such as a pruner's option `absorb`.

    Args:
        owner: The class or object.
        renamed: The present name of each old one.
    """
    cls = owner if isinstance(owner, type) else type(owner)
    theirs = _user_classes(cls)
    namespaces = [getattr(owner, "__dict__", {}), *map(vars, theirs)]
    for old, new in renamed.items():
        nearest = next((names for names in namespaces if old in names or new in names), {})
        method = nearest.get(old)
        is_method = callable(method) or inspect.ismethoddescriptor(method)
        if is_method and new not in nearest and not _is_helper(old, theirs):
            return (
                f"{cls.__name__} has {old}, which is never called; rename it to {new}. "
                f'If your own code calls it, give the class not_hooks = ["{old}"]'
            )
    return ""


def refuse_renamed_methods(cls: type, renamed: Mapping[str, str]) -> None:
    """Raise `RenamedMethodError` for a :func:`renamed_method_problem` of a new subclass."""
    problem = renamed_method_problem(cls, renamed) if cls in _user_classes(cls) else ""
    if problem:
        raise RenamedMethodError(problem)


def hook_signature_problem(instance: object, arguments: Mapping[str, tuple[str, ...]]) -> str:
    """Return a message if one of an object's hooks does not take the arguments that are listed for it."""
    for name, given in arguments.items():
        hook = getattr(instance, name, None)
        if hook is not None and not _accepts(hook, given):
            definition = f"{name}({', '.join(('self', *given))})"
            return f"{name} cannot be called with {len(given)} argument(s); define it as {definition}"
    return ""


def _accepts(method: Any, arguments: tuple[str, ...]) -> bool:
    try:
        read_signature(method).bind(*arguments)
    except TypeError:
        return False
    except ValueError:  # some C functions have no signature
        return True
    return True


def _user_classes(cls: type) -> list[type]:
    libraries = {"structlearn", "torch", "builtins"}
    return [base for base in cls.__mro__ if base.__module__.partition(".")[0] not in libraries]


def _is_helper(name: str, classes: list[type]) -> bool:
    for cls in classes:
        declared = vars(cls).get("not_hooks", ())
        if name in ([declared] if isinstance(declared, str) else declared):
            return True
        for key, value in vars(cls).items():
            if key == name:  # it may call the method of that name in its base class, or in an object that it wraps
                continue
            method = value.fget if isinstance(value, property) else value
            if isinstance(method, FunctionType | classmethod | staticmethod):
                function = inspect.unwrap(cast("Any", method))
                if inspect.isfunction(function) and name in used_names(function.__code__):
                    return True
    return False
