"""Coalescing of tensors for an all-reduce: small tensors are packed together, large ones are sent in place."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

import torch

from structlearn.hpc.comm.flat_buffer import FlatBuffer, storage_address, transfer_dtype

MIN_DIRECT_BYTES_PER_RANK: Final = 2**19
"""Bytes per rank from which a tensor is sent in place. At this size, copying it in and out takes as long as the extra
messages to one more rank (0.1 ms; MPICH 5.0 on shared memory).
"""


class CoalescedTensors:
    """A few flat tensors that together hold a list of tensors, in memory that MPI can read.

    A large CPU tensor is sent from its own storage, in memory order, which is the same on all ranks. The rest share one
    :class:`FlatBuffer`: small tensors, tensors of another dtype, tensors that share storage (and might be averaged
    twice), and all CUDA tensors. The mean has the same bits either way.

    Making all weights views of one buffer would save the same copies, but every pruning step would have to rebuild it.

    Args:
        like: tensors with the shapes of those to be packed, all on one device.
        ranks: the number of ranks.
        direct: whether MPI reads the memory of their device.
        dtype: the dtype in which they are sent; None: see :func:`transfer_dtype`.
        stream_ordered: see :class:`FlatBuffer`.
    """

    def __init__(
        self,
        like: Sequence[torch.Tensor],
        ranks: int,
        *,
        direct: bool,
        dtype: torch.dtype | None = None,
        stream_ordered: bool = False,
    ) -> None:
        dtype = dtype or transfer_dtype(like)
        self.numel = sum(tensor.numel() for tensor in like)
        self.nbytes = self.numel * dtype.itemsize
        """Bytes of all values, as they are sent."""
        users = Counter(storage_address(tensor) for tensor in like)
        self._sent_in_place = [
            tensor.is_cpu
            and tensor.dtype == dtype
            and tensor.nbytes >= MIN_DIRECT_BYTES_PER_RANK * ranks
            and users[storage_address(tensor)] == 1
            for tensor in like
        ]
        self._buffer = FlatBuffer(
            self._select(like, in_place=False), direct=direct, dtype=dtype, stream_ordered=stream_ordered
        )
        self._sent: list[torch.Tensor] = []

    def pack(self, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return the flat tensors, ready to be sent. Some of them may alias ``tensors``."""
        self._sent = [_in_memory_order(tensor).contiguous() for tensor in self._select(tensors, in_place=True)]
        return [*(sent.view(-1) for sent in self._sent), self._buffer.pack(self._select(tensors, in_place=False))]

    def unpack(self, tensors: Sequence[torch.Tensor]) -> None:
        """Copy the current values of the flat tensors back into ``tensors``."""
        self._buffer.unpack(self._select(tensors, in_place=False))
        for tensor, sent in zip(self._select(tensors, in_place=True), self._sent, strict=True):
            if sent.data_ptr() != tensor.data_ptr():  # it is not dense, so a copy was sent
                _in_memory_order(tensor).copy_(sent)
        self._sent = []

    def _select(self, tensors: Sequence[torch.Tensor], *, in_place: bool) -> list[torch.Tensor]:
        return [tensor for tensor, flag in zip(tensors, self._sent_in_place, strict=True) if flag == in_place]


def _in_memory_order(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view with the axes sorted by decreasing stride."""
    return tensor.detach().permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
