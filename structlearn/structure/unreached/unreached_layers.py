"""Guess from sizes and scope which sets the layers that an example did not reach depend on.

Such a layer is called by the nearest module around it that ran, or by one further out. So it meets a tensor that these
modules see: their inputs, the results of their own operators, or the outputs of their children. What happens inside a
child is hidden from them. Of the tensors that they see, those count whose sizes fit the layer.

A guess only leaves units whole. Rejected: cutting the layer along with the set that fits, because with equal widths
the wrong set gives the right shapes and wrong values.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from math import prod
from typing import Final

from torch import nn
from torch.nn.modules.conv import _ConvNd

from structlearn.structure.coupled_sets import Layout
from structlearn.structure.module_calls import ShapeLabels
from structlearn.structure.residual_blocks import is_inside
from structlearn.structure.size_attributes import names_in_code
from structlearn.structure.unreached.protection import Evidence, Protection
from structlearn.torch_utils.transposed_linear import TransposedLinear

_CONCATENATIONS: Final = frozenset({"cat", "concat", "concatenate", "hstack"})
_NUMBERED_LOOPS: Final = frozenset({"enumerate", "zip", "range"})
_CONTAINERS: Final = (nn.ModuleList, nn.ModuleDict, nn.Sequential, nn.ParameterList, nn.ParameterDict)


@dataclass
class _Sizes:
    """The lengths of the axes by which an unreached layer may meet the rest of the model."""

    inputs: set[int] = field(default_factory=set)
    outputs: set[int] = field(default_factory=set)
    others: set[int] = field(default_factory=set)
    """The lengths in normalizations and bare tensors."""

    def add_layer(self, inputs: int | None, outputs: int) -> None:
        """Add the next linear layer. It may read an earlier one, and then needs nothing from outside."""
        if inputs in self.outputs:
            self.others.add(inputs)
        elif inputs is not None:
            self.inputs.add(inputs)
        self.outputs.add(outputs)


def unreached_layers(layout: Layout, tensors: Iterable[str]) -> dict[str, list[str]]:
    """Group unreached tensors by the outermost module of which nothing was used. A bare tensor stands for itself."""
    traced = layout.traced
    used = [*traced.reached, *(f"{call.name}." for call in traced.calls)]
    reached = {module for name in used for module in _ancestors(name)}
    found: dict[str, list[str]] = {}
    for name in tensors:
        layer = next((module for module in _ancestors(name) if module not in reached), name)
        found.setdefault(layer, []).append(name)
    return found


def guess_protections(model: nn.Module, layout: Layout, tensors: Iterable[str]) -> list[Protection]:
    """Return the sets that these unreached tensors may depend on."""
    found = []
    for layer, own in unreached_layers(layout, tensors).items():
        if _is_spare_constant(model, layout, layer):
            continue
        likely, possible = _fitting_sets(model, layout, layer, _sizes_of(model, own))
        likely.update(name for name, held in layout.tensors.items() if not held.isdisjoint(own))  # recurrent cells
        if not _is_named_in_code(model, layer):  # probably dead
            likely, possible = set(), likely
        for names, evidence in ((likely, Evidence.LIKELY), (possible - likely, Evidence.POSSIBLE)):
            if names:
                found.append(Protection(layer, tuple(name for name in layout.sets if name in names), evidence))
    return found


def numbered_blocks(model: nn.Module, layout: Layout, blocks: Collection[str]) -> list[Protection]:
    """Return the blocks that unreached layers may refer to by number, as early exits do. An export renumbers them."""
    called, found = {call.name for call in layout.traced.calls}, []
    for layer in unreached_layers(layout, layout.traced.unreached):
        caller = _callers(layer, called)[0]
        counts = not _NUMBERED_LOOPS.isdisjoint(_own_names(model.get_submodule(caller), method="forward"))
        names = tuple(name for name in blocks if _callers(name, called)[0] == caller)
        if counts and names and layer not in layout.traced.unreached and _is_named_in_code(model, layer):
            found.append(Protection(layer, names, Evidence.LIKELY))
    return found


def _fitting_sets(model: nn.Module, layout: Layout, layer: str, sizes: _Sizes) -> tuple[set[str], set[str]]:
    """Return the likeliest set for each of a layer's sizes, and all sets that fit, in tensors that its callers see."""
    calls = layout.traced.calls
    callers = _callers(layer, {call.name for call in calls})
    near = [tensor for call in calls if call.name == callers[0] for tensor in call.visible]
    around = [tensor for call in calls if call.name in callers for tensor in call.visible]
    modules = [module for name, module in model.named_modules() if name == callers[0] or is_inside(f"{name}.", layer)]
    concatenates = any(not _CONCATENATIONS.isdisjoint(_own_names(module)) for module in modules)
    likely, possible = set[str](), set[str]()
    for size in sizes.inputs | sizes.outputs | sizes.others:
        is_input = size in sizes.inputs
        exact = _with_length(layout, near, size) or _with_length(layout, around, size)
        if not exact and is_input:  # it may reach into a child, as `self.trunk[:2]` does
            exact = _with_length(layout, [tensor for call in calls for tensor in call.visible], size)
        parts: set[str] = set()
        for length, labels in (axis for tensor in near for axis in tensor):
            # A multiple may be a pooled and flattened feature map, or a scale and a shift.
            is_multiple = length and size % length == 0 and not exact and size not in sizes.others
            if labels is not None and length < size and (is_multiple or (concatenates and is_input)):
                parts.update(layout.sets_of(labels))
        best = [name for name in layout.sets if name in (exact or parts)]
        likely.update(best[-1:] if is_input else best[:1])  # heads read a late layer, and inputs join an early one
        possible |= exact | parts | _with_length(layout, around, size)
    return likely, possible


