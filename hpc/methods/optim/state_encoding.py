"""Write a custom optimizer's state as the plain values and tensors that a checkpoint holds. Nothing is pickled.

A checkpoint has the optimizer's `state_dict`, and its attributes with all that they lead to. A tensor that is in both
is stored once. In the `state_dict`, dicts with text or integer keys, lists, tuples and tensors stay as they are. Any
other value is a node: a dict whose key `$kind` says what it is.

| kind | value |
|---|---|
| `dict`, `list`, `tuple`, `deque`, `set`, `frozenset`, `Size` | a container with its `items`; pairs in a dict |
| `ndarray`, `scalar`, `bytes`, `Path`, `dtype`, `device`, `complex` | that value, from its `content` |
| `enum`, `object` | a member of the `class`, or an instance with its attributes as `items` |
| `generator` | the state of a random generator of torch, numpy or Python |
| `tensor` | a tensor with its device and strides; its `value`, or the `path` to that in the `state_dict` |
| `packed` | a tensor subclass, such as quantized state: the `tensors` and `context` of its `__tensor_flatten__` |
| `anchor`, `id` | a parameter or a module by its `position`; the `id()` of one |
| `same` | the object of the node with this `number`, so that what was shared stays shared |
| `kept` | a function, or another value that only the new optimizer can provide; its `digest` shows if that differs |
"""

import random
import re
import zlib
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from enum import Enum
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.methods.optim.object_graph import ObjectGraph, attributes_of
from structlearn.torch_utils.leaf_values import encode_leaf

KIND: Final = "$kind"
PLAIN_TYPES: Final = frozenset({type(None), bool, int, float, str})
IMMUTABLE_COLLECTIONS: Final[dict[str, type]] = {"Size": torch.Size, "tuple": tuple, "frozenset": frozenset}
DICT_TYPES: Final[dict[str, Callable[[], dict[Any, Any]]]] = {
    "dict": dict,
    "OrderedDict": OrderedDict,
    "Counter": Counter,
    **{f"defaultdict({kind.__name__})": partial(defaultdict, kind) for kind in (dict, list, int, float)},
}

Path = tuple[Any, ...]


class UnsavableStateError(TypeError):
    """A `state_dict` holds a value that only pickle could store."""


def dict_type(value: dict[Any, Any]) -> str:
    """Return the key of :data:`DICT_TYPES` that comes closest to a dict's class."""
    name = type(value).__name__
    if isinstance(value, defaultdict):
        name = f"defaultdict({getattr(value.default_factory, '__name__', '')})"
    return name if name in DICT_TYPES else "dict"


def class_name(value: Any) -> str:
    """Return the module and the name of an object's class."""
    return f"{type(value).__module__}:{type(value).__qualname__}"


def digest_of(value: Any) -> int:
    """Return a checksum of how an object and its slots are printed, which shows most changes of its content."""
    try:
        text = repr(value if hasattr(value, "__dict__") else (value, object.__getstate__(value)))
    except Exception:  # noqa: BLE001  the user's code
        return 0
    return zlib.crc32(re.sub(r"0x[0-9a-fA-F]+", "", text).encode(errors="replace"))


