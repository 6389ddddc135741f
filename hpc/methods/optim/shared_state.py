"""What an optimizer keeps in class attributes and globals, which its trials share with each other and with the run."""

import gc
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain, islice
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple, get_args

import numpy as np
import torch

from structlearn.hpc.data.reading.own_generators import OwnGenerator
from structlearn.hpc.methods.optim.object_graph import is_own_module
from structlearn.hpc.methods.optim.python_draws import MAX_OBJECTS, global_names, reachable, reached_from
from structlearn.hpc.methods.optim.state_encoding import digest_of, generator_state

_GENERATORS: Final = get_args(OwnGenerator)
_DATA: Final = (int, float, torch.Tensor, np.ndarray, Iterator, *_GENERATORS)
_PRINTED_ENTRIES: Final = 10_000
"""More than the state of a generator has."""


class _Saved(NamedTuple):
    """A variable's value and, for a container, its entries."""

    value: Any
    content: Any

    def ids(self) -> list[int]:
        items = chain(*self.content.items()) if isinstance(self.content, dict) else self.content
        return [id(self.value), *map(id, items)]


class SharedVariables:
    """Undoes what trials count and collect in an optimizer's classes, and in the globals that its code names.

    What only the first trial steps change stays as it is. It may stand for a set-up that cannot be repeated, such as
    the registration of an operator.

    Args:
        factory: the optimizer's class or function, before its first trial.
    """

    def __init__(self, factory: Any) -> None:
        origins = getattr(factory, "__mro__", [factory])
        packages = {str(getattr(origin, "__module__", "")).partition(".")[0] for origin in origins}
        reached = islice(reachable(factory), MAX_OBJECTS)
        self._owners = [value for value in reached if _is_own_code(value, packages)]
        self._first = self._after_setup = self._read()

    def note_setup(self) -> None:
        """Note that an optimizer has been built and has stepped."""
        self._after_setup = self._read()

    def restore(self, run_trial: Callable[[], object]) -> None:
        """Give the variables that have changed since the set-up the values from before the first trial.

        They keep their present values if `run_trial` then fails, as it does if the set-up has filled one of them.
        """
        now, before = self._read(), self._after_setup
        changed = [key for key in now if key not in before or now[key].ids() != before[key].ids()]
        if changed:
            gc.collect()  # the finalizer of a trial's optimizer must not release a number that the run's has by then
            values = self._read()
            _assign(changed, self._first)
            with suppress(Exception):  # the user's code
                run_trial()
                values = self._first
            gc.collect()
            _assign(changed, values)

    def _read(self) -> dict[tuple[Any, str], _Saved]:
        found = {}
        for owner in self._owners:
            if isinstance(owner, FunctionType):
                variables = {name: owner.__globals__[name] for name in global_names(owner)}
            else:
                variables = dict(vars(owner))
            for name, value in variables.items():
                if not (name.startswith("__") or callable(value) or issubclass(type(value), ModuleType)):
                    found[owner, name] = _Saved(value, _content(value))
        return found


def _assign(keys: list[tuple[Any, str]], values: dict[tuple[Any, str], _Saved]) -> None:
    """Give some variables their saved values, and delete those that had none."""
    for owner, name in keys:
        saved = values.get((owner, name))
        if isinstance(owner, FunctionType):
            owner.__globals__.pop(name, None)
            if saved is not None:
                owner.__globals__[name] = _refilled(saved)
        elif saved is not None:
            setattr(owner, name, _refilled(saved))
        elif name in vars(owner):
            delattr(owner, name)


def _is_own_code(value: Any, packages: set[str]) -> bool:
    if type(value) is FunctionType:
        return is_own_module(str(value.__globals__.get("__name__")), packages)
    return issubclass(type(value), type) and is_own_module(str(getattr(value, "__module__", "")), packages)


def _content(value: Any) -> dict[Any, Any] | list[Any]:
    if issubclass(type(value), dict):  # `isinstance` would run the code of proxies
        return dict(dict.items(value))  # and a lazy mapping's own methods would load all its entries
    return list(value) if issubclass(type(value), list | deque | set) else []


def _refilled(saved: _Saved) -> Any:
    """Return the value. A container gets its entries back in place, since others may refer to it."""
    if isinstance(saved.value, list | deque):
        saved.value.clear()
        saved.value.extend(saved.content)
    elif isinstance(saved.value, set | dict):
        saved.value.clear()
        saved.value.update(saved.content)
    return saved.value


def digest_reachable_data(optimizer: object) -> list[int]:
    """Return a checksum of each number, tensor, iterator and generator that an optimizer or its code can reach."""
    digests = []
    with np.printoptions(threshold=_PRINTED_ENTRIES):
        for holder in islice(reachable(optimizer), MAX_OBJECTS):
            data = [value for value in reached_from(holder) if issubclass(type(value), _DATA)]
            digests += [digest_of(generator_state(value) or value) for value in data]
    return digests
