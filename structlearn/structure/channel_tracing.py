"""Trace which channels are coupled, by a forward pass on the meta device.

A `TorchDispatchMode` propagates channel labels through about a hundred ATen operators, and unites labels that meet.
Unlike a rule for each kind of layer, this works for any module with an example input, including bare parameters, tied
weights, and recurrent layers, whose fused kernels are off. Whatever is not understood is not pruned. No values are
computed, so ResNet-50 takes about 0.1 s.

Rejected alternatives: torch.fx fails on control flow and bare parameters, and needs a rule for every kind of layer.
torch.export would work, but takes 2 s for ResNet-50. Torch-Pruning keeps masks as Python lists, does not prune
optimizer state or stacked recurrent layers, and cannot permute units.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from structlearn.structure.label_tracker import (
    FIRST_FREE_LABEL,
    Labels,
    LabelTracker,
    LabelUnionFind,
    Note,
    OperatorCall,
    Role,
    TensorAxes,
    find_tensors,
    track_inplace_write,
)
from structlearn.structure.meta_device_shortcuts import OperatorRunner
from structlearn.structure.module_calls import DataFlow, ModuleCall, first_tensor, watch_modules
from structlearn.structure.operator_rules.norm_ops import follow_summaries
from structlearn.structure.operator_rules.pointwise_ops import pointwise_rule, same_axes_rule
from structlearn.structure.operator_rules.rule_lookup import rule_of
from structlearn.structure.operator_rules.rule_registry import EXTENDED_OPERATORS, INDIRECT_OPERATORS
from structlearn.structure.operator_rules.shape_ops import resolve_products
from structlearn.structure.reasons import Reason, running_line
from structlearn.structure.recurrent_state.state_tracing import StateLabels, TracedState
from structlearn.torch_utils.attention import use_prunable_attention
from structlearn.torch_utils.example_inputs import (
    Example,
    arguments_to_device,
    call_with_arguments,
    example_arguments,
    place_arguments,
)
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import model_device, preserve_rng_state
from structlearn.torch_utils.unfused_kernels import UNFUSED_CELLS, unfused_kernels

OUTPUT_REASON: Final = "they are the model's output"
"""The reason that `Structure.fixed` gives for output layers."""
_INNER_OUTPUTS: Final = ("encoder_last_hidden_state", "_model_output", "past_key_values")
_SINGLETON_OPERATORS: Final = frozenset({"aten.unsqueeze", "aten.expand"})


@dataclass
class TraceResult:
    """The result of tracing a forward pass.

    Attributes:
        labels: By tensor name and axis, the labels of each prunable axis of the parameters and buffers.
        roles: The role of each axis that was used, in order of use.
        same: The union-find in which each class of labels is one unit.
        why: The reasons why entries are never pruned, indexed by their label.
        notes: The traits of labels.
        positional: The labels that meet values which depend on their positions.
        calls: The calls of modules in evaluation mode, in the order in which they begin.
        norms: The modules that normalize across units, each with the axis of these, counted from the end.
        residual: The modules that could be skipped, each with the length of the tuple that it returns, or 0.
        outputs: The shapes of the model's outputs.
        output_layers: The layers whose units are an axis of an output.
        on_meta: Whether the forward pass runs on the meta device.
        needs_training: Whether some parameters or buffers are unused in evaluation mode.
        reached: The parameters and buffers that an operator has got, in either mode.
        unreached: The others, if they have floating-point entries that could belong to units.
        lines: For each of the reached tensors, the file and the line of the model's code that first uses it.
        states: The recurrent states among the arguments.
        state_outputs: The numbers of the outputs that are their next values.
    """

    labels: dict[str, dict[int, Labels]] = field(default_factory=dict)
    roles: Mapping[tuple[str, int], Role] = field(default_factory=dict)
    same: LabelUnionFind = field(default_factory=LabelUnionFind)
    why: list[Reason] = field(default_factory=list)
    notes: list[Note] = field(default_factory=list)
    positional: list[tuple[Labels, Reason]] = field(default_factory=list)
    calls: list[ModuleCall] = field(default_factory=list)
    norms: dict[str, int] = field(default_factory=dict)
    residual: dict[str, int] = field(default_factory=dict)
    outputs: list[torch.Size] = field(default_factory=list)
    on_meta: bool = False
    needs_training: bool = False
    reached: list[str] = field(default_factory=list)
    unreached: list[str] = field(default_factory=list)
    lines: dict[str, tuple[str, int]] = field(default_factory=dict)
    states: list[TracedState] = field(default_factory=list)
    state_outputs: list[int] = field(default_factory=list)
    output_layers: set[str] = field(default_factory=set)

    def fix(self, labels: Labels, why: Reason) -> None:
        """Fix labels after the pass, so that they are never pruned."""
        if why not in self.why:
            self.why.append(why)
        self.same.unite(labels, np.array([min(self.why.index(why), FIRST_FREE_LABEL - 1)]))


class LabelingMode(TorchDispatchMode):
    """A dispatch mode that labels the results of every operator by that operator's rule."""

    def __init__(self, tracker: LabelTracker) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.tracker = tracker
        self.flow = DataFlow()
        self.made: list[Tensor] = []
        """The results of the operators, for a recorder to take."""
        self.lines: dict[int, tuple[str, int]] = {}
        """The line of the model's code that created or else first used each tensor, by the tensor's id."""
        self._results = OperatorRunner()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if str(func.overloadpacket) in UNFUSED_CELLS:
            with self:
                return UNFUSED_CELLS[str(func.overloadpacket)](*args, **kwargs)
        output = self._results.of(func, args, kwargs)
        tracker, name, results = self.tracker, str(func.overloadpacket), find_tensors(output)
        if not results:
            return output
        tracker.line = running_line()
        changed = args[0] if args and isinstance(args[0], Tensor) and results[0] is args[0] else None
        if changed is not None and name != "aten.index_put_":  # its axes do not align as in broadcasting
            track_inplace_write(tracker, name, changed, find_tensors(args[1:], kwargs))
        made, rule = OperatorCall(name, args, kwargs, results), rule_of(func)
        tensors = made.tensors
        given = [tracker.get(each) for each in tensors]
        if name in INDIRECT_OPERATORS:
            tracker.note([each for axes in given for each in axes.labels], "indirect", f"{name} needs all of it")
        if name in EXTENDED_OPERATORS:
            tracker.note_extended([labels for axes in given for labels in axes.labels])
        positional = any(axes.positional for axes in given) and not any(axes.weight for axes in given)
        summaries = [each for axes in given for each in axes.summaries]
        is_pointwise = rule in (pointwise_rule, same_axes_rule) or name in _SINGLETON_OPERATORS
        for result, axes in zip(results, rule(tracker, made), strict=True):
            axes.positional |= positional and not axes.data and not name.startswith("aten.new_")
            tracker.put(result, axes)
            follow_summaries(tracker, summaries, result, is_pointwise=is_pointwise)
        self.made += results
        for tensor in (*tensors, *results):
            self.lines.setdefault(id(tensor), tracker.line)
        self.flow.operator(name, tensors, results, keeps_places=is_pointwise or "norm" in name or "view" in name)
        return output


