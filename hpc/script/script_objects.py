"""Takes the state from the objects that a script passes to its job, and puts it back, at any depth of containers.

A resumed script must find its objects as an uninterrupted one would. A tensor that the script updates in place is
restored in place, because an optimizer may hold it. One that the script has replaced is replaced: in
``best = {"weights": model.state_dict()}``, the first tensors are the model's own, and must not get the best weights.
So a checkpoint has a note on each entry for which that is known. Without one, an entry is restored in place, unless
that would overwrite another.
"""

import copy
import random
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from typing import Any, Final, TypedDict

import numpy as np
import numpy.typing as npt
import torch

from structlearn.hpc.runtime.errors import RunError

_GENERATORS: Final[dict[type, tuple[Callable[[Any], Any], Callable[[Any, Any], Any]]]] = {
    torch.Generator: (torch.Generator.get_state, torch.Generator.set_state),
    random.Random: (random.Random.getstate, random.Random.setstate),
    np.random.RandomState: (np.random.RandomState.get_state, np.random.RandomState.set_state),
    np.random.Generator: (
        lambda generator: generator.bit_generator.state,
        lambda generator, state: setattr(generator.bit_generator, "state", state),
    ),
}
"""How to get and to set the state of each kind of random number generator."""
_SEQUENCES: Final = (list, tuple, deque)
_MUTABLE: Final = (torch.Tensor, np.ndarray, MutableMapping, list, deque, set)
_OWNER_ADVICE: Final = "Build it before the loop, or keep a copy of its state_dict() there instead"


class Note(TypedDict, total=False):
    """What a checkpoint says about an entry of a container, beside its value."""

    replaced: bool
    """Whether it is another object than the one that the script passed to `job.load`."""
    owner: str
    """The class of an object whose state was saved in its place."""
    device: str
    """A tensor's device, unless the script starts with one on that device there."""
    requires_grad: bool
    parameter: bool
    same_as: str
    """The path of an earlier entry that is the same tensor."""


class ScriptObjects:
    """Takes the state from a script's objects. An entry is named by its path, such as ``average['weight']``."""

    def __init__(self) -> None:
        self._initial: dict[str, _InitialEntry] = {}
        self._loaded: dict[str, Any] = {}

    def remember(self, objects: Mapping[str, Any]) -> None:
        """Note what the containers hold before the script trains."""
        for name, item in objects.items():
            if name not in self._loaded and is_restorable(item):
                self._loaded[name] = item
                self._initial |= {path: _InitialEntry(entry) for path, entry in _nested_entries(item, name)}

    def state_dict(self, objects: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Note]]:
        """Return (the state of each object, the notes by path).

        Raises:
            TypeError: a container has gained an object that a resumed script would not have.
        """
        notes: dict[str, Note] = {}
        tensor_paths: dict[int, str] = {}
        for name, item in objects.items():
            for path, entry in _nested_entries(item, name):
                initial = self._initial.get(path)
                note: Note = {}
                if initial and item is self._loaded[name]:  # a container built for this call may hold mere copies
                    note["replaced"] = not initial.is_same(entry)
                if _is_owner(entry):
                    note["owner"] = type(entry).__name__
                    if name in self._loaded and not (initial and initial.is_owner):
                        raise TypeError(f"{path}: a resumed script would lack this {note['owner']}. {_OWNER_ADVICE}")
                elif isinstance(entry, torch.Tensor):
                    note |= _describe_tensor(entry, initial)
                    if tensor_paths.setdefault(id(entry), path) != path:
                        note["same_as"] = tensor_paths[id(entry)]
                if note:
                    notes[path] = note
        return {name: _get_state(item, name, notes) for name, item in objects.items()}, notes


def check_has_scheduler(objects: Mapping[str, Any]) -> None:
    """Raise TypeError if a scheduler has marked an optimizer, and the objects neither have nor decline one."""
    entries = [entry for name, item in objects.items() for _, entry in [(name, item), *_nested_entries(item, name)]]
    optimizers = [entry for entry in entries if isinstance(entry, torch.optim.Optimizer)]
    others = [entry for entry in entries if not isinstance(entry, torch.optim.Optimizer | torch.nn.Module)]
    is_scheduled = any("initial_lr" in group for optimizer in optimizers for group in optimizer.param_groups)
    may_have_scheduler = "scheduler" in objects or any(hasattr(entry, "load_state_dict") for entry in others)
    if is_scheduled and not may_have_scheduler:
        raise TypeError(
            "the optimizer has a scheduler, which would start again after a resume; pass it too, as scheduler=. If "
            "the script computes its rates from the epoch, pass scheduler=None"
        )


