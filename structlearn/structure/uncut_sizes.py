"""The sizes that a model had before its first cut, from which a pruned model can be described and built again.

Each module keeps its own as a JSON string. That follows it into copies and exports, is not part of a `state_dict`, and
does not tie a pickled model to this package.
"""

import json
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from torch import nn

from structlearn.structure.size_attributes import AttributePlace

_ATTRIBUTE: Final = "_uncut_sizes"


class UncutSizes(NamedTuple):
    """What a module was built with."""

    shapes: dict[str, list[int]]
    """The shapes of its own parameters and buffers."""
    attributes: dict[tuple[str | int, ...], int]
    """The integers that have followed a cut, by their paths."""
    entries: list[str] | None = None
    """If layers were deleted from this container: the keys that the remaining ones had."""


def uncut_sizes(module: nn.Module) -> UncutSizes:
    """Return the sizes that are recorded for a module; none if its model was never cut."""
    shapes, attributes, entries = json.loads(vars(module).get(_ATTRIBUTE, "[{}, [], null]"))
    return UncutSizes(shapes, {tuple(path): value for path, value in attributes}, entries)


def set_uncut_sizes(module: nn.Module, sizes: UncutSizes) -> None:
    """Replace the sizes that are recorded for a module."""
    vars(module)[_ATTRIBUTE] = json.dumps([sizes.shapes, list(sizes.attributes.items()), sizes.entries])


def was_cut(model: nn.Module) -> bool:
    """Return whether a model has been cut since it was built."""
    return any(_ATTRIBUTE in vars(each) for each in model.modules())


def knows_uncut_sizes(model: nn.Module) -> bool:
    """Return whether a model has been cut, and has got no new layer since."""
    return all(_ATTRIBUTE in vars(module) for module in model.modules() if list(module.parameters(recurse=False)))


def record_uncut_sizes(model: nn.Module, places: Iterable[AttributePlace]) -> None:
    """Record the shapes of all tensors and the integers at these places, unless an earlier cut has done so."""
    for module in model.modules():
        if _ATTRIBUTE not in vars(module):
            tensors = (*module.named_parameters(recurse=False), *module.named_buffers(recurse=False))
            if tensors:
                set_uncut_sizes(module, UncutSizes({key: list(each.shape) for key, each in tensors}, {}))
    for place in places:
        sizes = uncut_sizes(module := model.get_submodule(place.module))
        if place.path not in sizes.attributes and all(type(key) in {str, int} for key in place.path):
            sizes.attributes[place.path] = read_attribute(module, place.path)
            set_uncut_sizes(module, sizes)


def read_attribute(module: nn.Module, path: Iterable[Any]) -> int:
    """Return the integer that attributes, keys and indices lead to."""
    holder: Any = module
    for key in path:
        holder = (holder if isinstance(holder, tuple | list | dict) else vars(holder))[key]
    return int(holder)
