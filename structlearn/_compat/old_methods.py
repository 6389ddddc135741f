"""Keeps the released names of the interfaces' methods working: for callers, subclasses and duck-typed objects.

The library calls and defines only today's names. Each class that defines a method under one name gets it under the
other, too. So an override is found under either, and ``super()`` reaches the next class under either.
"""

import functools
import inspect
import operator
import pkgutil
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

from structlearn._compat.old_names import (
    COLLECTIVES_METHODS,
    FUNCTIONS_WITH_COLLECTIVES,
    MOVED_METHODS,
    RENAMED_METHODS,
    STEP_HOOK_METHODS,
)


class _OldMethodName:
    """The old name of one class's method. Assigning to it on an instance replaces the method that the library calls."""

    def __init__(self, owner: type, old: str, new: str) -> None:
        self._owner, self._old, self._new = owner, old, new

    def __get__(self, instance: object, cls: type) -> Any:
        is_through_super = inspect.getattr_static(cls, self._old) is not self
        if not is_through_super:
            return getattr(cls if instance is None else instance, self._new)
        method = vars(self._owner)[self._new]
        return method.__get__(instance, cls) if hasattr(method, "__get__") else method

    def __set__(self, instance: object, method: object) -> None:
        setattr(instance, self._new, method)

    def __delete__(self, instance: object) -> None:
        delattr(instance, self._new)


class _MovedMethod:
    """A method that has become a function of another module, which is imported on first use."""

    def __init__(self, path: str) -> None:
        self._path = path

    def __get__(self, instance: object, cls: type) -> Any:
        return pkgutil.resolve_name(self._path).__get__(instance, cls)


def keep_old_methods(module: ModuleType) -> None:
    """Apply the tables of renamed methods to a module that has just been imported."""
    for name, renamed in RENAMED_METHODS.get(module.__name__, {}).items():
        _link_names_in_subclasses(getattr(module, name), renamed)
    for path, function in MOVED_METHODS.get(module.__name__, {}).items():
        class_name, name = path.split(".")
        setattr(getattr(module, class_name), name, _MovedMethod(function))
    for path, argument in FUNCTIONS_WITH_COLLECTIVES.get(module.__name__, {}).items():
        class_name, _, name = path.rpartition(".")
        owner = getattr(module, class_name) if class_name else module
        setattr(owner, name, _adapting_collectives(getattr(owner, name), argument))


def adapt_step_hook(hook: object) -> None:
    """Give today's method names to a user's step hook or pruner that is no subclass of `StepHook`."""
    _add_new_names(hook, STEP_HOOK_METHODS)


def _link_names_in_subclasses(interface: Any, renamed: Mapping[str, str]) -> None:
    def init_subclass(cls: type, /, **options: Any) -> None:
        super(interface, cls).__init_subclass__(**options)
        _link_names(cls, renamed)

    _link_names(interface, renamed)
    interface.__init_subclass__ = classmethod(init_subclass)


def _link_names(cls: type, renamed: Mapping[str, str]) -> None:
    for old, new in renamed.items():
        # The nearest definition may be in a mixin that does not inherit from the interface.
        namespaces = [vars(base) for base in cls.__mro__ if old in vars(base) or new in vars(base)]
        if not namespaces or (old in namespaces[0] and new in namespaces[0]):
            continue
        method = namespaces[0].get(old, namespaces[0].get(new))
        if callable(method) or inspect.ismethoddescriptor(method):  # and not, say, a pruner's option `absorb`
            setattr(cls, new, method)
            setattr(cls, old, _OldMethodName(cls, old, new))


def _add_new_names(duck: object, renamed: Mapping[str, str]) -> None:
    for old, new in renamed.items():
        # A static lookup, because a wrapper's `__getattr__` would find the new name on the object that it wraps.
        if inspect.getattr_static(duck, new, None) is not None or not callable(getattr(duck, old, None)):
            continue
        if hasattr(duck, "__dict__"):
            vars(duck)[new] = getattr(duck, old)
        else:
            setattr(type(duck), new, property(operator.attrgetter(old)))


def _adapting_collectives(function: Callable[..., Any], argument: str) -> Callable[..., Any]:
    position = list(inspect.signature(function).parameters).index(argument)

    @functools.wraps(function)
    def adapting(*args: Any, **kwargs: Any) -> Any:
        _add_new_names(args[position] if position < len(args) else kwargs.get(argument), COLLECTIVES_METHODS)
        return function(*args, **kwargs)

    return adapting