class StateEncoder:
    """Encodes one checkpoint of one optimizer: first its `state_dict`, then its attributes."""

    def __init__(self, graph: ObjectGraph) -> None:
        self._graph = graph
        self._in_state_dict = False
        self._paths: dict[int, Path] = {}
        """Where the encoded `state_dict` has each tensor, by its id."""
        self._numbers: dict[int, int] = {}
        self._alive: list[Any] = []
        """The objects whose ids are noted, so that no other object gets one of these."""

    def encode_state_dict(self, state: Any, path: Path = ()) -> Any:
        """Return an encoded `state_dict`, which is to be stored under `path`.

        Raises:
            UnsavableStateError: it holds a value that only pickle could store.
        """
        self._in_state_dict = True
        encoded = self._encode(state)
        self._in_state_dict = False
        self._note_tensors(encoded, path)
        return encoded

    def encode_attributes(self, changed: dict[str, Any]) -> dict[str, Any]:
        """Return these attributes of the optimizer, and those of its parameters by their position."""
        self._numbers = {id(self._graph.optimizer): 0}
        own = self._encode_pairs(changed)
        of_parameters = {
            position: self._encode_pairs(attributes)
            for position, attributes in enumerate(map(attributes_of, self._graph.parameters))
            if attributes
        }
        return {"own": own, "parameters": of_parameters, "device": self._graph.parameters[0].device.type}

    def _note_tensors(self, encoded: Any, path: Path) -> None:
        if isinstance(encoded, Tensor):
            self._paths[id(encoded)] = path
            self._alive.append(encoded)
        elif isinstance(encoded, dict | list | tuple):
            for key, item in encoded.items() if isinstance(encoded, dict) else enumerate(encoded):
                self._note_tensors(item, (*path, key))

    def _encode(self, value: Any) -> Any:
        graph = self._graph
        if id(value) in graph.positions:
            return {KIND: "anchor", "position": graph.positions[id(value)]}
        if type(value) is int and value in graph.positions:
            return {KIND: "id", "position": graph.positions[value]}
        return self._encode_saved(value) if self._in_state_dict else self._encode_attribute(value)

    def _encode_attribute(self, value: Any) -> Any:
        if self._graph.is_address(value):
            return {KIND: "kept", "lost": ""}
        if type(value) in PLAIN_TYPES:
            return value
        if isinstance(value, tuple | frozenset | bytes | Enum | torch.dtype):
            return self._node(value)
        if id(value) in self._numbers:
            return {KIND: "same", "number": self._numbers[id(value)]}
        number = self._numbers[id(value)] = len(self._numbers)
        self._alive.append(value)
        return {**self._node(value), "number": number}

    def _encode_saved(self, value: Any) -> Any:
        """Encode a value of the `state_dict`. What a checkpoint can hold stays as it is."""
        if type(value) in PLAIN_TYPES or (isinstance(value, Tensor) and not self._graph.is_packed(type(value))):
            return value
        if isinstance(value, dict) and all(self._is_plain_key(key) for key in value):
            return {key: self._encode(item) for key, item in value.items()}
        if type(value) in {list, tuple}:
            return type(value)(map(self._encode, value))
        if id(value) in self._numbers:  # it leads back to an object that is being encoded
            return {KIND: "kept", "lost": ""}
        self._numbers[id(value)] = 0
        node = self._node(value)
        del self._numbers[id(value)]
        if node[KIND] == "kept" and node["lost"]:
            raise UnsavableStateError(f"its state_dict holds a {node['lost']}, which cannot be written to a checkpoint")
        return node

    def _is_plain_key(self, key: Any) -> bool:
        return type(key) in {str, int} and key != KIND and key not in self._graph.positions

    def _encode_pairs(self, items: dict[Any, Any]) -> list[list[Any]]:
        return [[self._encode(key), self._encode(item)] for key, item in items.items()]

    def _node(self, value: Any) -> dict[str, Any]:
        if isinstance(value, Enum):  # first, since it may also be a number or text
            return {KIND: "enum", "class": class_name(value), "value": self._encode(value.value)}
        if isinstance(value, Tensor):
            return self._packed_node(value) if self._graph.is_packed(type(value)) else self._tensor_node(value)
        if isinstance(value, dict | list | deque | set | tuple | frozenset):
            return self._container_node(value)
        leaf = ("complex", [value.real, value.imag]) if type(value) is complex else encode_leaf(value)
        if leaf is not None:
            return {KIND: leaf[0], "content": leaf[1]}
        return self._object_node(value)

    def _object_node(self, value: Any) -> dict[str, Any]:
        generator = generator_state(value)
        if generator is not None:
            return {KIND: "generator", "library": generator[0], "state": self._encode(generator[1])}
        if self._graph.is_holder(value):
            return {KIND: "object", "class": class_name(value), "items": self._encode_pairs(attributes_of(value))}
        lost = "" if callable(value) else type(value).__name__
        node = {KIND: "kept", "lost": lost, "advances": isinstance(value, Iterator)}
        return {**node, "digest": digest_of(value)} if lost else node

    def _container_node(self, value: Any) -> dict[str, Any]:
        if isinstance(value, dict):
            return {KIND: "dict", "type": dict_type(value), "items": self._encode_pairs(value)}
        items = [self._encode(item) for item in value]
        if isinstance(value, deque):
            return {KIND: "deque", "items": items, "maxlen": value.maxlen}
        if hasattr(value, "_fields"):
            return {KIND: "tuple", "items": items, "class": class_name(value)}
        kinds = {"list": list, "set": set, **IMMUTABLE_COLLECTIONS}
        return {KIND: next(name for name, kind in kinds.items() if isinstance(value, kind)), "items": items}

    def _packed_node(self, tensor: Any) -> dict[str, Any]:
        names, context = tensor.__tensor_flatten__()
        return {
            KIND: "packed",
            "class": class_name(tensor),
            "tensors": {name: self._encode(getattr(tensor, name)) for name in names},
            "context": self._encode(context),
            "shape": list(tensor.shape),
            "strides": list(tensor.stride()),
        }

    def _tensor_node(self, tensor: Tensor) -> dict[str, Any]:
        node: dict[str, Any] = {KIND: "tensor", "device": tensor.device.type}
        if id(tensor) in self._paths:
            node["path"] = list(self._paths[id(tensor)])
        else:
            node["value"] = tensor.detach()
        # Matrix products round differently with other strides.
        if tensor.layout == torch.strided and not tensor.is_contiguous():
            node["strides"] = list(torch.empty_like(tensor, device="meta").stride())
        if tensor.requires_grad and tensor.is_leaf:
            node["requires_grad"] = True
        return node


def generator_state(value: Any) -> tuple[str, Any] | None:
    """Return the library and the state of a random generator; None for another value."""
    if isinstance(value, torch.Generator):
        return f"torch.{value.device.type}", value.get_state().numpy()
    if type(value) is random.Random:
        return "random", value.getstate()
    if isinstance(value, np.random.RandomState):
        return "numpy.RandomState", value.get_state()
    if isinstance(value, np.random.Generator):
        return "numpy.Generator", value.bit_generator.state
    return None
