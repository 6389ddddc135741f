"""Trace which channels are coupled, by a forward pass on the meta device.

A `TorchDispatchMode` propagates channel labels through about a hundred ATen operators, and unites labels that meet.
Unlike a rule for each kind of layer, this works for any module with an example input, including bare parameters, tied
weights, and recurrent layers, which torch decomposes itself. Whatever is not understood is not pruned. No values are
computed, so ResNet-50 takes 0.05 s.

Rejected alternatives: torch.fx fails on control flow and bare parameters, and needs a rule for every kind of layer.
torch.export would work, but takes 2 s for ResNet-50. Torch-Pruning keeps masks as Python lists, does not prune
optimizer state or stacked recurrent layers, and cannot permute units.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from structlearn.structure.label_tracker import LabelTracker, OperatorCall, Role, TensorAxes, find_tensors
from structlearn.structure.label_union_find import FIRST_FREE_LABEL, Labels, LabelUnionFind
from structlearn.structure.meta_device_shortcuts import OperatorRunner
from structlearn.structure.operator_rules.inplace_writes import track_inplace_write
from structlearn.structure.operator_rules.rule_lookup import rule_of
from structlearn.torch_utils.example_inputs import Example, arguments_to_device, call_with_arguments, example_arguments
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_rng_state

if TYPE_CHECKING:
    from collections.abc import Mapping

OUTPUT_REASON: Final = "they are the model's output"
"""The reason that `Structure.fixed` gives for output layers."""


@dataclass
class TraceResult:
    """The result of tracing a forward pass.

    Attributes:
        labels: By tensor name and axis, the labels of each prunable axis of the parameters and buffers.
        roles: The role of each axis that was used, in order of use.
        same: The union-find in which each class of labels is one unit.
        why: The reasons why entries are never pruned, indexed by their label.
    """

    labels: dict[str, dict[int, Labels]] = field(default_factory=dict)
    roles: Mapping[tuple[str, int], Role] = field(default_factory=dict)
    same: LabelUnionFind = field(default_factory=LabelUnionFind)
    why: list[str] = field(default_factory=list)


class LabelingMode(TorchDispatchMode):
    """A dispatch mode that labels the results of every operator by that operator's rule."""

    def __init__(self, tracker: LabelTracker) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.tracker = tracker
        self._results = OperatorRunner()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        output = self._results.of(func, args, kwargs)
        tracker, name, results = self.tracker, str(func.overloadpacket), find_tensors(output)
        if not results:
            return output
        changed = args[0] if args and isinstance(args[0], Tensor) and results[0] is args[0] else None
        if changed is not None:
            track_inplace_write(tracker, name, changed, find_tensors(args[1:], kwargs))
        made = OperatorCall(name, args, kwargs, results)
        for result, axes in zip(results, rule_of(func)(tracker, made), strict=True):
            tracker.put(result, axes)
        return output


def trace_channels(model: nn.Module, example: Example) -> TraceResult:
    """Trace the channels of a model through one forward pass in evaluation mode.

    The pass runs on a meta-device copy, and takes milliseconds whatever the model's size. If the forward pass reads
    values, a full copy is used instead. If some parameters or buffers are unused in evaluation mode (an auxiliary
    output, a running center), a pass in training mode is traced too.

    Args:
        model: Any model. It is not changed.
        example: The model's input: a tensor, a tuple of arguments, or a dict of keyword arguments.

    Raises:
        ValueError: the model cannot be copied, cannot be run with the example, or returns no tensor.
    """
    arguments = example_arguments(model, example)
    device = next((each.device for each in chain(model.parameters(), model.buffers())), torch.device("cpu"))
    with preserve_rng_state(device):  # training draws random numbers
        try:
            return _trace_model(copy_model(model, "meta"), arguments_to_device(arguments, "meta"))
        except Exception:  # noqa: BLE001  a forward pass may raise any error when tensors hold no values
            trial = copy_model(model)
        try:
            return _trace_model(trial, arguments_to_device(arguments, device))
        except Exception as error:
            problem = f"the network cannot be run with the example: {error}; give a batch as it takes it"
            raise ValueError(problem) from error


