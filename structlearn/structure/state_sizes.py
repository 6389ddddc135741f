"""Follow the sizes of initial recurrent states: an attribute that `init_hidden` reads, or a hard-coded number."""

import re
from contextlib import suppress
from dataclasses import replace
from typing import Final

from torch import nn

from structlearn.structure.channel_tracing import TraceResult
from structlearn.structure.coupled_sets import Layout
from structlearn.structure.label_tracker import EXTENDED_REASON, Note, find_tensors
from structlearn.structure.reasons import Reason
from structlearn.structure.recurrent_state.state_tracing import layer_states, recurrent_weights
from structlearn.structure.size_attributes import SizeAttribute, integer_attributes, names_in_code
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_rng_state

_INITIAL_STATE: Final = re.compile(r"(init|zero|begin).*(hidden|state)", re.IGNORECASE)
"""The names of methods that make a state."""


def with_layer_state(model: nn.Module, layer: str, traced: TraceResult) -> TraceResult | None:
    """Return a trace in which a layer takes states of the uncut size; None if it does already, or is not recurrent."""
    weight = recurrent_weights(model).get(layer)
    name = next((name for name, parameter in model.named_parameters() if parameter is weight), "")
    labels = traced.labels.get(name, {}).get(1)
    if labels is None or any(state.module == layer for state in traced.states):
        return None
    states, note = layer_states(layer, len(labels), name, 1), Note(labels, "extended", Reason(EXTENDED_REASON))
    return replace(traced, states=[*traced.states, *states], notes=[*traced.notes, note])


def initial_state_attributes(model: nn.Module, layout: Layout) -> list[SizeAttribute]:
    """Return the integers from which a method such as `init_hidden` takes the width of the states, and nothing else."""
    traced = layout.traced
    sets = {name for state in traced.states for name in layout.sets_of(traced.labels[state.tensor][state.axis])}
    methods = [name for name in dir(type(model)) if _INITIAL_STATE.search(name)]
    if len(sets) != 1 or not methods:
        return []
    (name,), found = sets, []
    width, trial = len(layout.sets[name]), copy_model(model, "meta")
    with preserve_rng_state(model):
        narrower = [(*shape[:-1], width - 1) for shape in _initial_shapes(trial, methods)]
        for place, value in integer_attributes("", model).items():
            if narrower and value == width and place.path[-1] not in names_in_code(type(model).__mro__, "forward"):
                place.write(trial, width - 1)
                if _initial_shapes(trial, methods) == narrower:
                    found.append(SizeAttribute(place, name, 1))
                place.write(trial, width)
    return found


def _initial_shapes(model: nn.Module, methods: list[str]) -> list[tuple[int, ...]]:
    shapes = []
    for method in methods:
        for arguments in ((), (1,), (1, "meta")):  # nothing, a batch size, or also a device
            with suppress(Exception):
                shapes += [tuple(tensor.shape) for tensor in find_tensors(getattr(model, method)(*arguments))]
    return shapes
