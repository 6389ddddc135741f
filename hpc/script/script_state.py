"""The state of a script's objects, as the plain values and tensors that a checkpoint can hold, and back.

A tuple in the encoded form is always `(kind, content)`. Decoding builds only the types that are listed here.
"""

import random
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Mapping
from pathlib import Path, PurePath
from typing import Any, Final

import numpy as np
import torch

_COLLECTIONS: Final[dict[str, type]] = {"Size": torch.Size, "tuple": tuple, "set": set, "frozenset": frozenset}
_GENERATORS: Final[dict[type, tuple[Callable[[Any], Any], Callable[[Any, Any], Any]]]] = {
    torch.Generator: (torch.Generator.get_state, torch.Generator.set_state),
    random.Random: (random.Random.getstate, random.Random.setstate),
    np.random.RandomState: (np.random.RandomState.get_state, np.random.RandomState.set_state),
    np.random.Generator: (
        lambda each: each.bit_generator.state,
        lambda each, state: setattr(each.bit_generator, "state", state),
    ),
}
"""How to get and to set the state of each kind of random number generator."""


def get_state(item: Any) -> Any:
    """Return the state of an object with `state_dict`, or of a generator. Any other value is its own state."""
    if hasattr(item, "state_dict"):
        return item.state_dict()
    return next((get(item) for kind, (get, _) in _GENERATORS.items() if isinstance(item, kind)), item)


def is_restorable(item: Any) -> bool:
    """Return whether :func:`set_state` changes an item in place."""
    return hasattr(item, "load_state_dict") or isinstance(item, (*_GENERATORS, torch.Tensor, np.ndarray, dict, list))


def check_restorable(state: Mapping[str, Any]) -> None:
    """Raise TypeError for an argument of `job.epochs` that a resume would not bring back."""
    for name, item in state.items():
        if item is not None and not is_restorable(item):
            raise TypeError(
                f"job.epochs: {name} is a {type(item).__name__}, which cannot be restored in place. Pass an object "
                f"with load_state_dict, a generator, a tensor, an array, or a dict or list that holds it"
            )
        if isinstance(item, dict) and (hasattr(item, "_metadata") or item.keys() == {"state", "param_groups"}):
            raise TypeError(f"job.epochs: {name} is a state dict, so its owner would not be restored; pass the owner")


def set_state(item: Any, state: Any) -> Any:
    """Give an item its saved state and return it; if it is immutable, as a number is, return the state."""
    if not is_restorable(item):
        return state
    if hasattr(item, "load_state_dict"):
        item.load_state_dict(state)
    elif isinstance(item, torch.Tensor):
        item.detach().copy_(state)
    elif isinstance(item, np.ndarray):
        item[...] = state
    elif isinstance(item, list):
        item[:] = state
    elif isinstance(item, dict):
        item.clear()
        item.update(state)
    else:
        next(put for kind, (_, put) in _GENERATORS.items() if isinstance(item, kind))(item, state)
    return item


def get_rng_states() -> dict[str, Any]:
    """Return the states of the global generators: Python's, numpy's, and torch's on the CPU and the current GPU."""
    states = {"random": random.getstate(), "numpy": np.random.get_state(), "torch": torch.get_rng_state()}  # noqa: NPY002
    return states | ({"cuda": torch.cuda.get_rng_state()} if torch.cuda.is_initialized() else {})


def set_rng_states(states: Mapping[str, Any]) -> None:
    """Restore what :func:`get_rng_states` returned."""
    random.setstate(states["random"])
    np.random.set_state(states["numpy"])  # noqa: NPY002
    torch.set_rng_state(states["torch"])
    if "cuda" in states and torch.cuda.is_available():
        torch.cuda.set_rng_state(states["cuda"])


def encode_state(value: Any, path: str) -> Any:
    """Return a state as dicts, lists, tuples, plain values and tensors.

    Raises:
        TypeError: it holds something else that only pickle could store; names its path, which starts with `path`.
    """
    if value is None or type(value) in {bool, int, float, str}:
        return value
    if isinstance(value, torch.Tensor):
        if type(value).__name__ in {"DTensor", "ShardedTensor"}:
            raise TypeError(f"{path}: a sharded tensor cannot be saved; use torch.distributed.checkpoint for it")
        return value
    if isinstance(value, Mapping):
        return _encode_mapping(value, path)
    if isinstance(value, (list, deque, *_COLLECTIONS.values())):
        items = [encode_state(each, f"{path}/{index}") for index, each in enumerate(value)]  # type: ignore[arg-type,var-annotated]
        if isinstance(value, deque):
            return "deque", [items, value.maxlen]
        return next(((name, items) for name, kind in _COLLECTIONS.items() if isinstance(value, kind)), items)
    return _encode_leaf(value, path)


def _encode_mapping(value: Mapping[Any, Any], path: str) -> Any:
    if hasattr(value, "_metadata"):  # the versions of a model's modules, which load_state_dict reads
        return "module", [encode_state(dict(value), path), encode_state(value._metadata, path)]  # noqa: SLF001
    if not isinstance(value, Counter) and all(type(key) in {str, int} for key in value):
        return {key: encode_state(each, f"{path}/{key}") for key, each in value.items()}
    pairs = [[encode_state(key, path), encode_state(each, f"{path}/{key}")] for key, each in value.items()]
    return "Counter" if isinstance(value, Counter) else "dict", pairs


def _encode_leaf(value: Any, path: str) -> tuple[str, Any]:
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufcmMSU":
        content = torch.from_numpy(np.frombuffer(bytearray(value.tobytes()), np.uint8))
        return "ndarray" if isinstance(value, np.ndarray) else "scalar", [value.dtype.str, list(value.shape), content]
    if isinstance(value, bytes):
        return "bytes", value.hex()
    for name, kind in (("Path", PurePath), ("dtype", torch.dtype), ("device", torch.device)):
        if isinstance(value, kind):
            return name, str(value)
    raise TypeError(
        f"{path}: a {type(value).__name__} cannot be saved without pickle. Allowed: tensors, numpy arrays, numbers and "
        f"text in dicts, lists, tuples and sets; and as arguments of their own, generators and objects with state_dict"
    )


def decode_state(value: Any) -> Any:
    """Return the state that :func:`encode_state` was given. Subclasses of its containers come back as their bases."""
    if isinstance(value, dict):
        return {key: decode_state(each) for key, each in value.items()}
    if isinstance(value, list):
        return [decode_state(each) for each in value]
    if not isinstance(value, tuple):
        return value
    kind, content = value[0], decode_state(value[1])
    return _COLLECTIONS[kind](content) if kind in _COLLECTIONS else _DECODERS[kind](content)


def _decode_module(content: list[Any]) -> Any:
    state: Any = OrderedDict(content[0])
    state._metadata = content[1]  # noqa: SLF001
    return state


def _decode_array(content: list[Any]) -> Any:
    dtype, shape, data = content
    return np.frombuffer(bytearray(data.numpy()), dtype).reshape(shape)


_DECODERS: Final[dict[str, Callable[[Any], Any]]] = {
    "module": _decode_module,
    "dict": dict,
    "Counter": lambda pairs: Counter(dict(pairs)),
    "deque": lambda content: deque(*content),
    "ndarray": _decode_array,
    "scalar": lambda content: _decode_array(content)[()],
    "bytes": bytes.fromhex,
    "Path": Path,
    "dtype": lambda name: {str(each): each for each in vars(torch).values() if isinstance(each, torch.dtype)}[name],
    "device": torch.device,
}
