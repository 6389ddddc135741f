"""One custom optimizer of a run, with what the run does around its steps, cuts and checkpoints."""

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final, Literal

import torch
from torch import Tensor, nn
from torch.optim import Optimizer, preserve_state_dtype_on_load

from structlearn.hpc.methods.optim.adapted_rates import rates_as_tensors
from structlearn.hpc.methods.optim.object_graph import (
    Label,
    ObjectGraph,
    attributes_of,
    describe_label,
    is_parameter_state,
    outermost_with,
)
from structlearn.hpc.methods.optim.state_decoding import StateDecoder
from structlearn.hpc.methods.optim.state_encoding import PLAIN_TYPES, StateEncoder, UnsavableStateError
from structlearn.hpc.methods.optim.weight_copies import WeightCopies
from structlearn.hpc.methods.torch_state import match_parameter_strides
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.migrations.custom_optimizer_state import upgrade_part_entry
from structlearn.structure import Cut
from structlearn.structure.surgery import cut_state, like_shape

Saving = Literal["both", "state_dict", "attributes"]

_OURS: Final = "structlearn"
"""The key, beside those of the optimizer's `state_dict`, of what the run adds."""


@dataclass(frozen=True)
class Findings:
    """What the trial has found out about an optimizer.

    Attributes:
        saving: what a checkpoint stores, so that it resumes exactly.
        needs_graph: whether it differentiates the gradients.
        needs_tensor_rates: whether it steps only if each `lr` is a tensor.
        needs_sparse_gradients: whether it steps only if the gradients of matrices are sparse.
        draws: whether it has drawn from the global generator of numpy or Python.
        may_draw: whether its code could do so in any step.
        copies_gradients: whether it gets copies, since an exchange reuses the memory of a `grad` that it may keep.
        restores_memory: whether the weights return to their memory after each step.
        resets_groups: whether a restart must also reset the entries of its groups, which hold state.
        weight_copies: the state that holds weights.
        tried_state: all state that was examined for that; None if the run changes weights only in steps.
        own_state: the state that its `restructure` prunes, each with its parameter's number of dimensions.
    """

    saving: Saving = "both"
    needs_graph: bool = False
    needs_tensor_rates: bool = False
    needs_sparse_gradients: bool = False
    draws: bool = False
    may_draw: bool = False
    copies_gradients: bool = False
    restores_memory: bool = True
    resets_groups: bool = False
    weight_copies: tuple[Label, ...] = ()
    tried_state: frozenset[Label] | None = None
    own_state: frozenset[tuple[Label, int]] = frozenset()


