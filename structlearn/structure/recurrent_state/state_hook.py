"""Let a pruned model take a state from before a cut: one that a loop has carried over, or has made at full size."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import count
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.torch_utils.example_inputs import map_arguments

_ATTRIBUTE: Final = "_state_hook"
Call = tuple[tuple[Any, ...], dict[str, Any]]


@dataclass(frozen=True)
class StateArgument:
    """A tensor among a module's arguments whose last axis has units."""

    position: int | None
    """The position of the argument; None if it is given only by name."""
    keyword: str
    index: int
    """The index of the tensor within the argument, as in an LSTM's pair."""
    units: list[list[int]]
    """The units at first and after each cut, by their first numbers."""

    def after(self, kept: list[int]) -> StateArgument:
        """Return the argument after one more cut."""
        return replace(self, units=[*self.units, [self.units[-1][unit] for unit in kept]])


class StateHook:
    """A forward pre-hook that selects the remaining units of states. The width of a state tells its age."""

    def __init__(self) -> None:
        self.states: dict[tuple[int | None, str, int], StateArgument] = {}
        self._indices: dict[tuple[object, ...], Tensor] = {}

    def __call__(self, _module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call:
        """Return the arguments with states of the present width."""
        return self.resized(args, kwargs, -1)

    def resized(self, args: tuple[Any, ...], kwargs: dict[str, Any], cuts: int) -> Call:
        """Return the arguments with the states that the model took after this number of cuts."""
        values, kwargs = list(args), dict(kwargs)
        for state in self.states.values():
            if state.keyword in kwargs:
                kwargs[state.keyword] = self._resized_argument(kwargs[state.keyword], state, cuts)
            elif state.position is not None and state.position < len(values):
                values[state.position] = self._resized_argument(values[state.position], state, cuts)
        return tuple(values), kwargs

    def _resized_argument(self, value: Any, state: StateArgument, cuts: int) -> Any:
        numbers, wanted = count(), state.units[cuts]

        def resize(tensor: Tensor) -> Tensor:
            if next(numbers) != state.index or tensor.shape[-1] == len(wanted):
                return tensor
            return self._select(tensor, state, wanted)

        return map_arguments(resize, (value,))[0]

    def _select(self, tensor: Tensor, state: StateArgument, wanted: list[int]) -> Tensor:
        """Return these units of a state; zeros for those that it lacks. A resume joins cuts, and loses their widths."""
        width = tensor.shape[-1]
        if width > len(state.units[0]):  # it is not this state
            return tensor
        key = (state.position, state.keyword, state.index, width, tensor.device, *wanted)
        index = self._indices.get(key)
        if index is None:  # a copy to the device in every step would wait for it
            given = next((units for units in reversed(state.units) if len(units) == width), [])
            places = {unit: place for place, unit in enumerate(given)}
            with torch.inference_mode(mode=False):
                index = torch.tensor([places.get(unit, width) for unit in wanted], device=tensor.device).long()
            if not torch.compiler.is_compiling():
                self._indices[key] = index
        return nn.functional.pad(tensor, (0, 1)).index_select(-1, index)

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_indices": {}}


def state_arguments(module: nn.Module) -> list[StateArgument]:
    """Return the states of a module that have been cut."""
    return list(vars(module)[_ATTRIBUTE].states.values()) if _ATTRIBUTE in vars(module) else []


def set_state_arguments(module: nn.Module, states: Iterable[StateArgument]) -> None:
    """Let a module take these states at any of their widths."""
    for state in states:
        _hook_of(module).states[state.position, state.keyword, state.index] = state


def cut_state_argument(module: nn.Module, state: StateArgument, kept: list[int]) -> None:
    """Record a cut of a state."""
    earlier = _hook_of(module).states.get((state.position, state.keyword, state.index), state)
    set_state_arguments(module, [earlier.after(kept)])


def with_uncut_states(model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call:
    """Return a pruned model's arguments for its uncut teacher, with zeros for the removed units."""
    hook: StateHook | None = vars(model).get(_ATTRIBUTE)
    return (args, kwargs) if hook is None else hook.resized(args, kwargs, 0)


def _hook_of(module: nn.Module) -> StateHook:
    if _ATTRIBUTE not in vars(module):
        vars(module)[_ATTRIBUTE] = StateHook()
        module.register_forward_pre_hook(vars(module)[_ATTRIBUTE], prepend=True, with_kwargs=True)
    hook: StateHook = vars(module)[_ATTRIBUTE]
    return hook
