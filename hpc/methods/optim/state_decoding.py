"""Give a new optimizer the state that ``state_encoding.py`` has written.

No module is imported. A helper object is an empty instance that gets its attributes back, without a call of its
constructor or `__setstate__`. A tensor subclass is made by its `__tensor_unflatten__`. The class of either must be from
the optimizer's package or the user's files.
"""

import random
import sys
from collections import deque
from enum import Enum
from types import SimpleNamespace
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.methods.optim.object_graph import ObjectGraph
from structlearn.hpc.methods.optim.state_encoding import (
    DICT_TYPES,
    IMMUTABLE_COLLECTIONS,
    KIND,
    class_name,
    dict_type,
    digest_of,
)
from structlearn.hpc.methods.torch_state import DEVICE_OPTIONS
from structlearn.torch_utils.leaf_values import LEAF_DECODERS

_MISSING: Final = object()
"""Stands for a value that the new optimizer does not have, or that cannot be restored."""
_Node = dict[str, Any]


class StateDecoder:
    """Decodes one checkpoint of one optimizer: first its `state_dict`, then, once that is loaded, its attributes.

    Each method takes what the new optimizer has in the same place, as `current`. Attributes are restored within these
    objects where possible, so whatever refers to them stays valid.

    Args:
        graph: that of the new optimizer.
        saved: its whole encoded state.
        follows_loader: whether state that was saved from the host stays on the device, if loading has put it there.

    Attributes:
        lost: where the saved optimizer had data that the checkpoint could not hold, and its class.
    """

    def __init__(self, graph: ObjectGraph, saved: dict[str, Any], *, follows_loader: bool) -> None:
        self._graph, self._saved, self._follows_loader = graph, saved, follows_loader
        self.lost: list[str] = []
        self._in_place = False
        self._device = graph.parameters[0].device
        self._saved_device = self._device.type
        self._objects: dict[int, Any] = {0: graph.optimizer}
        """The restored objects, by the number of their node."""
        self._used: set[int] = {id(graph.optimizer)}
        """Their ids. A new optimizer may have one object in two places, where the saved one had two."""

    def decode_state_dict(self, encoded: Any, current: Any) -> Any:
        """Return a `state_dict`. Functions, as among the options of a group, are taken from the current one."""
        return self._decode(encoded, current, "state_dict()")

    def restore_attributes(self, attributes: dict[str, Any]) -> None:
        """Set the attributes of the optimizer and of its parameters."""
        self._in_place, self._saved_device = True, attributes["device"]
        self._fill(vars(self._graph.optimizer), attributes["own"], "self")
        for position, pairs in attributes["parameters"].items():
            self._fill(vars(self._graph.parameters[position]), pairs, "p")

    def _decode(self, node: Any, current: Any, place: str) -> Any:
        if isinstance(node, list | tuple):
            items = self._decode_items(node, current, place)
            return items if items is _MISSING else type(node)(items)
        if not isinstance(node, dict):
            return node
        if KIND not in node:
            known = current if isinstance(current, dict) else {}
            found = {
                key: self._decode(item, known.get(key, _MISSING), f"{place}[{key!r}]") for key, item in node.items()
            }
            return {key: item for key, item in found.items() if item is not _MISSING}
        value = self._decode_node(node, current, place)
        self._note(node, value)
        return value

    def _note(self, node: _Node, value: Any) -> None:
        if "number" in node:
            self._objects[node["number"]] = value
            self._used.add(id(value))

    def _can_reuse(self, current: Any, kind: type) -> bool:
        return self._in_place and isinstance(current, kind) and id(current) not in self._used

    def _decode_node(self, node: _Node, current: Any, place: str) -> Any:
        kind = node[KIND]
        if kind in LEAF_DECODERS:
            return LEAF_DECODERS[kind](node["content"])
        if kind in {"anchor", "id"}:
            anchor = self._graph.anchors[node["position"]]
            return anchor if kind == "anchor" else id(anchor)
        if kind == "same":
            return self._objects.get(node["number"], _MISSING)
        if kind == "complex":
            return complex(*node["content"])
        if kind == "tensor":
            return self._tensor(node, current)
        decoders = {
            "kept": self._keep,
            "enum": self._enum,
            "generator": self._generator,
            "dict": self._dict,
            "object": self._object,
            "packed": self._packed,
        }
        return decoders.get(kind, self._collection)(node, current, place)

    def _keep(self, node: _Node, current: Any, place: str) -> Any:
        if current is None:  # the constructor's placeholder for what a step creates
            current = _MISSING
        has_changed = "digest" in node and node["digest"] != digest_of(current)
        if node["lost"] and (current is _MISSING or node["advances"] or has_changed):
            self.lost.append(f"{place} ({node['lost']})")
        return current

    def _fill(self, target: dict[Any, Any], pairs: list[list[Any]], place: str, *, are_attributes: bool = True) -> bool:
        """Set the saved entries in a dict, and return whether all could be restored. Other entries stay."""
        is_whole = True
        for encoded_key, item in pairs:
            key = self._decode(encoded_key, _MISSING, place)
            if key is _MISSING:
                is_whole = False
                continue
            if isinstance(key, str) and key in DEVICE_OPTIONS and key in target:
                continue
            name = key if isinstance(key, str | int | float) else "..."
            inner = f"{place}.{name}" if are_attributes else f"{place}[{name!r}]"
            value = self._decode(item, target.get(key, _MISSING), inner)
            if value is _MISSING:
                is_whole = False
            else:
                target[key] = value
        return is_whole

    def _dict(self, node: _Node, current: Any, place: str) -> Any:
        exists = isinstance(current, dict)
        if self._can_reuse(current, dict) and node["type"] in {"dict", dict_type(current)}:
            target = current
        else:
            target = DICT_TYPES[node["type"]]()
            if exists and not self._in_place:
                target.update(current)
        self._note(node, target)
        return target if self._fill(target, node["items"], place, are_attributes=False) or exists else _MISSING

    def _object(self, node: _Node, current: Any, place: str) -> Any:
        is_same_class = class_name(current) == node["class"]
        exists = is_same_class and self._can_reuse(current, object)
        kind = type(current) if is_same_class else _find_class(node["class"])
        if exists:
            target = current
        elif kind is not None and self._can_create(kind):
            target = SimpleNamespace() if kind is SimpleNamespace else object.__new__(kind)
            if is_same_class:  # for the functions among its attributes
                vars(target).update(vars(current))
        else:
            lost = "" if is_same_class or _has_call(kind) else node["class"].rpartition(":")[2]
            return self._keep({"lost": lost, "advances": False}, current if is_same_class else _MISSING, place)
        self._note(node, target)
        return target if self._fill(vars(target), node["items"], place) or is_same_class else _MISSING

    def _can_create(self, kind: type) -> bool:
        is_plain = not hasattr(kind, "__del__") and not any("__new__" in vars(base) for base in kind.__mro__[:-1])
        return kind is SimpleNamespace or (is_plain and self._graph.is_own_class(kind))

    def _enum(self, node: _Node, current: Any, place: str) -> Any:
        kind = type(current) if class_name(current) == node["class"] else _find_class(node["class"])
        if kind is None or not issubclass(kind, Enum):
            return self._keep({"lost": node["class"], "advances": False}, _MISSING, place)
        return kind(self._decode(node["value"], _MISSING, place))

    def _decode_items(self, nodes: Any, current: Any, place: str) -> Any:
        known = list(current) if isinstance(current, list | tuple | deque) else []
        known += [_MISSING] * (len(nodes) - len(known))
        items = [self._decode(node, known[index], f"{place}[{index}]") for index, node in enumerate(nodes)]
        return _MISSING if any(item is _MISSING for item in items) else items

    def _collection(self, node: _Node, current: Any, place: str) -> Any:
        kind, items = node[KIND], self._decode_items(node["items"], current, place)
        if items is _MISSING:
            return _MISSING
        if kind == "list" and self._can_reuse(current, list):
            current[:] = items
            return current
        if kind == "deque":
            return deque(items, node["maxlen"])
        named = _find_class(node["class"]) if "class" in node else None
        if named is not None and issubclass(named, tuple) and self._graph.is_own_class(named):
            return tuple.__new__(named, items)
        return {"list": list, "set": set, **IMMUTABLE_COLLECTIONS}[kind](items)

    def _tensor(self, node: _Node, current: Any) -> Tensor:
        saved: Any = node.get("value", self._saved)
        for key in node.get("path", ()):
            saved = saved[key]
        device = self._device_for(node, saved, current)
        if saved.layout != torch.strided:
            return saved.to(device, copy=True)  # type: ignore[no-any-return]
        strides = tuple(node.get("strides", torch.empty_like(saved, device="meta").contiguous().stride()))
        if self._can_reuse(current, Tensor) and self._fits(current, saved, device, strides):
            current.detach().copy_(saved)
            return current  # type: ignore[no-any-return]
        new = torch.empty_strided(saved.shape, strides, dtype=saved.dtype, device=device).copy_(saved)
        return new.requires_grad_(node.get("requires_grad", False))

    def _device_for(self, node: _Node, saved: Tensor, current: Any) -> torch.device:
        """Return where a tensor belongs.

        What torch calls the host may be memory that the device can read, as the paged state of bitsandbytes is. A copy
        is not, so such an optimizer loads it to the device. That loading leaves a tensor on the host says nothing,
        since a checkpoint's tensors come from there. A counter on the device would make each step wait.
        """
        now = current.device if isinstance(current, Tensor) else None
        is_counter = saved.numel() == 1
        if self._saved_device != self._device.type:  # the run was on another kind of device
            return now if now is not None and is_counter else self._device
        was_moved = self._follows_loader and now == self._device and not is_counter
        return self._device if was_moved or node["device"] == self._device.type else torch.device("cpu")

    def _packed(self, node: _Node, _current: Any, place: str) -> Any:
        kind: Any = _find_class(node["class"])
        context = self._decode(node["context"], _MISSING, place)
        tensors = self._decode(node["tensors"], _MISSING, place)
        if kind is None or not self._graph.is_packed(kind) or context is _MISSING:
            return self._keep({"lost": node["class"], "advances": False}, _MISSING, place)
        return kind.__tensor_unflatten__(tensors, context, torch.Size(node["shape"]), tuple(node["strides"]))

    def _fits(self, current: Tensor, saved: Tensor, device: torch.device, strides: tuple[int, ...]) -> bool:
        if current.layout != torch.strided or self._graph.is_address(current):
            return False
        is_alike = (current.shape, current.dtype, current.device) == (saved.shape, saved.dtype, device)
        return is_alike and current.stride() == strides

    def _generator(self, node: _Node, current: Any, place: str) -> Any:
        library, state = node["library"], self._decode(node["state"], _MISSING, place)
        if library == "random":
            generator: Any = current if self._can_reuse(current, random.Random) else random.Random()  # noqa: S311
            generator.setstate(state)
        elif library == "numpy.RandomState":
            generator = current if self._can_reuse(current, np.random.RandomState) else np.random.RandomState()
            generator.set_state(state)
        elif library == "numpy.Generator":
            kinds = {kind.__name__: kind for kind in np.random.BitGenerator.__subclasses__()}
            generator = np.random.Generator(kinds[state["bit_generator"]]())
            generator.bit_generator.state = state
        elif library in {"torch.cpu", f"torch.{self._device.type}"}:
            device = torch.device("cpu") if library == "torch.cpu" else self._device
            can_reuse = self._can_reuse(current, torch.Generator) and current.device == device
            generator = current if can_reuse else torch.Generator(device)
            generator.set_state(torch.from_numpy(state))
        else:  # of another kind of device
            generator = current
        return generator


def _find_class(name: str) -> type | None:
    """Return a class of a module that is imported already."""
    module, _, qualified = name.partition(":")
    found: Any = sys.modules.get(module)
    for word in qualified.split("."):
        found = getattr(found, "__dict__", {}).get(word)
    return found if isinstance(found, type) else None


def _has_call(kind: type | None) -> bool:
    return kind is not None and any("__call__" in vars(base) for base in kind.__mro__)
