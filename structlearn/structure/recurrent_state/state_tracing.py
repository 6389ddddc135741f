"""Find the arguments that are recurrent states, and the outputs that are their next values.

A state is an argument whose last axis meets the cells of one of torch's recurrent layers, or one that is called
`hidden` and comes back among the outputs. The first argument and the first output always keep their sizes.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

import numpy as np
from torch import Tensor, nn

from structlearn.arguments.signatures import read_signature
from structlearn.structure.label_tracker import Labels, LabelTracker
from structlearn.structure.recurrent_state.state_hook import StateArgument
from structlearn.torch_utils.example_inputs import (
    KeywordArguments,
    argument_tensors,
    call_on_copy,
    call_with_arguments,
    runs_on_copy,
)

_CUSTOM_STATE: Final = "hidden"


class TracedState(NamedTuple):
    """A state that a module takes, and an axis of a parameter that has the same units."""

    module: str
    argument: StateArgument
    tensor: str
    axis: int


class StateLabels:
    """Labels the arguments that may be states, before a traced pass."""

    def __init__(self, tracker: LabelTracker, model: nn.Module, arguments: tuple[Any, ...]) -> None:
        self._tracker, self._layers = tracker, recurrent_weights(model)
        self._candidates: list[tuple[StateArgument, Tensor, Labels]] = []
        widths = {weight.shape[1] for weight in self._layers.values()}
        for position, keyword, value in list(_named_arguments(model, arguments))[1:]:
            for index, tensor in enumerate(argument_tensors((value,))):
                width = tensor.shape[-1] if tensor.dim() and tensor.is_floating_point() else 0
                if width > 1 and (width in widths or keyword == _CUSTOM_STATE):
                    labels = tracker.get(tensor).labels  # one tensor of zeros may be given twice
                    if (last := labels[-1]) is None:
                        last = labels[-1] = tracker.derived(width)
                    state = StateArgument(position, keyword, index, [list(range(width))])
                    self._candidates.append((state, tensor, last))

    def match(self, outputs: list[Tensor]) -> list[int]:
        """Fix the candidates that are no states. Return the numbers of the outputs that are next states."""
        tracker, matched = self._tracker, list[int]()
        for state, tensor, labels in self._candidates:
            is_state = bool(self._layers_with(labels))
            for number, output in enumerate(outputs):
                if number == 0 or number in matched or output.shape != tensor.shape:
                    continue
                returned = tracker.get(output).labels[-1]
                fits = self._are_same(labels, returned) if is_state else state.keyword == _CUSTOM_STATE
                if fits and returned is not None:
                    tracker.same.unite(labels, returned)
                    matched.append(number)
                    is_state = True
                    break
            if is_state:
                tracker.note_extended([labels])
            else:
                tracker.tie([labels], "it meets an axis of the input")
        return matched

    def states(self, axes: Mapping[str, Mapping[int, Labels]]) -> list[TracedState]:
        """Return the states, given the labels of the parameters."""
        found = []
        for state, _, labels in self._candidates:
            same = [(name, axis) for name in axes for axis, own in axes[name].items() if self._are_same(labels, own)]
            if not same:
                self._tracker.tie([labels], "it meets an axis of the input")
                continue
            found.append(TracedState("", state, *same[0]))
            # The layers take old states too, since a script may go around the model's hook by another method.
            for name in filter(None, self._layers_with(labels)):
                if all(other.module != name for other in found):
                    found += layer_states(name, len(labels), *same[0])
        return found

    def _layers_with(self, labels: Labels) -> list[str]:
        cells = {name: self._tracker.get(weight).labels[1] for name, weight in self._layers.items()}
        return [name for name in cells if self._are_same(labels, cells[name])]

    def _are_same(self, one: Labels, other: Labels | None) -> bool:
        return other is not None and np.array_equal(self._tracker.same.find(one), self._tracker.same.find(other))


def layer_states(layer: str, width: int, tensor: str, axis: int) -> list[TracedState]:
    """Return the states of a recurrent layer. The cells of an LSTM with a projection are wider, and are left alone."""
    return [TracedState(layer, StateArgument(1, "hx", index, [list(range(width))]), tensor, axis) for index in (0, 1)]


def with_returned_state(model: nn.Module, arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the arguments of a second call, if the state is None in the example and the model returns it last."""
    if not recurrent_weights(model):
        return arguments
    with suppress(TypeError, ValueError):  # the trace will say what is wrong with the example
        bound = call_with_arguments(read_signature(model.forward).bind, arguments)
        bound.apply_defaults()
        missing = [name for name, value in bound.arguments.items() if value is None]
        output = call_on_copy(model, arguments) if missing else None
        if not isinstance(output, tuple) or len(output) < 2:
            return arguments
        for name in missing:
            bound.arguments.update(dict.fromkeys(missing) | {name: output[-1]})
            second = (*bound.args, KeywordArguments(bound.kwargs))
            if runs_on_copy(model, second):
                return second
    return arguments


def recurrent_weights(model: nn.Module) -> dict[str, Tensor]:
    """Return a weight of each recurrent layer whose columns take the state."""
    return {
        name: weight
        for name, layer in model.named_modules()
        if isinstance(layer, nn.RNNBase | nn.RNNCellBase)
        for key, weight in layer.named_parameters()
        if "weight_hh" in key and weight.dim() == 2
    }


def _named_arguments(model: nn.Module, arguments: tuple[Any, ...]) -> Iterator[tuple[int | None, str, Any]]:
    """Yield the position, the name and the value of each argument, as far as the signature tells them."""
    args, kwargs = call_with_arguments(lambda *args, **kwargs: (args, kwargs), arguments)
    names: list[str] = []
    with suppress(TypeError, ValueError):  # compiled code may have no signature
        parameters = read_signature(model.forward).parameters.values()
        names = [each.name for each in parameters if each.kind in {each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD}]
    for position, value in enumerate(args):
        yield position, names[position] if position < len(names) else "", value
    for keyword, value in kwargs.items():
        yield names.index(keyword) if keyword in names else None, keyword, value
