"""Messages between a rank and a worker: trees of tensors, arrays, bytes and plain values.

A message lies in a file in memory that both have open: first the raw values, then JSON with the structure. A socket
tells the other side where that JSON is. The two sides take turns, so one file serves both directions. It has no name,
so it needs no room in /dev/shm, and goes away with the processes.
"""

import json
import mmap
import os
import socket
import struct
import tempfile
from collections.abc import Callable, Mapping
from typing import Any, Final, Self

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.hpc.runtime.errors import RunError
from structlearn.tasks.stored_batch import named_tuple

Bytes = npt.NDArray[np.uint8]
Allocator = Callable[[list[int], torch.dtype], Tensor]
"""Returns a contiguous tensor of a shape and a type, for values that arrive."""
_MIN_SPARE_BYTES: Final = 1 << 16
_PLACE: Final = struct.Struct("qq")
"""The offset and the length of a message's JSON. A length of 0 is a heartbeat."""
_SPARSE_INDICES: Final = {
    torch.sparse_csr: ("crow_indices", "col_indices"),
    torch.sparse_bsr: ("crow_indices", "col_indices"),
    torch.sparse_csc: ("ccol_indices", "row_indices"),
    torch.sparse_bsc: ("ccol_indices", "row_indices"),
}


def allocate_plain(shape: list[int], dtype: torch.dtype) -> Tensor:
    """Return a new tensor on the host."""
    return torch.empty(shape, dtype=dtype, device="cpu")


