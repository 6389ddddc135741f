"""Give a model the shape and the weights of a pruned model's `state_dict`.

The dict's metadata describes the shape. Safetensors files and new dicts lack it; then the tensors' sizes show how many
units each set has kept.
"""

import re
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import asdict, replace
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn

from structlearn.rebuild.pruned_shape import (
    PrunedShape,
    all_tensors,
    describe_shape,
    resized_buffers,
    restore_pruned,
    restore_uncut,
    tied_names,
)
from structlearn.rebuild.transformers_models import is_transformers_model, random_inputs
from structlearn.structure import Plan, Structure
from structlearn.structure.size_attributes import integer_attributes
from structlearn.structure.uncut_sizes import was_cut
from structlearn.torch_utils.example_inputs import Example, place_example
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.state_tree import without_unstorable_metadata

METADATA_KEY: Final = "structlearn_cuts"
"""Names the cuts in the metadata of a state dict. An entry of its own would not load into copies of the model."""
_WRAPPERS: Final = re.compile(r"^((module|_orig_mod)(\.|$))+")
"""What DataParallel and torch.compile put before the names."""


def describe_state(model: nn.Module) -> dict[str, Any]:
    """Return the metadata for a model's state dict; nothing if it was never cut."""
    if not was_cut(model):
        return {}
    constants = {name: buffer for name, buffer in resized_buffers(model).items() if ".running_" not in name}
    return {"shape": asdict(describe_shape(model)), "buffers": constants}


def resize_model(model: nn.Module, shape: PrunedShape, tensors: Mapping[str, Any]) -> None:
    """Do as :func:`restore_pruned` for a model that may itself have been cut, further or less far."""
    if was_cut(model):
        if describe_shape(model).entries == shape.entries:
            shape = replace(shape, entries={})
        trial = copy_model(model)  # so that an error leaves the model as it is
        restore_uncut(trial)
        restore_pruned(trial, shape, tensors)
        restore_uncut(model)
    restore_pruned(model, shape, tensors)


def load_pruned_state(
    model: nn.Module,
    state: Mapping[str, Any],
    example: Example | None,
    resizing: Callable[[nn.Module], AbstractContextManager[None]],
) -> None:
    """Load a state dict of the model at any stage of its pruning, in place. New sizes are given within `resizing`.

    Raises:
        ValueError: it does not fit, or its shape cannot be told without an example. The model is not changed.
    """
    own = all_tensors(model)
    tensors = {name if name in own else _WRAPPERS.sub("", name): value for name, value in state.items()}
    for name, first in tied_names(own).items():  # safetensors holds one of them
        if name in tensors or first in tensors:
            tensors.setdefault(first, tensors.get(name))
            tensors.setdefault(name, tensors[first])
    missing = [name for name in without_unstorable_metadata(model.state_dict()) if name not in tensors]
    if missing:
        raise ValueError(f"it has {missing[0]}, which was not saved")
    if all(tensors[name].shape == own[name].shape for name in own.keys() & tensors.keys()):
        model.load_state_dict(tensors)
        return
    for metadata in getattr(state, "_metadata", {}).values():  # the outermost module comes first
        cuts = metadata.get(METADATA_KEY, {})
        if "shape" in cuts and tensors.keys() | own.keys() >= cuts["shape"]["uncut_shapes"].keys():
            shape, tensors = PrunedShape(**cuts["shape"]), cuts["buffers"] | tensors
            break
    else:
        shape = _infer_shape(model, tensors, example)
    with resizing(model):
        resize_model(model, shape, tensors)


def _infer_shape(model: nn.Module, tensors: Mapping[str, Any], example: Example | None) -> PrunedShape:
    trial = copy_model(model)
    restore_uncut(trial)
    if example is None and is_transformers_model(model):
        example = random_inputs(model) or None
    if example is None:
        _check_is_sized_by_weights(trial, tensors)
        return describe_shape(trial)
    structure = Structure(trial, place_example(trial, example))
    structure.apply(_plan_for_sizes(structure, tensors))
    lost = resized_buffers(trial).keys() - tensors.keys()
    if lost:
        raise ValueError(f"its buffer {min(lost)} was pruned, and was not saved")
    for name, tensor in all_tensors(trial).items():
        if name in tensors and tensors[name].shape != tensor.shape:
            raise ValueError(f"no cut gives its {name} the saved shape {tuple(tensors[name].shape)}")
    return describe_shape(trial)


def _check_is_sized_by_weights(model: nn.Module, tensors: Mapping[str, Any]) -> None:
    """Raise ValueError if a number of heads, a removed block or the like may have changed the forward pass."""
    has_removed_block = any(isinstance(value, Tensor) and not value.numel() for value in tensors.values())
    for name, module in model.named_modules():
        is_custom = not type(module).__module__.startswith("torch.nn.")
        may_have_sizes = is_custom or isinstance(module, nn.GroupNorm | nn.Unflatten)
        is_grouped = getattr(module, "groups", 1) != 1
        if has_removed_block or is_grouped or (may_have_sizes and integer_attributes(name, module)):
            raise ValueError(
                "the state dict has lost the description of its cuts, which only torch.save of the dict itself keeps, "
                "so they must be traced; give a batch: load_pruned(..., example=inputs)"
            )


def _plan_for_sizes(structure: Structure, tensors: Mapping[str, Any]) -> Plan:
    """Return a plan that gives the model the tensors' sizes. Each axis' length is linear in the widths of the sets."""
    widths = np.array(list(structure.widths.values()))
    set_of_unit = np.repeat(np.arange(len(widths)), widths)
    rows, lengths = [np.zeros(len(widths))], [0]
    for axis in structure.axes:
        saved = tensors.get(axis.tensor)
        if torch.is_tensor(saved) and saved.numel() and saved.dim() > axis.axis:
            units = axis.units[axis.units >= 0]
            rows.append(np.bincount(set_of_unit[units], minlength=len(widths)) / widths)
            lengths.append(saved.shape[axis.axis] - (len(axis.units) - len(units)))
    # The sets of a removed block are in no equation, so the least-norm solution gives them no units.
    kept = np.linalg.lstsq(np.array(rows), np.array(lengths), rcond=None)[0].round().astype(int)
    return Plan({name: tuple(range(count)) for name, count in zip(structure.widths, kept, strict=True)})
