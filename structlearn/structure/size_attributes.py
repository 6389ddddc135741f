"""Integer attributes of modules that may be sizes, such as `num_heads`: where they are, and how they are changed."""

import copy
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from inspect import unwrap
from types import FunctionType, MethodType, ModuleType
from typing import Any

from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.modules.conv import _ConvNd

from structlearn.arguments.bytecode import used_names
from structlearn.torch_utils.transposed_linear import TransposedLinear

_SIZED_BY_WEIGHTS = (nn.Linear, TransposedLinear, _ConvNd, _NormBase, nn.Embedding, nn.RNNBase, nn.MultiheadAttention)


@dataclass(frozen=True)
class AttributePlace:
    """Where an integer is: a module's name, and the attributes, keys and indices that lead from the module to it."""

    module: str
    path: tuple[str | int, ...]

    def write(self, model: nn.Module, value: int) -> None:
        """Set the integer in a model."""
        _replace(model.get_submodule(self.module), self.path, value)


@dataclass(frozen=True)
class SizeAttribute:
    """An integer that the forward pass needs to be `per_unit` times the width of the set that it `follows`."""

    place: AttributePlace
    follows: str
    per_unit: int


def integer_attributes(name: str, module: nn.Module) -> dict[AttributePlace, int]:
    """Return a module's integers above 1, including those in its shapes.

    Of the many in a configuration or another object that it holds, only those count whose names are in its code.
    """
    if isinstance(module, _SIZED_BY_WEIGHTS) and type(module).__module__.startswith(("torch.", "transformers.")):
        return {}
    used = names_in_code(type(module).__mro__)
    found = sorted(_integers(vars(module), depth=3), key=lambda each: each[0][0] not in used)
    return {
        AttributePlace(name, path): value
        for path, value in found
        if all(key in used for key in path[1:] if isinstance(key, str))
    }


def unshare_holders(model: nn.Module, places: Iterable[AttributePlace]) -> None:
    """Give a model copies of the objects that hold these integers: a teacher may be built from one configuration."""
    holders, copies = set[int](), dict[int, Any]()
    for place in places:
        holder: Any = vars(model.get_submodule(place.module))
        for key in place.path[:-1]:
            holder = (holder if isinstance(holder, dict) else vars(holder))[key]
            holders.add(id(holder))

    def copied(value: Any, depth: int) -> Any:
        if id(value) in copies:
            return copies[id(value)][1]
        entries = _entries(value).items() if depth else ()
        changed = {key: new for key, each in entries if (new := copied(each, depth - 1)) is not each}
        if not changed and id(value) not in holders:
            return value
        own = copy.copy(value)
        if changed:
            _entries(own).update(changed)
        copies[id(value)] = value, own  # the original, too: without it another object could get its id
        return own

    for module in model.modules() if holders else ():
        vars(module).update({key: copied(each, 2) for key, each in vars(module).items()})


@cache
def names_in_code(bases: tuple[type, ...], method: str | None = None) -> frozenset[object]:
    """Return the attribute names and the strings in one method of classes, or in all but their constructors."""
    skipped = {"__init__", "__annotate_func__"}  # Python makes the latter, and it names every annotated attribute
    methods = [
        each for base in bases for key, each in vars(base).items() if key not in skipped and method in {None, key}
    ]
    getters = [each.fget if isinstance(each, property) else each for each in methods]
    functions = [unwrap(each) for each in getters if isinstance(each, FunctionType)]
    codes = [each.__code__ for each in functions if isinstance(each, FunctionType)]
    return frozenset(name for code in codes for name in used_names(code))


def _integers(holder: Any, depth: int) -> Iterator[tuple[tuple[str | int, ...], int]]:
    for key, value in _entries(holder).items():
        if type(value) is int and value > 1:
            yield (key,), value
        elif depth > 1:
            yield from (((key, *path), each) for path, each in _integers(value, depth - 1))


def _entries(holder: Any) -> dict[Any, Any]:
    if isinstance(holder, tuple | list):
        is_shape = len(holder) <= 8 and all(type(each) is int for each in holder)
        return dict(enumerate(holder)) if is_shape else {}
    if isinstance(holder, nn.Module | Tensor | type | ModuleType | FunctionType | MethodType):
        return {}
    entries = holder if isinstance(holder, dict) else getattr(holder, "__dict__", {})
    return entries if len(entries) <= 256 else {}


def _replace(holder: Any, path: tuple[Any, ...], value: int) -> Any:
    """Set an integer below `holder`. Return the holder, which is a new one if it is a tuple."""
    if not path:
        return value
    key = path[0]
    if isinstance(holder, tuple):
        sizes = [value if index == key else each for index, each in enumerate(holder)]
        return getattr(holder, "_make", type(holder))(sizes)
    entries: Any = holder if isinstance(holder, list | dict) else vars(holder)
    entries[key] = _replace(entries[key], path[1:], value)
    return holder