class Channel:
    """One end of a connection. It owns its descriptors.

    Args:
        connection: the descriptor of its socket.
        memory: the descriptor of the shared file.
    """

    def __init__(self, connection: int, memory: int) -> None:
        self.socket = socket.socket(fileno=connection)
        self._memory = os.fdopen(memory, "r+b", buffering=0)
        self._mapped: Bytes = np.empty(0, np.uint8)
        self._end = 0
        self._place = (0, 0)

    @classmethod
    def pair(cls) -> tuple[Self, Self]:
        """Return both ends of a new connection."""
        if hasattr(os, "memfd_create"):
            memory = os.memfd_create("structlearn-batch")
        else:
            with tempfile.TemporaryFile() as file:
                memory = os.dup(file.fileno())
        one, other = socket.socketpair()
        return cls(one.detach(), memory), cls(other.detach(), os.dup(memory))

    @property
    def descriptors(self) -> tuple[int, int]:
        """The arguments with which a child process opens this end."""
        return self.socket.fileno(), self._memory.fileno()

    def close(self) -> None:
        """Close this end."""
        self.socket.close()
        self._memory.close()
        self._mapped = np.empty(0, np.uint8)

    def send(self, message: Any) -> None:
        """Send a message. Raises RunError if it cannot be stored, and ConnectionError if the other end is closed."""
        self._end = 0
        text = json.dumps(self._encode(message)).encode()
        self.socket.sendall(_PLACE.pack(self._write(text), len(text)))

    def send_heartbeat(self) -> None:
        """Tell the other side that the answer is being worked on."""
        self.socket.sendall(_PLACE.pack(0, 0))

    def listen(self) -> bool:
        """Wait for the other side. Return True for a message, and False for a heartbeat.

        Raises:
            ConnectionError: the other end is closed.
            TimeoutError: the socket's timeout has passed.
        """
        received = self.socket.recv(_PLACE.size, socket.MSG_WAITALL)
        if len(received) < _PLACE.size:
            raise ConnectionResetError
        self._place = _PLACE.unpack(received)
        return self._place[1] > 0

    def receive(self, allocate: Allocator = allocate_plain) -> Any:
        """Return the message that :meth:`listen` has announced. Tensors arrive as plain ones, with their strides."""
        return self._decode(json.loads(self._view(*self._place).tobytes()), allocate)

    def _encode(self, value: Any) -> Any:  # noqa: PLR0911 - one for each type
        """Store the raw values of a tree, and return its structure. Each list in that begins with the node's type."""
        if isinstance(value, Tensor):
            return self._encode_tensor(value.detach())
        if isinstance(value, np.ndarray):
            if value.dtype.hasobject:
                return ["objects", self._encode(value.tolist())]
            return ["array", value.dtype.str, value.shape, self._write(value.tobytes())]
        if isinstance(value, bytes):
            return ["bytes", len(value), self._write(value)]
        if isinstance(value, Mapping):
            return ["dict", *([self._encode(key), self._encode(item)] for key, item in value.items())]
        if isinstance(value, tuple) and hasattr(value, "_fields"):
            return ["named", value._fields, *map(self._encode, value)]
        if isinstance(value, tuple | list):
            return ["tuple" if isinstance(value, tuple) else "list", *map(self._encode, value)]
        value = value.item() if isinstance(value, np.generic) else value
        if not isinstance(value, str | int | float | None):
            raise RunError(_cannot_send(f"a {type(value).__name__}"))
        return value

    def _encode_tensor(self, tensor: Tensor) -> list[Any]:
        if tensor.is_nested or tensor.is_quantized:
            raise RunError(_cannot_send("a nested or quantized tensor"))
        if tensor.layout == torch.sparse_coo:
            parts = [tensor._indices(), tensor._values()]  # noqa: SLF001 - the public ones need a coalesced tensor
            return ["coo", self._encode(parts), tensor.shape, tensor.is_coalesced()]
        if tensor.layout in _SPARSE_INDICES:
            parts = [getattr(tensor, name)() for name in (*_SPARSE_INDICES[tensor.layout], "values")]
            return ["compressed", self._encode(parts), tensor.shape, _torch_name(tensor.layout)]
        tensor, axes = tensor.as_subclass(Tensor), list(range(tensor.dim()))
        if not tensor.is_contiguous():  # the memory format may decide which kernel a model gets
            axes.sort(key=tensor.stride().__getitem__, reverse=True)
        stored = tensor.permute(axes).resolve_conj().resolve_neg().contiguous()
        return ["tensor", _torch_name(tensor.dtype), stored.shape, axes, self._write(_raw_bytes(stored))]

    def _decode(self, node: Any, allocate: Allocator) -> Any:  # noqa: PLR0911 - one for each type
        match node:
            case ["tensor", dtype, shape, axes, offset]:
                stored = allocate(shape, getattr(torch, dtype))
                _raw_bytes(stored)[:] = self._view(offset, stored.nbytes)
                return stored.permute([axes.index(axis) for axis in range(len(axes))])
            case ["coo", parts, shape, is_coalesced]:
                indices, values = self._decode(parts, allocate_plain)
                return torch.sparse_coo_tensor(
                    indices, values, shape, is_coalesced=is_coalesced, check_invariants=False
                )
            case ["compressed", parts, shape, layout]:
                starts, indices, values = self._decode(parts, allocate_plain)
                return torch.sparse_compressed_tensor(
                    starts, indices, values, shape, layout=getattr(torch, layout), check_invariants=False
                )
            case ["array", dtype, shape, offset]:
                array = np.empty(shape, dtype)
                array.reshape(-1).view(np.uint8)[:] = self._view(offset, array.nbytes)
                return array
            case ["objects", items]:
                return np.array(self._decode(items, allocate), object)
            case ["bytes", length, offset]:
                return self._view(offset, length).tobytes()
            case ["dict", *pairs]:
                return {self._decode(key, allocate): self._decode(item, allocate) for key, item in pairs}
            case ["named", names, *items]:
                return named_tuple(names, [self._decode(item, allocate) for item in items])
            case ["tuple" | "list" as kind, *items]:
                return (tuple if kind == "tuple" else list)(self._decode(item, allocate) for item in items)
        return node

    def _write(self, values: Bytes | bytes) -> int:
        """Append bytes to the message, and return their offset."""
        start, self._end = self._end, self._end + len(values)
        if self._end > len(self._mapped):
            self._reserve(self._end + max(_MIN_SPARE_BYTES, self._end // 8))
        self._view(start, len(values))[:] = np.frombuffer(values, np.uint8)
        return start

    def _reserve(self, size: int) -> None:
        """Let the file have so many bytes. Writing to a mapped page that the system cannot give would be a crash."""
        descriptor = self._memory.fileno()
        try:
            if hasattr(os, "posix_fallocate"):
                os.posix_fallocate(descriptor, 0, size)
            elif os.fstat(descriptor).st_size < size:
                os.ftruncate(descriptor, size)
        except OSError as error:
            raise _no_memory(size, error) from None

    def _view(self, offset: int, length: int) -> Bytes:
        """Return a part of the file. Copying from and to a mapping is four times as fast as `pread` and `pwrite`."""
        if offset + length > len(self._mapped):
            try:
                self._mapped = np.frombuffer(mmap.mmap(self._memory.fileno(), 0), np.uint8)
            except OSError as error:
                raise _no_memory(offset + length, error) from None
        return self._mapped[offset : offset + length]


def _no_memory(size: int, error: OSError) -> RunError:
    return RunError(
        f"data.workers: there are no {size:,} bytes of shared memory for a batch ({error.strerror}); give the job more "
        f"memory and no limit on the size of files (ulimit -f), or lower data.workers or data.batch_size"
    )


def _raw_bytes(tensor: Tensor) -> Bytes:
    """Return the memory of a contiguous tensor as an array of bytes."""
    return tensor.as_strided([tensor.numel()], [1]).view(torch.uint8).numpy()


def _torch_name(value: torch.dtype | torch.layout) -> str:
    return str(value).removeprefix("torch.")


def _cannot_send(what: str) -> str:
    return (
        f"data.workers: a batch holds {what}, but a worker sends only dense and sparse tensors, numbers and text, "
        f"in dicts, tuples and lists; convert it in the model, or set data.workers: 0"
    )