class CustomPart:
    """Saves, loads and prunes all state of a custom optimizer, wherever it keeps it.

    Args:
        optimizer: the new optimizer.
        findings: those of its trial.
        modules: those of the model, if the optimizer was given it.

    Attributes:
        averaging: the optimizer, or those within it, whose `eval()` loads the weights to evaluate.
        lost: what the last checkpoint that was loaded could not hold.
    """

    def __init__(self, optimizer: Optimizer, findings: Findings, modules: Sequence[nn.Module] = ()) -> None:
        self.optimizer, self.findings, self.modules = optimizer, findings, modules
        self.averaging = _enter_training_mode(optimizer)
        self.copies = WeightCopies(optimizer, findings.weight_copies, findings.tried_state)
        self.lost: list[str] = []
        attributes = attributes_of(optimizer)
        self._options = {name: copy.deepcopy(value) for name, value in attributes.items() if _is_plain(value)}
        self._initial_lrs = [group.get("lr") for group in optimizer.param_groups]
        self._first_groups = list(map(_copy_entries, optimizer.param_groups)) if findings.resets_groups else []
        self._shapes = {parameter: parameter.shape for parameter in self.graph().parameters}
        self._memories: list[tuple[Tensor, Tensor]] = []
        """Each parameter with its memory from before the latest step. Holding it keeps its address from reuse."""
        self._addresses: list[int] = []

    def graph(self) -> ObjectGraph:
        """Return the optimizer's objects as they are now."""
        return ObjectGraph(self.optimizer, self.modules)

    def run(self, code: Callable[[], object]) -> None:
        """Call a function that uses the optimizer's `step`, `train` or `eval`."""
        if self.findings.restores_memory and self._have_weights_moved():
            self._memories = [(parameter, parameter.data) for parameter in self._shapes]
            self._addresses = [parameter.data_ptr() for parameter in self._shapes]
        self.copies.to_values()
        if self.findings.needs_sparse_gradients:  # an all-reduce or a penalty makes them dense
            for parameter in self._shapes:
                if parameter.grad is not None and parameter.dim() == 2 and not parameter.grad.is_sparse:
                    parameter.grad = parameter.grad.to_sparse(1)
        if self.findings.needs_tensor_rates:
            with rates_as_tensors(self.optimizer):
                code()
        else:
            code()
        if self.findings.restores_memory and self._have_weights_moved():
            self._restore_memory()
        self.copies.to_differences()

    def _have_weights_moved(self) -> bool:
        return [parameter.data_ptr() for parameter in self._shapes] != self._addresses

    def _restore_memory(self) -> None:
        """Undo `parameter.data = ...`, since exchanges and averages hold views of the weights."""
        moved = {
            parameter: memory
            for parameter, memory in self._memories
            if parameter.data_ptr() != memory.data_ptr() and parameter.dtype == memory.dtype
        }
        if not moved:
            return
        for value in self.graph().views_of(moved.values()):  # it has kept the old weights without copying them
            value.data = value.detach().clone()
        for parameter, memory in moved.items():
            parameter.data = memory.copy_(parameter.data)

    def reset(self) -> None:
        """Give counters and rates their first values again."""
        vars(self.optimizer).update(copy.deepcopy(self._changed_options()))
        for group, lr in zip(self.optimizer.param_groups, self._initial_lrs, strict=True):
            if lr is not None:
                group["lr"] = lr
        for group, first in zip(self.optimizer.param_groups, self._first_groups, strict=False):
            for key in group.keys() - {"params"}:
                del group[key]
            group.update(_copy_entries(first))

    def _changed_options(self) -> dict[str, Any]:
        """Return the first values of the plain attributes that have others now."""
        now = vars(self.optimizer)
        return {
            name: first
            for name, first in self._options.items()
            if not _is_plain(now.get(name)) or now.get(name) != first
        }

    # --- checkpoints -----------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the state in the form of torch's optimizers. A `state_dict` of another form is stored as `own`."""
        try:
            return self._encode(self.findings.saving)
        except UnsavableStateError:  # a step after those of the trial may have added the value
            if self.findings.saving != "both":
                raise
            return self._encode("attributes")

    def _encode(self, saving: Saving) -> dict[str, Any]:
        encoder = StateEncoder(self.graph())
        ours: dict[str, Any] = {"copies": self.copies.state_dict()}
        state = None if saving == "attributes" else self.optimizer.state_dict()
        if self._has_torch_form(state):
            encoded = encoder.encode_state_dict(state)
        else:
            encoded = {"state": {}, "param_groups": [{"params": []} for _ in self.optimizer.param_groups]}
            ours["own"] = encoder.encode_state_dict(state, (_OURS, "own"))
        if saving != "state_dict":
            # What the constructor has set and no step has changed is left to the constructor.
            constants = self._options.keys() - self._changed_options().keys()
            attributes = {name: value for name, value in attributes_of(self.optimizer).items() if name not in constants}
            ours["attributes"] = encoder.encode_attributes(attributes)
        return {**encoded, _OURS: ours}

    def _has_torch_form(self, state: Any) -> bool:
        if not isinstance(state, dict) or not isinstance(state.get("state"), dict):
            return False
        groups = state.get("param_groups")
        if not isinstance(groups, list | tuple) or len(groups) != len(self.optimizer.param_groups):
            return False
        if not all(isinstance(key, str) for entries in (state, *groups) for key in entries):
            return False
        indices = [index for group in groups for index in group.get("params", [None])]
        return all(type(index) is int and index < len(self._shapes) for index in indices)

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned."""
        ours = upgrade_part_entry(saved.get(_OURS))
        decoder = StateDecoder(self.graph(), saved, follows_loader=self.findings.saving != "attributes")
        if "own" not in ours:
            encoded = {key: value for key, value in saved.items() if key != _OURS}
            with _keeping_groups_shared(self.optimizer), preserve_state_dtype_on_load():
                self.optimizer.load_state_dict(decoder.decode_state_dict(encoded, self._new_state_dict()))
        elif ours["own"] is not None:
            with _keeping_groups_shared(self.optimizer), preserve_state_dtype_on_load():
                self.optimizer.load_state_dict(decoder.decode_state_dict(ours["own"], self._new_state_dict()))
        if "attributes" in ours:
            decoder.restore_attributes(ours["attributes"])
        else:
            match_parameter_strides(self.optimizer)
        self.copies.load_state_dict(ours["copies"])
        self.lost = decoder.lost

    def _new_state_dict(self) -> Any:
        with suppress(Exception):  # an optimizer need not have one before its first step
            return self.optimizer.state_dict()
        return None

    # --- cuts ------------------------------------------------------------------------------------------

    def unlike_state(self) -> dict[tuple[Label, int], str]:
        """Describe the state that a cut cannot prune with its parameter, by its label and the parameter's `ndim`."""
        found = {}
        for label, parameter, value in self.graph().tensors():
            if parameter is not None and value.numel() > 1 and like_shape(value, self._shapes[parameter]) is None:
                shapes = f"{tuple(value.shape)} for a parameter of shape {tuple(self._shapes[parameter])}"
                found[label, parameter.dim()] = f"it keeps {describe_label(label)} of shape {shapes}"
        return found

    @torch.no_grad()
    def restructure(self, cut: Cut) -> None:
        """Prune the state after the parameters were pruned.

        An optimizer with a `restructure` of its own gets only `state[parameter][key]` pruned for it.

        Raises:
            ValueError: it has none, and some of its state does not have the axes of its parameter.
        """
        pruning_itself, unlike = outermost_with(self.optimizer, "restructure"), self.unlike_state()
        if unlike and not pruning_itself:
            raise ValueError(f"{type(self.optimizer).__name__}: {next(iter(unlike.values()))}")
        own_state = self.findings.own_state | unlike.keys()
        for label, parameter, value in self.graph().tensors():
            if not isinstance(parameter, nn.Parameter) or parameter not in cut.name_of:
                continue
            if not pruning_itself or (is_parameter_state(label) and (label, parameter.dim()) not in own_state):
                pruned = cut_state(value, cut, cut.name_of[parameter], self._shapes[parameter])
                if pruned is not value:
                    value.data = pruned  # in place, since it may be in a tuple, or in several places
        self._shapes = {parameter: parameter.shape for parameter in self._shapes}
        self._memories, self._addresses = [], []
        for optimizer in pruning_itself:
            optimizer.restructure(cut)