def _trace_model(model: nn.Module, arguments: tuple[Any, ...]) -> TraceResult:
    tracker = LabelTracker(LabelUnionFind())
    found: dict[str, TensorAxes] = {}
    for name, tensor in [*model.named_parameters(), *model.named_buffers()]:
        found[name] = tracker.own(name, tensor)
    _unite_hidden_couplings(tracker, model, found)
    for each in find_tensors(*arguments):
        tracker.put(each, TensorAxes([None] * each.dim(), data=True))
    _run_traced_forward(tracker, model, arguments)
    used = _used_axes(tracker, found)
    if not all(used.values()):
        model.train()  # all modules: the user may train those in evaluation mode later
        _run_traced_forward(tracker, model, arguments)
        used = _used_axes(tracker, found)
    labels: dict[str, dict[int, Labels]] = {}
    for (name, axis), is_used in used.items():
        if is_used and (axis_labels := found[name].labels[axis]) is not None:
            labels.setdefault(name, {})[axis] = axis_labels
    return TraceResult(labels, tracker.roles, tracker.same, tracker.why)


def _used_axes(tracker: LabelTracker, found: dict[str, TensorAxes]) -> dict[tuple[str, int], bool]:
    """Return, for each candidate axis, whether a forward pass has used it.

    An axis without a role counts as used if its units are, such as a learned initial state, which meets only weights.
    """
    is_used, unsure = {}, {}
    for name, axes in found.items():
        for axis, axis_labels in enumerate(axes.labels):
            if (name, axis) in tracker.roles:
                is_used[name, axis] = True
            elif axis_labels is not None and tracker.free(axis_labels):  # a kernel's height is not free
                is_used[name, axis], unsure[name, axis] = False, axis_labels
    if unsure:
        with_roles = [
            axis_labels for name, axis in tracker.roles if (axis_labels := found[name].labels[axis]) is not None
        ]
        used = np.zeros(len(tracker.same), bool)
        used[tracker.same.find(np.concatenate([np.arange(FIRST_FREE_LABEL), *with_roles]))] = True
        is_used.update({key: bool(used[tracker.same.find(axis_labels)].all()) for key, axis_labels in unsure.items()})
    return is_used


def _run_traced_forward(tracker: LabelTracker, model: nn.Module, arguments: tuple[Any, ...]) -> None:
    with torch.no_grad(), LabelingMode(tracker):
        outputs = find_tensors(call_with_arguments(model, arguments))
    if not outputs:
        raise ValueError("there is no tensor in its output")
    for each in outputs:
        tracker.tie(tracker.get(each).labels, OUTPUT_REASON)


def _unite_hidden_couplings(tracker: LabelTracker, model: nn.Module, found: dict[str, TensorAxes]) -> None:
    """Unite labels whose coupling a forward pass does not reveal: recurrent cells, and tensors listed in `beside`."""
    for name, module in model.named_modules():
        if isinstance(module, nn.RNNBase | nn.RNNCellBase):
            prefix = f"{name}." if name else ""
            parameter_labels = {key: found[prefix + key].labels for key, _ in module.named_parameters(recurse=False)}
            _unite_rnn_cells(tracker, module, parameter_labels)
    for buffer, tensor in _companion_tensors(model).items():
        for goes, along in zip(found[buffer].labels, found[tensor].labels, strict=False):
            if goes is not None and along is not None:
                tracker.same.unite(goes, along)


def _unite_rnn_cells(
    tracker: LabelTracker, module: nn.RNNBase | nn.RNNCellBase, parameter_labels: dict[str, list[Labels | None]]
) -> None:
    cells, outputs, projected = list[Labels](), list[Labels](), getattr(module, "proj_size", 0)
    for key, (rows, *columns) in parameter_labels.items():
        if "_ih" not in key:  # a state of zeros hides that the weights of states are used
            tracker.mark(rows, "out")
            tracker.mark(columns[0] if columns else None, "in")
        if rows is not None:
            gates = rows.reshape(-1, module.hidden_size) if "_hr" not in key else rows[None]
            (outputs if "_hr" in key else cells).extend(gates)  # gates of all cells, one after the other
        across = columns[0] if columns else None
        if across is not None and "_ih" not in key:
            (outputs if projected and "_hh" in key else cells).append(across)
    for each in (cells, outputs):
        for labels in each[1:]:
            tracker.same.unite(each[0], labels)
    if projected:
        tracker.tie(cells, "torch wants more cells than they are projected to")


def _companion_tensors(model: nn.Module) -> dict[str, str]:
    """Map the tensors that must be pruned like another one to that tensor, by name. A forward pass may not use them.

    A module lists them in its attribute `beside`. Their axes correspond to the leading axes of the other tensor.
    """
    found = {}
    first_names = {id(each): name for name, each in model.named_parameters()}  # a tied weight has several
    for name, module in model.named_modules():
        prefix = f"{name}." if name else ""
        for tensor, buffers in getattr(module, "beside", {}).items():
            partner = first_names.get(id(getattr(module, tensor, None)), prefix + tensor)
            found.update({prefix + buffer: partner for buffer in buffers})
    return found
