"""Describe a pruned model as plain data and tensors, and turn a newly built model into it.

A saved model holds its shapes and the integers that followed the cuts, and modules record their first sizes. Rejected:
storing the plan and tracing again, which needs an example and depends on how a later version groups units.
"""

from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import astuple, dataclass, field, replace
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd

from structlearn.rebuild.block_deletion import CONTAINERS, delete_other_entries, entries_of, only_entries
from structlearn.structure.layer_sizes import set_sizes
from structlearn.structure.recurrent_state.state_hook import StateArgument, set_state_arguments, state_arguments
from structlearn.structure.residual_blocks import Skip, is_removed
from structlearn.structure.size_attributes import AttributePlace, integer_attributes, unshare_holders
from structlearn.structure.surgery import replace_data
from structlearn.structure.uncut_sizes import read_attribute, record_uncut_sizes, uncut_sizes
from structlearn.torch_utils.attention import resize_attention
from structlearn.torch_utils.state_tree import without_unstorable_metadata

MAX_BLOCK_OUTPUTS: Final = 64


@dataclass(frozen=True)
class PrunedShape:
    """How a pruned model differs from a newly built one, apart from its tensors. Modules have their present names."""

    uncut_shapes: dict[str, list[int]]
    """The shapes that the tensors had at first, as far as they are known."""
    attributes: list[tuple[str, list[str | int], int, int]]
    """The integers that have followed the cuts: module, path, first value and present value."""
    groups: dict[str, int]
    """The groups of each convolution."""
    skipped: dict[str, int]
    """The modules of removed blocks, each with the length of the block's output."""
    entries: dict[str, list[str]]
    """The containers from which blocks were deleted, each with the keys that the remaining entries had."""
    tied: dict[str, str]
    """Further names of tensors, each with the first one."""
    states: list[tuple[str, int | None, str, int, list[list[int]]]] = field(default_factory=list)
    """The recurrent states that were cut: module, position and name of the argument, number of the tensor in it, and
    the units at first and after each cut."""


def all_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return parameters and buffers under all their names, also the buffers that a `state_dict` omits."""
    return dict([*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)])


def resized_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return the buffers that cuts have made smaller. A new model cannot compute them, even if they are constants."""
    return {
        f"{name}.{key}".lstrip("."): each
        for name, module in model.named_modules()
        for key, each in module.named_buffers(recurse=False)
        if uncut_sizes(module).shapes.get(key, list(each.shape)) != list(each.shape)
    }


def tied_names(tensors: Mapping[str, Any]) -> dict[str, str]:
    """Return the further names of tensors that have several, each with the first one."""
    first: dict[int, str] = {}
    found = {name: first.setdefault(id(each), name) for name, each in tensors.items() if isinstance(each, Tensor)}
    return {name: other for name, other in found.items() if name != other}


def describe_shape(model: nn.Module) -> PrunedShape:
    """Return what :func:`restore_pruned` needs besides the model's tensors."""
    shape = PrunedShape({}, [], {}, {}, {}, tied_names(all_tensors(model)))
    for name, module in model.named_modules():
        sizes = uncut_sizes(module)
        shape.uncut_shapes.update({f"{name}.{key}".lstrip("."): each for key, each in sizes.shapes.items()})
        for path, first in sizes.attributes.items():
            shape.attributes.append((name, list(path), first, read_attribute(module, path)))
        if isinstance(module, _ConvNd):
            shape.groups[name] = module.groups
        if isinstance(skip := vars(module).get("forward"), Skip):
            shape.skipped[name] = skip.outputs
        if sizes.entries is not None:
            shape.entries[name] = sizes.entries
        shape.states.extend((name, *astuple(state)) for state in state_arguments(module))
    return shape


def restore_pruned(model: nn.Module, shape: PrunedShape, state: Mapping[str, Any]) -> None:
    """Give an uncut model the shape and the values of a pruned one, in place.

    Tensors get the type that they were saved in, and stay on their device; those on the meta device come to the CPU.

    Args:
        model: A newly built model.
        shape: The result of :func:`describe_shape`. It need not be trusted: it can only make sizes smaller.
        state: The pruned model's `state_dict`, with any other buffers. A tied tensor needs only its first name.

    Raises:
        ValueError: the model is not the one that was pruned. It is not changed.
    """
    state = {**state, **{name: state[first] for name, first in shape.tied.items() if first in state}}
    containers = []
    with ExitStack() as stack:
        for name, keys in shape.entries.items():
            container = dict(model.named_modules()).get(name)
            if not isinstance(container, CONTAINERS) or not set(keys) <= entries_of(container).keys():
                raise ValueError(f"it has no list {name} with the layers {', '.join(keys)}")
            stack.enter_context(only_entries(container, keys))
            containers.append((container, keys))
        _check_tensors(model, shape, state)
        _check_modules(model, shape)
    for container, keys in containers:
        delete_other_entries(container, keys)
    places = {AttributePlace(name, tuple(path)): value for name, path, _, value in shape.attributes}
    record_uncut_sizes(model, places)
    modules, tensors = dict(model.named_modules()), all_tensors(model)
    resized = {name for name, each in state.items() if name in tensors and each.shape != tensors[name].shape}
    _assign_tensors(model, {name: each for name, each in state.items() if isinstance(each, Tensor)})
    for name, outputs in shape.skipped.items():
        modules[name].requires_grad_(False).forward = Skip(outputs)
    for name in modules.keys() & {name.rpartition(".")[0] for name in resized}:
        if not is_removed(module := modules[name]):
            set_sizes(module, depthwise=name in shape.groups and shape.groups[name] != module.groups)
    unshare_holders(model, places)
    for place, value in places.items():
        place.write(model, value)
    resize_attention(model)
    for entry in shape.states:
        set_state_arguments(modules[entry[0]], [StateArgument(*entry[1:])])
    if extra := {name: state[name] for name in state.keys() - all_tensors(model).keys()}:
        model.load_state_dict(extra, strict=False)