def _is_spare_constant(model: nn.Module, layout: Layout, name: str) -> bool:
    """Return whether a buffer is beside one of its shape that has no units, as a copy of rotary frequencies is."""
    owner = name.rpartition(".")[0]
    buffers = dict(model.get_submodule(owner).named_buffers(owner, recurse=False))
    constants = buffers.keys() & set(layout.traced.reached) - {axis.tensor for axis in layout.axes}
    return name in buffers and any(buffers[other].shape == buffers[name].shape for other in constants)


def _with_length(layout: Layout, tensors: Iterable[ShapeLabels], size: int) -> set[str]:
    """Return the sets on axes that have this length, as they are or when a sample is flattened."""
    found: set[str] = set()
    for tensor in tensors:
        is_flattened = prod(length for length, _ in tensor[1:]) == size
        for length, labels in tensor:
            if labels is not None and (length == size or is_flattened):
                found.update(layout.sets_of(labels))
    return found


def _sizes_of(model: nn.Module, tensors: Collection[str]) -> _Sizes:
    sizes = _Sizes()
    for name in dict.fromkeys(tensor.rpartition(".")[0] for tensor in tensors):
        module = model.get_submodule(name)
        own = dict((*module.named_parameters(name, recurse=False), *module.named_buffers(name, recurse=False)))
        is_whole = any(tensor.dim() > 1 for key, tensor in own.items() if key in tensors)
        match module:
            case nn.Linear() if is_whole:
                sizes.add_layer(module.in_features, module.out_features)
            case TransposedLinear() if is_whole:
                sizes.add_layer(module.nx, module.nf)
            case _ConvNd() if is_whole:
                sizes.add_layer(module.in_channels, module.out_channels)
            case nn.Embedding() | nn.EmbeddingBag():
                sizes.add_layer(None, module.embedding_dim)
            case nn.RNNBase() | nn.RNNCellBase():
                sizes.add_layer(module.input_size, module.hidden_size)
            case _:
                for key in own.keys() & set(tensors):
                    sizes.others.update(length for length in (*own[key].shape, own[key].numel()) if length > 1)
    return sizes


def _is_named_in_code(model: nn.Module, layer: str) -> bool:
    """Return whether a method of the modules around a layer, other than a constructor, can get at it."""
    ancestors = [model.get_submodule(name) for name in _ancestors(layer)]
    names = {name for module in ancestors for name in _own_names(module)}
    keys = [key for module, key in zip(ancestors, layer.split("."), strict=True) if not isinstance(module, _CONTAINERS)]
    return names.issuperset(keys[-1:]) or not names.isdisjoint({"getattr", "get_submodule", "children"})


def _own_names(module: nn.Module, method: str | None = None) -> frozenset[object]:
    """Return the names in the methods that a module has beyond those of `nn.Module`, or in one of them."""
    return names_in_code(tuple(base for base in type(module).__mro__ if base is not nn.Module), method)


def _ancestors(name: str) -> list[str]:
    """Return the names of the modules around a tensor or module, from the model's own ("") inward."""
    keys = name.split(".")
    return [".".join(keys[:count]) for count in range(len(keys))]


def _callers(name: str, called: Collection[str]) -> list[str]:
    """Return the modules around a layer that ran, from the nearest outward."""
    return [module for module in reversed(_ancestors(name)) if module in called or not module]
