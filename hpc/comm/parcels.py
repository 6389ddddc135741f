"""Many tensors as a few flat ones, for means over ranks: small tensors are packed, large ones stay where they are."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

import torch

from structlearn.hpc.comm.flat import FlatBuffer, precision

LARGE: Final = 2**19
"""Bytes for each rank from which a tensor is not packed. To copy them in and out takes as long as the messages of one
more mean to one more rank (0.1 ms; MPICH 5.0 on shared memory)."""


class Parcels:
    """Flat tensors that together hold the values of a list of tensors, in memory that MPI can read.

    A large tensor on the CPU is sent from its own memory, in the order of that memory; all ranks lay theirs out alike.
    All others share one :class:`FlatBuffer`: small ones, those of another type than is sent, those that share memory
    and might be averaged twice, and all on a CUDA device. A mean has the same bits either way.

    Rejected: all weights as views of one buffer. That saves the same copies, but every cut has to build it again.

    Args:
        like: tensors like those to be packed, all on one device.
        ranks: the number of ranks.
        direct: whether MPI reads the memory of their device.
        dtype: the type in which they are sent; None: what :func:`precision` gives.
    """

    def __init__(
        self, like: Sequence[torch.Tensor], ranks: int, *, direct: bool, dtype: torch.dtype | None = None
    ) -> None:
        dtype = dtype or precision(like)
        self.numbers = sum(tensor.numel() for tensor in like)
        self.nbytes = self.numbers * dtype.itemsize
        """Bytes of all values, as they are sent."""
        users = Counter(_memory(tensor) for tensor in like)
        self._alone = [
            tensor.is_cpu and tensor.dtype == dtype and tensor.nbytes >= LARGE * ranks and users[_memory(tensor)] == 1
            for tensor in like
        ]
        self._buffer = FlatBuffer(self._chosen(like, alone=False), direct=direct, dtype=dtype)
        self._sent: list[torch.Tensor] = []

    def pack(self, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return the flat tensors, ready to be sent. Writing into them may change ``tensors`` at once."""
        self._sent = [_as_in_memory(tensor).contiguous() for tensor in self._chosen(tensors, alone=True)]
        return [*(sent.view(-1) for sent in self._sent), self._buffer.pack(self._chosen(tensors, alone=False))]

    def unpack(self, tensors: Sequence[torch.Tensor]) -> None:
        """Give the tensors the values that the flat ones hold now."""
        self._buffer.unpack(self._chosen(tensors, alone=False))
        for tensor, sent in zip(self._chosen(tensors, alone=True), self._sent, strict=True):
            if sent.data_ptr() != tensor.data_ptr():  # there are gaps between its numbers
                _as_in_memory(tensor).copy_(sent)
        self._sent = []

    def _chosen(self, tensors: Sequence[torch.Tensor], *, alone: bool) -> list[torch.Tensor]:
        return [tensor for tensor, own in zip(tensors, self._alone, strict=True) if own == alone]


def _memory(tensor: torch.Tensor) -> int:
    return tensor.untyped_storage().data_ptr()


def _as_in_memory(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view with the axes in the order of their strides, the longest first."""
    return tensor.detach().permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