def restore_uncut(model: nn.Module) -> None:
    """Give a pruned model the sizes that it was built with, in place. The tensors that grow get arbitrary values."""
    shape = describe_shape(model)
    grown = placeholder_tensors(model, shape.uncut_shapes)
    _assign_tensors(model, grown)
    for name in shape.skipped:
        del model.get_submodule(name).requires_grad_().forward
    for name in {name.rpartition(".")[0] for name in grown}:
        module = model.get_submodule(name)
        set_sizes(module, depthwise=isinstance(module, _ConvNd) and 1 < module.groups == module.in_channels)
    for name, path, first, _ in reversed(shape.attributes):
        AttributePlace(name, tuple(path)).write(model, first)
    for module in model.modules():
        set_state_arguments(module, [replace(state, units=state.units[:1]) for state in state_arguments(module)])
    resize_attention(model)


def placeholder_tensors(model: nn.Module, sizes: Mapping[str, list[int]]) -> dict[str, Tensor]:
    """Return values with which the model can be traced, for those of its tensors that do not have these sizes."""
    generator, placeholders = torch.Generator("cpu").manual_seed(0), {}
    tensors = all_tensors(model)
    tied = tied_names(tensors)
    for name, own in tensors.items():
        if name in sizes and list(own.shape) != sizes[name] and name not in tied:
            values = torch.rand(sizes[name], generator=generator, device="cpu")
            if values.dim() > 1:  # a vector may be a variance, and stays positive
                values = (values - 0.5) / max(1, values[:1].numel()) ** 0.5
            placeholders[name] = values.to(own.dtype)
    return placeholders | {name: placeholders[first] for name, first in tied.items() if first in placeholders}


def _check_tensors(model: nn.Module, shape: PrunedShape, state: Mapping[str, Any]) -> None:
    tensors, required = all_tensors(model), without_unstorable_metadata(model.state_dict()).keys()
    if missing := [name for name in required if name not in state]:
        raise ValueError(f"it has {missing[0]}, which was not saved")
    if unknown := [name for name in state if name not in tensors and name not in required]:
        raise ValueError(f"it has no {unknown[0]}")
    for name, own in tensors.items():
        saved, uncut = state.get(name, own), shape.uncut_shapes.get(name)
        if own.is_meta and name not in state:
            raise ValueError(f"its {name} is on the meta device, and was not saved")
        if not isinstance(saved, Tensor) or saved.is_floating_point() != own.is_floating_point():
            raise ValueError(f"its {name} has the type {own.dtype}, unlike the saved one")
        if uncut is not None and list(own.shape) != uncut:
            raise ValueError(f"its {name} has the shape {tuple(own.shape)}, not {tuple(uncut)} as before pruning")
        if saved.dim() != own.dim() or any(new > old for new, old in zip(saved.shape, own.shape, strict=True)):
            raise ValueError(f"its {name} has the shape {tuple(own.shape)}, the saved one {tuple(saved.shape)}")


def _check_modules(model: nn.Module, shape: PrunedShape) -> None:
    modules = dict(model.named_modules())
    for name, outputs in shape.skipped.items():
        if name not in modules or not 0 <= outputs <= MAX_BLOCK_OUTPUTS:
            raise ValueError(f"it has no block {name} with {outputs} outputs")
    for name, *_, units in shape.states:
        if name not in modules or not units:
            raise ValueError(f"it has no layer {name} with a state")
    for name in shape.groups:
        if not isinstance(modules.get(name), _ConvNd):
            raise ValueError(f"it has no convolution {name}")  # noqa: TRY004
    for name, path, first, value in shape.attributes:
        integers = integer_attributes(name, modules[name]) if name in modules else {}
        own, label = integers.get(AttributePlace(name, tuple(path))), ".".join(map(str, [name, *path])).lstrip(".")
        if own is None:
            raise ValueError(f"it has no integer {label}")
        if own != first or not 0 <= value <= first:
            raise ValueError(f"its {label} is {own}, but was pruned from {first} to {value}")


def _assign_tensors(model: nn.Module, saved: Mapping[str, Tensor]) -> None:
    """Replace the tensors. Parameters stay the same objects, and tied ones stay tied if their values are equal."""
    assigned: dict[int, tuple[Tensor, Tensor]] = {}
    for name, own in all_tensors(model).items():
        if (value := saved.get(name)) is None:
            continue
        earlier = assigned.get(id(own))
        if earlier is not None and (earlier[0] is value or torch.equal(earlier[0], value)):
            new = earlier[1]
        else:
            new = value.to("cpu" if own.is_meta else own.device, copy=True)
            if isinstance(own, nn.Parameter) and (own.is_meta or earlier is not None):
                new = nn.Parameter(new, own.requires_grad)
            elif isinstance(own, nn.Parameter):
                own.grad = None
                replace_data(own, new)
                new = own
            assigned.setdefault(id(own), (value, new))
        owner, _, key = name.rpartition(".")
        setattr(model.get_submodule(owner), key, new)
