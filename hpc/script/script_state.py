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
        f"text, generators and objects with state_dict, in dicts, lists, tuples and sets"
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
