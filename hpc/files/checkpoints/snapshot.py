"""Snapshots of a nested state as plain values and host arrays, which a thread can write without torch."""

from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import torch

from structlearn.hpc.files.checkpoints.state_tree import flatten_state

_BYTE_FLOATS: Final = [getattr(torch, name) for name in dir(torch) if name.startswith(("float8_", "float4_"))]
# numpy has no bfloat16 or float8, and HDF5 no bool: their bits are stored, exactly, as integers of the same size.
STORAGE_DTYPES: Final = {torch.bfloat16: torch.int16} | dict.fromkeys([torch.bool, *_BYTE_FLOATS], torch.uint8)
DTYPE_NAMES: Final = {
    kind: str(kind).removeprefix("torch.")
    for kind in (
        torch.float64, torch.float32, torch.float16, *STORAGE_DTYPES,
        torch.int64, torch.int32, torch.int16, torch.int8, torch.uint64, torch.uint32, torch.uint16, torch.uint8,
    )
}  # fmt: skip


class Snapshot(NamedTuple):
    """The skeleton of a state, its tensors as contiguous arrays, and their torch dtype names."""

    skeleton: Any
    arrays: dict[str, npt.NDArray[Any]]
    dtypes: dict[str, str]


def flatten_storable(state: Any) -> tuple[Any, dict[str, torch.Tensor]]:
    """Return the skeleton and the tensors of a state. Raises TypeError if a checkpoint cannot hold it."""
    skeleton, tensors = flatten_state(state)
    for name, tensor in tensors.items():
        if tensor.dtype not in DTYPE_NAMES:
            raise TypeError(f"state {name}: a tensor of {tensor.dtype} cannot be written to a checkpoint")
    return skeleton, tensors


def take_snapshot(state: Any, spare: dict[str, npt.NDArray[Any]] | None = None) -> Snapshot:
    """Convert a state to the form in which it is written.

    Args:
        state: plain values and tensors, on any device.
        spare: the arrays of an earlier snapshot, possibly none. The state is copied, into those that fit, which is
            faster than into fresh memory; the dictionary is emptied. None: the arrays may alias the tensors.

    Raises:
        TypeError: the state holds something other than plain values and tensors.
    """
    skeleton, tensors = flatten_storable(state)
    arrays, dtypes = {}, {}
    for name, tensor in tensors.items():
        dtype = tensor.dtype
        array = (tensor.view(STORAGE_DTYPES[dtype]) if dtype in STORAGE_DTYPES else tensor).numpy(force=True)
        kept = spare.pop(name, None) if spare else None
        if spare is None or not tensor.is_cpu:  # values from a device are a copy already
            kept = np.asarray(array, order="C")
        elif kept is not None and (kept.shape, kept.dtype) == (array.shape, array.dtype):
            kept[...] = array
        else:
            kept = array.copy()
        arrays[name], dtypes[name] = kept, DTYPE_NAMES[dtype]
    if spare:
        spare.clear()
    return Snapshot(skeleton, arrays, dtypes)