class _CallRecorder:
    """Forward hooks that give each module's call what the tracker has seen during it, and outside of its children."""

    def __init__(self, mode: LabelingMode, traced: TraceResult) -> None:
        self._tracker, self._flow, self._traced = mode.tracker, mode.flow, traced
        self._made, self._lines = mode.made, mode.lines
        self._running: list[ModuleCall] = []
        self._normalized: dict[str, Labels | None] = {}

    def enter(self, name: str, _module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._collect()
        given = first_tensor(args, kwargs)
        self._running.append(ModuleCall(name, [each for each in self._tracker.get(given).labels if each is not None]))
        self._traced.calls.append(self._running[-1])
        self._flow.enter(name, given)
        self._made += [value for value in (*args, *kwargs.values()) if isinstance(value, Tensor)]

    def leave(self, name: str, _module: nn.Module, _args: Any, output: Any) -> None:
        self._collect()
        while self._running.pop().name != name:  # the forward pass has caught an exception
            self._flow.leave(None)
        self._flow.leave(output)
        self._made += output_tensors(list(output.values()) if isinstance(output, Mapping) else output)  # the caller's
        if (normalized := self._normalized.pop(name, None)) is not None and isinstance(output, Tensor):
            find, labels = self._tracker.same.find, self._tracker.get(output).labels
            for axis, each in enumerate(labels):  # a layer may permute its axes around the normalization
                if each is not None and np.array_equal(find(each), find(normalized)):
                    self._traced.norms[name] = axis - len(labels)

    def _collect(self) -> None:
        tracker = self._tracker
        for call in self._running[-1:]:
            for tensor in tracker.split_results:
                shape = list(zip(tensor.shape, tracker.get(tensor).labels, strict=True))
                call.splits.append((shape, self._lines[id(tensor)]))
            for each, axis in tracker.normalized:
                self._traced.norms[call.name] = axis % each.dim() - each.dim()
                self._normalized[call.name] = tracker.get(each).labels[axis]
            for tensor in self._made:
                axes = tracker.get(tensor)
                if axes.data and any(labels is not None for labels in axes.labels):
                    call.visible.append(list(zip(tensor.shape, axes.labels, strict=False)))
        self._made.clear()
        tracker.split_results.clear()
        tracker.normalized.clear()


def trace_channels(model: nn.Module, example: Example) -> TraceResult:
    """Trace the channels of a model through one forward pass in evaluation mode.

    The pass runs on a meta-device copy, and takes milliseconds whatever the model's size. If the forward pass reads
    values, a full copy on the model's device is used instead: the pass may create tensors there. If some parameters or
    buffers are unused in evaluation mode (an auxiliary output, a running center), a pass in training mode is traced
    too.

    Args:
        model: Any model. It is not changed.
        example: The model's input: a tensor, a tuple of arguments, or a dict of keyword arguments.

    Raises:
        ValueError: the model cannot be copied, cannot be run with the example, or returns no tensor.
    """
    arguments = example_arguments(model, example)
    device = model_device(model)
    with preserve_rng_state(device), unfused_kernels(model):  # training draws random numbers
        try:
            traced = _trace_model(copy_model(model, "meta"), arguments_to_device(arguments, "meta"))
            return replace(traced, on_meta=True)
        except Exception:  # noqa: BLE001  a forward pass may raise any error when tensors hold no values
            trial = copy_model(model, lazy=True)
        try:
            return _trace_model(trial, place_arguments(model, arguments, device))
        except Exception as error:
            problem = f"the network cannot be run with the example: {error}; give a batch as it takes it"
            raise ValueError(problem) from error


def _trace_model(model: nn.Module, arguments: tuple[Any, ...]) -> TraceResult:
    tracker = LabelTracker(LabelUnionFind())
    traced = TraceResult({}, tracker.roles, tracker.same, tracker.why, tracker.notes, tracker.positional)
    use_prunable_attention(model)
    tensors = dict([*model.named_parameters(), *model.named_buffers()])
    found = {name: tracker.own(name, tensor) for name, tensor in tensors.items()}
    _unite_hidden_couplings(tracker, model, found)
    for each in find_tensors(*arguments):
        tracker.put(each, TensorAxes([None] * each.dim(), data=True))
    mode = LabelingMode(tracker)
    # A `forward` on the instance may stand for a script that calls the parts itself, and passes states between them.
    states = StateLabels(tracker, model, () if "forward" in vars(model) else arguments)
    recorder = _CallRecorder(mode, traced)
    hooks = watch_modules(model, recorder.enter, recorder.leave)
    outputs, traced.state_outputs = _run_traced_forward(mode, model, arguments, states)
    traced.outputs = [output.shape for output in outputs]
    traced.output_layers = _output_layers(tracker, outputs, traced.state_outputs)
    traced.residual = mode.flow.residual_modules(model)
    for hook in hooks:
        hook.remove()
    lines = mode.lines
    if not all(_used_axes(tracker, found).values()):
        traced.needs_training = True
        model.train()  # all modules: the user may train those in evaluation mode later
        mode = LabelingMode(tracker)
        _run_traced_forward(mode, model, arguments, states)
        lines = mode.lines | lines
    companions = _companion_tensors(model)
    for name, tensor in tensors.items():
        if id(tensor) in lines:
            traced.lines[name] = lines[id(tensor)]
            traced.reached.append(name)
        elif name not in companions and tensor.numel() > 1 and (tensor.is_floating_point() or tensor.is_complex()):
            traced.unreached.append(name)
    resolve_products(tracker)
    for (name, axis), is_used in _used_axes(tracker, found).items():
        if is_used and (axis_labels := found[name].labels[axis]) is not None:
            traced.labels.setdefault(name, {})[axis] = axis_labels
    traced.states = states.states(traced.labels)
    return traced


def _output_layers(tracker: LabelTracker, outputs: list[Tensor], states: list[int]) -> set[str]:
    layers = set()
    for number, output in enumerate(outputs):
        for labels in tracker.get(output).labels:
            if labels is not None and number not in states:
                layers |= {name.rpartition(".")[0] or name for name, _ in tracker.owning_axes(labels)}
    return layers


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


def output_tensors(output: Any) -> list[Tensor]:
    """Return the tensors in a model's output, without the inner ones that transformers returns beside it.

    These are the cache of keys and values, and the states of an encoder or a tower. They shrink with the model.
    """
    if isinstance(output, Mapping):
        output = [each for key, each in output.items() if not str(key).endswith(_INNER_OUTPUTS)]
    parts = output if isinstance(output, list | tuple) else [output]
    return find_tensors([each for each in parts if not type(each).__name__.endswith("Cache")])


def _run_traced_forward(
    mode: LabelingMode, model: nn.Module, arguments: tuple[Any, ...], states: StateLabels
) -> tuple[list[Tensor], list[int]]:
    """Run the model and fix its outputs. Return them, and the numbers of those that are states."""
    with torch.no_grad(), mode:
        output = call_with_arguments(model, arguments)
    outputs = output_tensors(output)
    if not outputs:
        raise ValueError("there is no tensor in its output")
    mode.flow.use(outputs)
    if isinstance(output, Mapping):  # a cache of tuples, as in transformers 4, needs an entry from every block
        mode.flow.use(output_tensors(output.get("past_key_values")))
    mode.tracker.line = ("", 0)
    next_states = states.match(outputs)
    for number, tensor in enumerate(outputs):
        axes = mode.tracker.get(tensor)
        line = mode.lines.setdefault(id(tensor), ("", 0))  # a parameter that is only returned is reached, too
        mode.tracker.tie(axes.labels[:-1] if number in next_states else axes.labels, Reason(OUTPUT_REASON, *line))
        for summary in axes.summaries:
            mode.tracker.tie([summary.labels], summary.why)
    return outputs, next_states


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