class _InitialEntry:
    """Recognizes an entry later, without keeping its memory alive."""

    def __init__(self, entry: Any) -> None:
        self.is_owner = _is_owner(entry)
        self.device = entry.device if isinstance(entry, torch.Tensor) else torch.device("cpu")
        # Lists and dicts have no weak references. If their id is reused, nothing else has held them.
        self._id = id(entry)
        self._reference = weakref.ref(entry) if isinstance(entry, torch.Tensor | np.ndarray) else None

    def is_same(self, entry: Any) -> bool:
        return id(entry) == self._id and (self._reference is None or self._reference() is entry)


def is_restorable(item: Any) -> bool:
    """Return whether :func:`restore` changes an item in place."""
    if isinstance(item, tuple):
        return bool(item) and all(map(is_restorable, item))
    return hasattr(item, "load_state_dict") or isinstance(item, (*_GENERATORS, *_MUTABLE))


def check_restorable(objects: Mapping[str, Any]) -> None:
    """Raise TypeError for an argument of `job.epochs` that a resume would not bring back."""
    for name, item in objects.items():
        if item is not None and not is_restorable(item):
            raise TypeError(
                f"job.epochs: {name} is a {type(item).__name__}, which cannot be restored in place. Pass an object "
                f"with load_state_dict, a generator, a tensor, an array, or a dict or list that holds it"
            )
        if isinstance(item, dict) and (hasattr(item, "_metadata") or item.keys() >= {"state", "param_groups"}):
            raise TypeError(f"job.epochs: {name} is a state dict, so its owner would not be restored; pass the owner")


def restore(objects: Mapping[str, Any], states: Mapping[str, Any], notes: Mapping[str, Note]) -> dict[str, Any]:
    """Give the objects their states. Return all that was saved: the object if it took its state, or else that state.

    Raises:
        RunError: a container lacks an object whose state was saved.
    """
    restorer, restored = _Restorer(notes), dict(states)
    given = {name: item for name, item in objects.items() if name in states}
    # Containers come last, because they may share memory with the others.
    for name, item in given.items():
        restorer.load_owners(item, states[name], name)
    for name, item in given.items():
        if _is_owner(item):
            restored[name] = item
        elif isinstance(item, torch.Tensor | np.ndarray):
            restored[name] = restorer.overwrite(item, states[name])
    for name, item in given.items():
        if _is_same_kind(item, states[name]):
            restored[name] = restorer.fill(item, states[name], name)
    return restored


