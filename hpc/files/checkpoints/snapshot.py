"""Snapshots of a nested state as plain values and host arrays, which a thread can write without torch."""

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import torch

from structlearn.hpc.files.checkpoints.mapped_tensors import release_pages
from structlearn.torch_utils.state_tree import flatten_state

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


class Link(NamedTuple):
    """The place of a tensor in a checkpoint."""

    file: str
    """Empty: the file that has the link."""
    path: str


class Snapshot(NamedTuple):
    """A state in the form in which it is written."""

    skeleton: Any
    arrays: Iterable[tuple[str, npt.NDArray[Any]]]
    """The tensors that the file stores, as contiguous arrays with their paths."""
    dtypes: dict[str, str]
    """Their torch dtype names."""
    links: Mapping[str, Link]
    """Where the other tensors are stored."""


def flatten_storable(state: Any) -> tuple[Any, dict[str, torch.Tensor]]:
    """Return the skeleton and the tensors of a state. Raises TypeError if a checkpoint cannot hold it."""
    skeleton, tensors = flatten_state(state)
    for name, tensor in tensors.items():
        if tensor.dtype not in DTYPE_NAMES:
            raise TypeError(f"state {name}: a tensor of {tensor.dtype} cannot be written to a checkpoint")
    return skeleton, tensors


def to_array(tensor: torch.Tensor) -> npt.NDArray[Any]:
    """Return a tensor's bits as a contiguous array on the host, which may alias the tensor."""
    release_pages()  # those of the tensor before, so that a pass over a mapped state holds one at a time
    bits = tensor.view(STORAGE_DTYPES[tensor.dtype]) if tensor.dtype in STORAGE_DTYPES else tensor
    return np.asarray(bits.numpy(force=True), order="C")


def dtype_names(tensors: Mapping[str, torch.Tensor]) -> dict[str, str]:
    """Return the name of each tensor's dtype."""
    return {name: DTYPE_NAMES[tensor.dtype] for name, tensor in tensors.items()}


def view_state(state: Any) -> Snapshot:
    """Return a snapshot that converts each tensor when it is asked for. Raises as :func:`flatten_storable`."""
    skeleton, tensors = flatten_storable(state)
    return Snapshot(skeleton, ((name, to_array(tensor)) for name, tensor in tensors.items()), dtype_names(tensors), {})


def copy_arrays(tensors: Mapping[str, torch.Tensor], spare: dict[str, npt.NDArray[Any]]) -> dict[str, npt.NDArray[Any]]:
    """Copy tensors to the host.

    Args:
        tensors: on any device.
        spare: an earlier result, which is emptied. Copying into its arrays is faster than into fresh memory.
    """
    arrays = {}
    for name, tensor in tensors.items():
        array, kept = to_array(tensor), spare.pop(name, None)
        if not tensor.is_cpu:  # values from a device are a copy already
            kept = array
        elif kept is not None and (kept.shape, kept.dtype) == (array.shape, array.dtype):
            kept[...] = array
        else:
            kept = array.copy()
        arrays[name] = kept
    spare.clear()
    return arrays