def _enter_training_mode(optimizer: Optimizer) -> list[Any]:
    """Call `train()` of the optimizer, or of those within it, and return the ones that have such a mode."""
    switched = []
    for candidate in outermost_with(optimizer, "train", "eval"):
        try:
            candidate.train()
        except Exception as error:
            if isinstance(error, AttributeError) and error.name == "train":
                continue  # a wrapper passes the call on to an optimizer that has no modes
            raise ConfigError(
                f"optimizer: {type(candidate).__name__}.train() fails before the first step ({error!r}); let it work "
                f"without arguments and state or, if it switches no weights, set train = None in a subclass"
            ) from error
        switched.append(candidate)
    return switched


def _copy_entries(group: dict[str, Any]) -> dict[str, Any]:
    return copy.deepcopy({key: value for key, value in group.items() if key != "params"})


def _is_plain(value: Any) -> bool:
    if type(value) in {list, tuple}:
        return all(map(_is_plain, value))
    return type(value) in PLAIN_TYPES


@contextmanager
def _keeping_groups_shared(wrapper: Optimizer) -> Iterator[None]:
    """Let a wrapper and the optimizer within it share their groups after loading, which gives one of them new ones."""
    before = list(wrapper.param_groups)
    inner = [value for value in vars(wrapper).values() if isinstance(value, Optimizer)]
    sharing = [each for each in inner if list(map(id, each.param_groups)) == list(map(id, before))]
    yield
    for optimizer in sharing:
        if wrapper.param_groups[0] is not before[0]:
            optimizer.param_groups = wrapper.param_groups
        elif optimizer.param_groups[0] is not before[0]:
            wrapper.param_groups = optimizer.param_groups
