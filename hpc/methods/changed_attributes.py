"""The state that a `state_dict` lacks: attributes that differ from those at construction.

One rule holds for a model, a loss and a task, with their modules and helpers (`attribute_owners`). It covers numbers,
flags, texts, None, tensors, buffers that are not persistent, numpy's numbers and arrays, torch's generators, and lists,
tuples, deques and dicts of these, up to `MAX_ENTRIES` values in an attribute.

The state maps an owner's path and an attribute's name to its `value`, and says whether that has changed `in_place`
and whether it `is_buffer`. A value that is not a number, a flag, a text or None is a list of its kind and its content.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from structlearn.hpc.methods.torch_state import host_copy, state_checksum
from structlearn.torch_utils.attribute_owners import MAX_ENTRIES, attribute_owners, own_attributes, package_of
from structlearn.torch_utils.undo_writes import is_ordinary

SavedAttributes = dict[str, dict[str, Any]]
_SEQUENCES: Final = {"list": list, "tuple": tuple}


class _Initial(NamedTuple):
    value: Any
    fingerprint: str | None
    """None: the attribute is saved whatever its value."""


def owners_in(root: object, name: str) -> dict[str, object]:
    """Return the owners of attributes in an object, by paths that begin with its name: `model` or `task`."""
    return {f"{name}.{path}".removesuffix("."): owner for path, owner in attribute_owners(root).items()}


class ChangedAttributes:
    """Notes the present attributes of some objects, and later finds those that differ.

    Args:
        owners: results of :func:`owners_in`. Those of our own classes have all their state in a `state_dict`.
        device: where the objects compute.
    """

    def __init__(self, owners: Mapping[str, object], device: torch.device) -> None:
        self._owners = {path: owner for path, owner in owners.items() if package_of(owner) != "structlearn"}
        self._device = device
        self._initial = {(path, name): _Initial(value, mark) for path, name, value, mark in self._attributes()}

    def state_dict(self) -> SavedAttributes:
        """Return copies of the attributes that have changed, on the host. This may wait for the device."""
        saved: SavedAttributes = {}
        for path, name, value, fingerprint in self._attributes():
            initial = self._initial.get((path, name))
            if initial is None or initial.fingerprint != fingerprint:
                saved.setdefault(path, {})[name] = {
                    "value": _Encoder(host_copy, self._device).encode(value),
                    "in_place": initial is not None and initial.value is value,
                    "is_buffer": name not in vars(self._owners[path]),
                }
        return saved

    def load_state_dict(self, saved: SavedAttributes) -> None:
        """Restore what :meth:`state_dict` returned."""
        load_attributes(self._owners, saved, self._device)
        for path, attributes in saved.items():  # an object that the caller has kept had these values already
            for name in attributes:
                self._initial[path, name] = _Initial(self._initial.get((path, name), (None,))[0], None)

    def _attributes(self) -> Iterator[tuple[str, str, Any, str]]:
        """Yield the path, name, value and fingerprint of each attribute that can be saved."""
        for path, owner in self._owners.items():
            for name, value in _unsaved_attributes(owner).items():
                try:
                    encoded = _Encoder(_tensor_fingerprint, self._device).encode(value)
                except TypeError, RecursionError:
                    continue
                yield path, name, value, repr(encoded)


def load_attributes(owners: Mapping[str, object], saved: SavedAttributes, device: torch.device) -> None:
    """Give objects their saved attributes. What has changed in place does so again, since others may refer to it."""
    for path in saved.keys() & owners.keys():
        owner = owners[path]
        for name, entry in saved[path].items():
            value, present = _decode(entry["value"], device), getattr(owner, name, None)
            if entry["in_place"] and _refill(present, value):
                continue
            if entry["is_buffer"] and isinstance(owner, nn.Module):
                owner.register_buffer(name, value, persistent=False)
            else:
                vars(owner)[name] = value


def _unsaved_attributes(owner: object) -> dict[str, Any]:
    found = own_attributes(owner)
    if not isinstance(owner, nn.Module):
        return found
    # torch has no public list of these buffers.
    found |= {name: owner._buffers.get(name) for name in sorted(owner._non_persistent_buffers_set)}  # noqa: SLF001
    weights = dict(owner.named_parameters(recurse=False))
    # The hooks of torch's prune, spectral_norm and weight_norm compute an attribute before each call.
    found = {name: value for name, value in found.items() if not {f"{name}_orig", f"{name}_v"} & weights.keys()}
    if views := [name for name, value in found.items() if isinstance(value, Tensor) and is_ordinary(value)]:
        storages = {each.untyped_storage().data_ptr() for each in owner.parameters() if is_ordinary(each)}
        for name in views:
            if found[name].untyped_storage().data_ptr() in storages:
                del found[name]
    return found


def _tensor_fingerprint(tensor: Tensor) -> Any:
    return tensor.dtype, tensor.shape, state_checksum([host_copy(tensor) if not tensor.is_cpu else tensor])


class _Encoder:
    """Turns one attribute into plain data, with `convert` applied to its tensors. Raises TypeError if it cannot."""

    def __init__(self, convert: Callable[[Tensor], Any], device: torch.device) -> None:
        self._convert, self._device, self._entries = convert, device, 0

    def encode(self, value: Any) -> Any:
        self._entries += 1
        if self._entries > MAX_ENTRIES:
            raise TypeError("too many entries")
        if value is None or type(value) in {bool, int, float, str}:
            return value
        if type(value) is Tensor and value.layout == torch.strided and not (value.is_meta or value.is_quantized):
            return ["tensor" if value.device.type == self._device.type else "host", self._convert(value.detach())]
        if isinstance(value, np.ndarray | np.generic):
            kind = "array" if isinstance(value, np.ndarray) else "number"
            return [kind, self._convert(torch.from_numpy(np.array(value)))]
        if isinstance(value, torch.Generator) and value.device.type == "cpu":
            return ["generator", self._convert(value.get_state())]
        return self._encode_container(value)

    def _encode_container(self, value: Any) -> list[Any]:
        if type(value) in _SEQUENCES.values():
            return [type(value).__name__, [self.encode(entry) for entry in value]]
        if isinstance(value, deque):
            return ["deque", [self.encode(list(value)), value.maxlen]]
        if isinstance(value, dict):
            return ["dict", [self.encode(item) for item in value.items()]]
        raise TypeError(f"{type(value).__name__} cannot be saved")


def _decode(encoded: Any, device: torch.device) -> Any:
    match encoded:
        case ["tensor" | "host" as kind, tensor]:
            return tensor.to(device if kind == "tensor" else "cpu", copy=True)
        case ["array" | "number" as kind, tensor]:
            return tensor.numpy().copy() if kind == "array" else tensor.numpy()[()]
        case ["generator", state]:
            return torch.Generator().set_state(state.clone())
        case ["deque", [entries, length]]:
            return deque(_decode(entries, device), length)
        case [kind, entries]:
            return (_SEQUENCES | {"dict": dict})[kind](_decode(entry, device) for entry in entries)
    return encoded


def _refill(present: Any, value: Any) -> bool:
    """Give an object the content of another of its kind. Return whether that was possible."""
    match present, value:
        case Tensor(), Tensor() if (present.shape, present.dtype) == (value.shape, value.dtype) and is_ordinary(
            present
        ):
            present.data.copy_(value)
        case np.ndarray(), np.ndarray() if present.shape == value.shape and present.flags.writeable:
            present[...] = value
        case torch.Generator(), torch.Generator():
            present.set_state(value.get_state())
        case (list(), list()) | (deque(), deque()):
            present.clear()
            present.extend(value)
        case dict(), dict():
            present.clear()
            present.update(value)
        case _:
            return False
    return True