class _Restorer:
    """Restores one checkpoint."""

    def __init__(self, notes: Mapping[str, Note]) -> None:
        self._notes = notes
        self._written: set[int] = set()
        """The addresses of what has its state already."""
        self._tensors: dict[str, Any] = {}

    def load_owners(self, item: Any, state: Any, path: str) -> None:
        """Load the models, optimizers and generators in an item. Each gets its state whole."""
        if _is_owner(item):
            _set_state(item, self._to_saved_devices(state, f"{path}.state_dict()"))
            self._written.add(_address(item))
            if isinstance(item, torch.nn.Module):
                self._written.update(map(_address, (*item.parameters(), *item.buffers())))
        elif _is_same_kind(item, state):
            states = _children(state)
            for key, child in _children(item).items():
                note = self._notes.get(f"{path}[{key!r}]", {})
                is_saved_owner = "owner" in note and not note.get("replaced")
                if key in states and is_saved_owner == _is_owner(child):
                    self.load_owners(child, states[key], f"{path}[{key!r}]")

    def overwrite(self, item: torch.Tensor | npt.NDArray[Any], state: Any) -> Any:
        """Give a tensor or an array its state and return it. Return the state if an array cannot hold it."""
        if isinstance(item, np.ndarray):
            if np.shape(state) != item.shape or not np.can_cast(np.asarray(state).dtype, item.dtype, "same_kind"):
                return state
            item[...] = state
        else:
            state = torch.as_tensor(state, device="cpu")
            dtype = item.dtype if torch.can_cast(state.dtype, item.dtype) else state.dtype
            if (state.shape, dtype) == (item.shape, item.dtype):
                item.detach().copy_(state)
            else:
                item.data, item.grad = state.to(item.device, dtype), None
        self._written.add(_address(item))
        return item

    def fill(self, container: Any, state: Any, path: str) -> Any:
        """Give a container the saved entries, in their order, and return it. A tuple is built again if it must be."""
        self._written.add(_address(container))
        present, entries = _children(container), {}
        for key, child_state in _children(state).items():
            if key not in present and isinstance(container, defaultdict) and container.default_factory:
                present[key] = container.default_factory()
            entries[key] = self._restore_entry(present.get(key), child_state, f"{path}[{key!r}]")
        if isinstance(container, tuple):
            if len(entries) == len(container) and all(entries[key] is present[key] for key in entries):
                return container
            is_named = hasattr(container, "_fields") and len(entries) == len(container)
            return type(container)(*entries.values()) if is_named else tuple(entries.values())
        container.clear()
        if isinstance(container, set):
            container.update(state)
        elif isinstance(container, MutableMapping):
            for key, entry in entries.items():
                container[key] = entry
        else:
            container.extend(entries.values())
        return container

    def _restore_entry(self, entry: Any, state: Any, path: str) -> Any:
        """Return what a container is to hold in the place of an entry, which is None if it has none."""
        note = self._notes.get(path, {})
        if "owner" in note:
            return self._restore_owner(entry, state, path)
        if isinstance(state, torch.Tensor | np.ndarray):
            self._tensors[path] = self._restore_tensor(entry, state, note)
            return self._tensors[path]
        if not isinstance(state, (*_MUTABLE, *_SEQUENCES)) or isinstance(state, torch.Size):
            return state
        if not _is_like(entry, state):
            entry = () if isinstance(state, tuple) else _empty_like(state)
        elif note.get("replaced", _address(entry) in self._written):
            entry = copy.copy(entry)
        return self.fill(entry, state, path)

    def _restore_owner(self, entry: Any, state: Any, path: str) -> Any:
        note = self._notes[path]
        if not _is_owner(entry):
            raise RunError(f"job.load: the checkpoint has a {note['owner']} as {path}, but the script has none there")
        if note.get("replaced"):
            entry = copy.deepcopy(entry) if _address(entry) in self._written else entry
            _set_state(entry, self._to_saved_devices(state, f"{path}.state_dict()"))
        return entry

    def _to_saved_devices(self, state: Any, path: str) -> Any:
        """Return an owner's state with its tensors where they were. Its dicts and lists are changed in place."""
        if isinstance(state, torch.Tensor):
            return state.to(_choose_device(state, self._notes.get(path, {})))
        for key, child in _children(state).items():
            moved = self._to_saved_devices(child, f"{path}[{key!r}]")
            if moved is child:
                continue
            if isinstance(state, tuple):
                state = (*state[:key], moved, *state[key + 1 :])
            else:
                state[key] = moved
        return state

    def _restore_tensor(self, entry: Any, state: Any, note: Note) -> Any:
        if note.get("same_as") in self._tensors and (entry is None or note.get("replaced")):
            return self._tensors[note["same_as"]]
        if _is_trainable(entry) and isinstance(state, torch.Tensor) and note.get("requires_grad"):
            return self.overwrite(entry, state)  # even if it was replaced: the optimizer holds this one
        if _can_overwrite(entry, state) and not note.get("replaced"):
            if "replaced" in note or _address(entry) not in self._written:
                return self.overwrite(entry, state)
            if _is_equal(entry, state):
                return entry
        return state if isinstance(state, np.ndarray) else _new_tensor(entry, state, note)


def _is_owner(item: Any) -> bool:
    """Return whether an item is saved as its state: it has `state_dict`, or is a random number generator."""
    return hasattr(item, "load_state_dict") or isinstance(item, tuple(_GENERATORS))


def _get_state(item: Any, path: str, notes: dict[str, Note]) -> Any:
    """Return an item with every owner in it replaced by its state, and add the devices in such states to `notes`."""
    if hasattr(item, "state_dict"):
        state, root = item.state_dict(), f"{path}.state_dict()"
        # Models and optimizers move what they load. A hand-written class may just keep it.
        if not isinstance(item, torch.nn.Module | torch.optim.Optimizer):
            for entry_path, entry in ((root, state), *_nested_entries(state, root)):
                if isinstance(entry, torch.Tensor) and not entry.is_cpu:
                    notes[entry_path] = {"device": str(entry.device)}
        return state
    for kind, (get_state, _) in _GENERATORS.items():
        if isinstance(item, kind):
            return get_state(item)
    if not any(_is_owner(entry) for _, entry in _nested_entries(item, "")):
        return item
    states = {key: _get_state(child, f"{path}[{key!r}]", notes) for key, child in _children(item).items()}
    if isinstance(item, deque):
        return deque(states.values(), item.maxlen)
    if isinstance(item, Mapping):
        return states
    return tuple(states.values()) if isinstance(item, tuple) else list(states.values())


