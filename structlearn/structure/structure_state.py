"""A `Structure` as plain values and tensors, from which it is restored without calling the model."""

from dataclasses import is_dataclass
from typing import Any, Final

import numpy as np
import torch
from torch import nn

from structlearn.structure.coupled_sets import Axis
from structlearn.structure.plan import Plan
from structlearn.structure.reasons import Reason
from structlearn.structure.recurrent_state.state_hook import StateArgument
from structlearn.structure.recurrent_state.state_tracing import TracedState
from structlearn.structure.residual_blocks import Block
from structlearn.structure.size_attributes import AttributePlace, SizeAttribute
from structlearn.structure.structure import Structure
from structlearn.structure.unreached.protection import Evidence, Protection
from structlearn.torch_utils.example_inputs import KeywordArguments

_RECORDS: Final = (Axis, Plan, Reason, StateArgument, TracedState, Block, AttributePlace, SizeAttribute, Protection)
_CONTAINERS: Final = (dict, KeywordArguments, list, tuple, frozenset)
_TYPES: Final[dict[str, Any]] = {kind.__name__: kind for kind in (*_RECORDS, *_CONTAINERS, range, Evidence)}
"""The only classes that a state can name."""


def structure_state(structure: Structure) -> Any:
    """Return the state of a structure, without its model."""
    return _encode(vars(structure) | {"model": None, "_cached_sets": None})


def structure_from_state(model: nn.Module, state: Any) -> Structure:
    """Return the structure of a model that has the same layers and sizes as when the state was taken."""
    structure = Structure.__new__(Structure)
    vars(structure).update(_decode(state), model=model)
    return structure


def _encode(value: Any) -> Any:
    """Return a number, a text or a tensor as it is, and anything else as [the name of its class, *its parts]."""
    if isinstance(value, np.ndarray):
        return ["ndarray", torch.from_numpy(value.copy())]
    if isinstance(value, np.generic):
        return value.item()
    if type(value) not in _TYPES.values():
        return value
    parts: Any = value
    if isinstance(value, dict):
        parts = value.items()
    elif isinstance(value, range):
        parts = value.start, value.stop
    elif isinstance(value, Evidence):
        parts = [int(value)]
    elif is_dataclass(value):
        parts = vars(value).values()
    return [type(value).__name__, *map(_encode, parts)]


def _decode(state: Any) -> Any:
    if not isinstance(state, list):
        return state
    name, *parts = state
    if name == "ndarray":
        return parts[0].numpy().copy()
    kind, values = _TYPES[name], map(_decode, parts)
    return kind(values) if kind in _CONTAINERS else kind(*values)
