"""Coalescing of tensors for an all-reduce: small tensors are packed together, large ones are sent in place."""

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

import torch

from structlearn.hpc.comm.flat_buffer import FlatBuffer, storage_address, transfer_dtype

MIN_DIRECT_BYTES_PER_RANK: Final = 2**19
"""Bytes per rank from which a tensor is sent in place. At this size, copying it in and out takes as long as the extra
messages to one more rank (0.1 ms; MPICH 5.0 on shared memory).
"""

MAX_PACKED_NUMEL: Final = 2**26
"""Elements that are packed at a time: 256 MiB of float32, on the device and in pinned memory."""


class CoalescedTensors:
    """A few flat tensors that together hold a list of tensors, in memory that MPI can read.

    A large CPU tensor is sent from its own storage, in memory order, which is the same on all ranks. The rest share one
    :class:`FlatBuffer`: small tensors, tensors of another dtype, tensors that share storage (and might be averaged
    twice), and all CUDA tensors. The mean has the same bits either way. If they exceed
    :data:`MAX_PACKED_NUMEL`, no buffer is kept, and :meth:`flats` packs one part after the other.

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
        self._new_buffer = partial(FlatBuffer, direct=direct, dtype=dtype, stream_ordered=stream_ordered)
        packed = self._select(like, in_place=False)
        fits = sum(tensor.numel() for tensor in packed) <= MAX_PACKED_NUMEL
        self._buffer = self._new_buffer(packed) if fits else None
        self._sent: list[torch.Tensor] = []

    def flats(self, tensors: Sequence[torch.Tensor]) -> Iterator[torch.Tensor]:
        """Yield flat tensors that hold all values. What the caller leaves in each is copied back into ``tensors``."""
        yield from self.pack(tensors)
        self.unpack(tensors)
        for part in split_for_packing(self._select(tensors, in_place=False)) if self._buffer is None else ():
            buffer = self._new_buffer(part)
            yield buffer.pack(part)
            buffer.unpack(part)

    def pack(self, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return the flat tensors, except those packed in parts. Some of them may alias ``tensors``."""
        self._sent = [_in_memory_order(tensor).contiguous() for tensor in self._select(tensors, in_place=True)]
        packed = [] if self._buffer is None else [self._buffer.pack(self._select(tensors, in_place=False))]
        return [*(sent.view(-1) for sent in self._sent), *packed]

    def unpack(self, tensors: Sequence[torch.Tensor]) -> None:
        """Copy the current values of the flat tensors back into ``tensors``."""
        if self._buffer is not None:
            self._buffer.unpack(self._select(tensors, in_place=False))
        for tensor, sent in zip(self._select(tensors, in_place=True), self._sent, strict=True):
            if sent.data_ptr() != tensor.data_ptr():  # it is not dense, so a copy was sent
                _in_memory_order(tensor).copy_(sent)
        self._sent = []

    def _select(self, tensors: Sequence[torch.Tensor], *, in_place: bool) -> list[torch.Tensor]:
        return [tensor for tensor, flag in zip(tensors, self._sent_in_place, strict=True) if flag == in_place]


def split_for_packing(tensors: Sequence[torch.Tensor]) -> list[list[torch.Tensor]]:
    """Split tensors, in order, into lists of views with at most :data:`MAX_PACKED_NUMEL` elements each."""
    parts: list[list[torch.Tensor]] = [[]]
    filled = 0
    for view in (view for tensor in tensors for view in _split_rows(tensor)):
        if filled + view.numel() > MAX_PACKED_NUMEL:
            parts.append([])
            filled = 0
        parts[-1].append(view)
        filled += view.numel()
    return parts


def _split_rows(tensor: torch.Tensor) -> Sequence[torch.Tensor]:
    if tensor.numel() <= MAX_PACKED_NUMEL:
        return [tensor]
    if rows := MAX_PACKED_NUMEL // tensor[0].numel():
        return list(tensor.split(rows))
    return [view for row in tensor for view in _split_rows(row)]


def _in_memory_order(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view with the axes sorted by decreasing stride."""
    return tensor.detach().permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