def _set_state(owner: Any, state: Any) -> None:
    for kind, (_, set_state) in _GENERATORS.items():
        if isinstance(owner, kind):
            set_state(owner, state)
            return
    with torch.optim.preserve_state_dtype_on_load():  # as an uninterrupted script has it
        owner.load_state_dict(state)


def _children(item: Any) -> dict[Any, Any]:
    """Return the entries of a container by key or index; nothing for any other item."""
    if _is_owner(item):
        return {}
    if isinstance(item, Mapping):
        return dict(item.items())
    return dict(enumerate(item)) if isinstance(item, _SEQUENCES) else {}


def _nested_entries(item: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yield the owners, tensors, arrays and containers below an item, with their paths."""
    for key, child in _children(item).items():
        if isinstance(child, (*_MUTABLE, *_SEQUENCES)) or _is_owner(child):
            yield f"{path}[{key!r}]", child
            yield from _nested_entries(child, f"{path}[{key!r}]")


def _is_same_kind(item: Any, state: Any) -> bool:
    """Return whether an item is a container that can take the entries of a state."""
    if _is_owner(item):
        return False
    if isinstance(item, tuple):
        return isinstance(state, tuple) and not isinstance(state, torch.Size)
    return any(isinstance(item, kind) and isinstance(state, kind) for kind in (MutableMapping, _SEQUENCES, set))


def _is_like(entry: Any, state: Any) -> bool:
    """Return whether a nested container is of the type that was saved, or of a subclass of it."""
    if hasattr(state, "_metadata"):  # a model's state dict, which needs these versions to be loaded
        return isinstance(entry, dict) and hasattr(entry, "_metadata")
    if isinstance(state, deque):
        return isinstance(entry, deque) and entry.maxlen == state.maxlen
    return _is_same_kind(entry, state) and (type(state) is dict or isinstance(entry, type(state)))


def _empty_like(container: Any) -> Any:
    empty = copy.copy(container)
    empty.clear()
    return empty


def _describe_tensor(tensor: torch.Tensor, initial: _InitialEntry | None) -> Note:
    note: Note = {}
    if tensor.device != (initial.device if initial else torch.device("cpu")):
        note["device"] = str(tensor.device)
    if _is_trainable(tensor):
        note["requires_grad"] = True
    if isinstance(tensor, torch.nn.Parameter):
        note["parameter"] = True
    return note


def _is_trainable(item: Any) -> bool:
    return isinstance(item, torch.Tensor) and item.requires_grad and item.is_leaf


def _can_overwrite(entry: Any, state: Any) -> bool:
    """Return whether a tensor or an array in a container can take a state in place, and exactly."""
    if isinstance(state, np.ndarray):
        return isinstance(entry, np.ndarray) and entry.dtype == state.dtype and entry.flags.writeable
    if not isinstance(entry, torch.Tensor) or entry.is_inference():
        return False
    is_dense = entry.layout == state.layout == torch.strided and 0 not in entry.stride()
    return is_dense and (entry.dtype == state.dtype or _is_trainable(entry))


def _is_equal(entry: Any, state: Any) -> bool:
    if isinstance(entry, np.ndarray):
        return np.array_equal(entry, state)
    return torch.equal(entry.detach().cpu(), state.to(entry.dtype))


def _address(item: Any) -> int:
    """Return a number that two items share if writing to one changes the other."""
    if isinstance(item, torch.Tensor) and item.layout == torch.strided and item.numel():
        return item.data_ptr()
    return int(item.ctypes.data) if isinstance(item, np.ndarray) else id(item)


def _new_tensor(entry: Any, state: torch.Tensor, note: Note) -> torch.Tensor:
    tensor = state.to(_choose_device(entry, note))
    if note.get("parameter"):
        return torch.nn.Parameter(tensor, note.get("requires_grad", False))
    return tensor.requires_grad_(note.get("requires_grad", False))


def _choose_device(entry: Any, note: Note) -> torch.device:
    """Return the device for a new tensor: the saved one if this machine has it, or else that of the entry."""
    if "device" in note:
        device = torch.device(note["device"])
        module = getattr(torch, device.type)
        if module.is_available() and (device.index or 0) < module.device_count():
            return device
    return entry.device if isinstance(entry, torch.Tensor) else torch.device("cpu")
