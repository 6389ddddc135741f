"""The objects whose attributes make up the state of a model, a loss or a task."""

from argparse import Namespace
from collections.abc import Iterator
from dataclasses import is_dataclass
from enum import Enum
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Final

from torch import Tensor, nn
from torch.utils.data import Dataset

MAX_ENTRIES: Final = 10_000
"""A longer container is taken for a table or a log, and its entries are not looked at."""
_MODULE_ATTRIBUTES: Final = frozenset(vars(nn.Module()))
_LIBRARIES: Final = frozenset({"torch", "transformers", "structlearn"})


def attribute_owners(root: object) -> dict[str, object]:
    """Return an object, the modules in it and their helpers, by path.

    A helper is an attribute such as a schedule: a namespace, a dataclass, or an object from its owner's package.
    """
    found, seen, waiting = {}, {id(root)}, [("", root)]
    while waiting:
        path, owner = waiting.pop()
        found[path] = owner
        children = list(owner.named_children()) if isinstance(owner, nn.Module) else []
        children += [(name, value) for name, value in own_attributes(owner).items() if _is_helper(value, owner)]
        for name, child in children:
            if id(child) not in seen:
                seen.add(id(child))
                waiting.append((f"{path}.{name}".removeprefix("."), child))
    return found


def own_attributes(owner: object) -> dict[str, Any]:
    """Return an object's attributes, without those that every module has: its mode, and its tables."""
    inherited = _MODULE_ATTRIBUTES if isinstance(owner, nn.Module) else ()
    return {name: value for name, value in getattr(owner, "__dict__", {}).items() if name not in inherited}


def nested_values(value: Any, seen: set[int]) -> Iterator[Any]:
    """Yield a value and all that its lists, tuples and dicts hold, except what has an id in `seen`, which grows."""
    if id(value) in seen:
        return
    seen.add(id(value))
    yield value
    if isinstance(value, list | tuple | dict) and len(value) <= MAX_ENTRIES:
        for entry in value.values() if isinstance(value, dict) else value:
            yield from nested_values(entry, seen)


def package_of(owner: object) -> str:
    """Return the top-level package that defines a function, or the class of any other object."""
    defined = owner if isinstance(owner, FunctionType) else type(owner)
    return str(defined.__module__).partition(".")[0]


def _is_helper(value: object, owner: object) -> bool:
    if isinstance(value, type | Enum | Tensor | Dataset | FunctionType | MethodType | ModuleType):
        return False
    if isinstance(value, nn.Module):  # a module holds those among its children
        return not isinstance(owner, nn.Module)
    if isinstance(value, Namespace | SimpleNamespace):
        return True
    is_related = is_dataclass(value) or package_of(value) == package_of(owner)
    return is_related and package_of(value) not in _LIBRARIES and hasattr(value, "__dict__")
