"""Find out from an optimizer's code whether any step could draw from the global generator of Python or numpy.

Trial steps cannot rule that out, since an optimizer may first draw after a warm-up. To notice a draw in a run costs as
much as to prepare for one, since both read the generators' states, and it would come too late for that step.
"""

import dis
import gc
import random
import sys
from collections.abc import Iterator
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

import numpy as np

from structlearn.arguments.bytecode import nested_code

MAX_OBJECTS: Final = 200_000
"""A search that has not ended after this many objects counts as a find."""
_NAMES: Final = frozenset({"random", "__import__", "import_module", "resolve_name", "globals", "exec"})
"""Names by which code reaches the generators, or code that the search cannot follow."""
_LIBRARIES: Final = sys.stdlib_module_names | {"torch", "numpy"}
"""Their functions give the caller numbers of those generators only through a module named `random`."""


def may_draw_from_python(optimizer: object) -> bool:
    """Return False only if nothing that the optimizer holds, or that its code names, leads to those generators."""
    found = enumerate(reachable(optimizer))
    return any(number >= MAX_OBJECTS or _leads_to_generators(value) for number, value in found)


def reachable(start: object) -> Iterator[Any]:
    """Yield an object, and once each object that it holds or that its code names, however indirectly."""
    seen, waiting = {id(start): start}, [start]
    while waiting:
        value = waiting.pop()
        yield value
        for reached in reached_from(value):
            if id(reached) not in seen:
                seen[id(reached)] = reached
                waiting.append(reached)


def _leads_to_generators(value: Any) -> bool:
    kind = type(value)  # `isinstance` would run the code of proxies
    if issubclass(kind, ModuleType):
        path = str(vars(value).get("__name__")).split(".")
        return "random" in path and path[0] != "torch"
    if kind is CodeType:
        imported = [each.argval for each in dis.get_instructions(value) if each.opname == "IMPORT_NAME"]
        names = {word for name in value.co_names for word in name.split(".")}
        return not _NAMES.isdisjoint(names) or not all(map(_is_library, imported))
    if kind.__name__ == "lazy_import":  # of Python 3.15: what it will import cannot be searched yet
        return True
    return issubclass(kind, random.Random | np.random.RandomState)


def reached_from(value: Any) -> Iterator[Any]:
    """Yield what an object holds. Of a module's globals, a function reaches only those that it names."""
    kind = type(value)
    if kind is FunctionType:
        # Also for a library's function, which may be a decorator's wrapper around the user's.
        yield from (value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value))
        if not _is_library(value.__globals__.get("__name__")):
            yield from nested_code(value.__code__)
            yield from (value.__globals__[name] for name in global_names(value))
    elif issubclass(kind, ModuleType):
        if not _is_library(vars(value).get("__name__")):
            yield from (member for name, member in vars(value).items() if not name.startswith("__"))
    elif not (issubclass(kind, type) and _is_library(getattr(value, "__module__", None))):
        yield from gc.get_referents(value)


def global_names(function: FunctionType) -> list[str]:
    """Return the globals that a function names, as far as they exist."""
    return [name for code in nested_code(function.__code__) for name in code.co_names if name in function.__globals__]


def _is_library(module: object) -> bool:
    return str(module).partition(".")[0] in _LIBRARIES
