"""Find the random generators that the user's objects own, as the transforms of albumentations and MONAI do.

Each worker and rank builds its own copy of such a generator, and copies with a constant seed would all draw the same.
So they are seeded for each sample, like the global ones.
"""

import dis
import random
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from types import (
    BuiltinMethodType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, Final

import numpy as np
import torch

from structlearn.arguments.bytecode import nested_code
from structlearn.hpc.code_copy.overlay.files import is_installed

OwnGenerator = random.Random | np.random.Generator | np.random.RandomState | torch.Generator
MAX_SEARCHED_ITEMS: Final = 100
"""A longer list or dict may hold all samples, so its rest is searched only if these first items have a generator."""
_LEAVES: Final = (str, bytes, int, float, type(None), np.ndarray, np.generic, torch.Tensor)
_WRAPPERS: Final[Mapping[type, tuple[str, ...]]] = {
    MethodType: ("__self__", "__func__"),
    BuiltinMethodType: ("__self__",),
    partial: ("func", "args", "keywords"),
    staticmethod: ("__func__",),
    classmethod: ("__func__",),
    property: ("fget",),
}
_CONSTRUCTORS: Final = ("__new__", "__init__", "__post_init__")
_SEED_STEP: Final = 0x9E3779B97F4A7C15


def find_own_generators(*roots: Any) -> tuple[OwnGenerator, ...]:
    """Return the generators that some objects refer to, in an order that is the same in every process.

    It follows attributes and containers, and the variables that the user's functions and methods name. It does not
    follow the code of installed packages, whose generators may serve to make names unique. Nor does it follow the
    constructor of an object that exists: a generator that only this has used may by now serve the model.
    """
    return find_instances(OwnGenerator, *roots)


def find_instances(kinds: Any, *roots: Any) -> tuple[Any, ...]:
    """Return the instances of some classes that objects refer to, by the search of :func:`find_own_generators`."""
    found: list[Any] = []
    global_ones = (random.random.__self__, np.random.rand.__self__, torch.default_generator)  # type: ignore[attr-defined]
    seen: dict[int, Any] = {id(each): each for each in global_ones}  # it keeps them alive, so that no id is used again
    classes: set[int] = set()
    stack: list[Iterator[Any]] = [iter(roots)]
    end: Any = object()
    while stack:
        value = next(stack[-1], end)
        if value is end:
            stack.pop()
        elif not issubclass(type(value), _LEAVES) and id(value) not in seen:
            seen[id(value)] = value
            if issubclass(type(value), kinds):
                found.append(value)
            else:
                stack.append(_referents(value, found, classes))
    return tuple(found)


def seed_own_generators(generators: Sequence[OwnGenerator], seed: int) -> None:
    """Seed generators in place, each differently, and differently from the global ones with that seed."""
    for number, generator in enumerate(generators, 1):
        own = (seed + number * _SEED_STEP) % 2**63
        if isinstance(generator, random.Random):
            generator.seed(own)
        elif isinstance(generator, torch.Generator):
            generator.manual_seed(own)
        elif isinstance(generator, np.random.Generator):
            generator.bit_generator.state = type(generator.bit_generator)(own).state
        else:
            try:
                generator.seed(own % 2**32)
            except TypeError:  # it is built on another algorithm than the Mersenne Twister
                algorithm = getattr(np.random, generator.get_state(legacy=False)["bit_generator"])
                generator.set_state(np.random.RandomState(algorithm(own)).get_state(legacy=False))


def generator_position(generator: OwnGenerator) -> Any:
    """Return a value that changes with each draw from a generator."""
    if isinstance(generator, torch.Generator):
        return generator.get_state().numpy().tobytes()
    if isinstance(generator, random.Random):
        return random.Random.getstate(generator)  # that of `SystemRandom` raises
    if isinstance(generator, np.random.Generator):
        return str(generator.bit_generator.state)
    return str(generator.get_state(legacy=False))


def _referents(value: Any, found: Sequence[Any], classes: set[int]) -> Iterator[Any]:
    """Yield what an object refers to. The caller searches each before it asks for the next, and so extends `found`.

    `classes` collects the ids of the classes of which an instance has been searched.
    """
    kind = type(value)  # `isinstance` would ask a proxy for its class
    if issubclass(kind, dict | list | tuple):
        items, before = dict.values(value) if issubclass(kind, dict) else value, len(found)
        yield from list(islice(items, MAX_SEARCHED_ITEMS))  # a copy, since a reader thread may add to a cache
        if len(found) > before:
            yield from list(items)
    if kind is FunctionType:
        yield from _function_referents(value)
    elif kind in _WRAPPERS:
        yield from (getattr(value, name) for name in _WRAPPERS[kind])
    elif issubclass(kind, type):
        yield from _members(value)
    elif kind is SimpleNamespace or kind.__module__.partition(".")[0] not in sys.stdlib_module_names:
        yield from _attributes(value)
        if id(kind) not in classes:
            classes.add(id(kind))
            yield from _members(kind, without=_CONSTRUCTORS)


def _members(kind: type, without: Sequence[str] = ()) -> Iterator[Any]:
    for base in kind.__mro__:
        is_users = _is_users(sys.modules.get(base.__module__))
        for name, member in list(vars(base).items()):
            if name == "__annotate_func__":  # Python makes it, and its closure would lead to the constructor
                continue
            if name not in without and (is_users or issubclass(type(member), OwnGenerator)):
                yield member


def _attributes(value: Any) -> Iterator[Any]:
    with suppress(AttributeError):
        yield from list(object.__getattribute__(value, "__dict__").values())
    for base in type(value).__mro__:
        for slot in vars(base).values() if "__slots__" in vars(base) else ():
            if type(slot) is MemberDescriptorType:
                with suppress(AttributeError):  # it is not set
                    yield slot.__get__(value)


def _function_referents(function: FunctionType) -> Iterator[Any]:
    yield from (function.__defaults__, function.__kwdefaults__)
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        if name != "__class__":  # of `super()`; it would lead to the constructor
            with suppress(ValueError):  # it is empty
                yield cell.cell_contents
    if not is_installed(function.__code__.co_filename):
        codes = list(nested_code(function.__code__))
        names = [name for code in codes for name in code.co_names]  # these include attributes, as in `self.rng`
        loaded = [each.argval for code in codes for each in dis.get_instructions(code) if each.opname == "LOAD_GLOBAL"]
        for value in _named(function.__globals__, loaded):
            yield value
            if type(value) is ModuleType and _is_users(value):
                yield from _named(vars(value), names)


def _named(variables: Mapping[str, Any], names: Iterable[str]) -> list[Any]:
    return [_resolve_lazy_import(variables[name]) for name in names if name in variables]


def _resolve_lazy_import(value: Any) -> Any:
    """Return what a ``lazy import`` of Python 3.15 stands for. Until its first use, the module holds a placeholder."""
    if type(value).__name__ == "lazy_import":
        with suppress(Exception):  # the code may never use it, and otherwise gets the error itself
            return value.resolve()
    return value


def _is_users(module: ModuleType | None) -> bool:
    package = "" if module is None else module.__name__.partition(".")[0]
    if package in {"", "structlearn"} or package in sys.stdlib_module_names:
        return False
    return not is_installed(vars(module).get("__file__") or "")
