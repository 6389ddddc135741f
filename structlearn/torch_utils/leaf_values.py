"""Values that a checkpoint holds as text or tensors, without pickle: numpy arrays, bytes, paths, dtypes and devices."""

from collections.abc import Callable
from pathlib import Path, PurePath
from typing import Any, Final

import numpy as np
import torch


def encode_leaf(value: Any) -> tuple[str, Any] | None:
    """Return a value's kind, and its content as plain values and tensors; None if it has none of these kinds."""
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufcmMSU":
        content = torch.from_numpy(np.frombuffer(bytearray(value.tobytes()), np.uint8))
        return "ndarray" if isinstance(value, np.ndarray) else "scalar", [value.dtype.str, list(value.shape), content]
    if isinstance(value, bytes):
        return "bytes", value.hex()
    for name, kind in (("Path", PurePath), ("dtype", torch.dtype), ("device", torch.device)):
        if isinstance(value, kind):
            return name, str(value)
    return None


def _decode_array(content: list[Any]) -> Any:
    dtype, shape, data = content
    return np.frombuffer(bytearray(data.numpy()), dtype).reshape(shape)


LEAF_DECODERS: Final[dict[str, Callable[[Any], Any]]] = {
    "ndarray": _decode_array,
    "scalar": lambda content: _decode_array(content)[()],
    "bytes": bytes.fromhex,
    "Path": Path,
    "dtype": lambda name: {str(each): each for each in vars(torch).values() if isinstance(each, torch.dtype)}[name],
    "device": torch.device,
}
"""For each kind of :func:`encode_leaf`, the function that turns its content into the value."""
