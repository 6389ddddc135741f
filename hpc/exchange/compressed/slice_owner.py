"""The arithmetic of one slice of ``async_mean``, which its owner's progress thread does beside the training."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import torch
from torch import Tensor

from structlearn.hpc.exchange.compressed.codecs import Codec
from structlearn.hpc.exchange.compressed.rounds import Rounds
from structlearn.hpc.exchange.messages.flat_weights import FlatWeights

HEADER_BYTES: Final = 4
"""The room before each change, for the header of its message."""
_HIGH_PRIORITY: Final = -1


class HostCopy:
    """A tensor on its way to host memory, behind the kernels of the current stream.

    From a GPU it goes ``into`` the given pinned memory, or else into a new piece.
    """

    def __init__(self, tensor: Tensor, into: Tensor | None = None) -> None:
        if into is None:
            self.tensor = tensor.to("cpu", non_blocking=tensor.is_cuda)
        else:
            self.tensor = into.copy_(tensor, non_blocking=tensor.is_cuda)
        self._event = torch.cuda.current_stream(tensor.device).record_event() if tensor.is_cuda else None

    def is_ready(self) -> bool:
        """Return whether :attr:`tensor` can be read. This does not wait for the device."""
        return self._event is None or bool(self._event.query())

    def wait(self) -> None:
        """Wait until :attr:`tensor` can be read. Kernels that were queued after the copy are not waited for."""
        if not self.is_ready():
            assert self._event is not None
            self._event.synchronize()


class SliceOwner:
    """Averages the ranks' encoded changes of one slice of the blocks, and encodes the mean with error feedback.

    On a GPU it has a stream of its own, so that a mean is not queued behind the kernels of a whole step. The stream
    has a high priority, because all ranks wait for its many small kernels.

    Args:
        weights: the layout and the device of the blocks.
        codec: the compression.
        rank: this rank.
        size: the number of ranks.

    Attributes:
        rounds: the arithmetic.
        slices: the blocks of each rank. With more ranks than blocks, some have none.
        changes: host memory for each rank's message with its change of this rank's slice, (ranks, bytes).
    """

    def __init__(self, weights: FlatWeights, codec: Codec, rank: int, size: int) -> None:
        self.codec, self._device = codec, weights.device
        self.rounds = Rounds(codec, weights.blocks)
        self.slices = [
            slice(weights.blocks * each // size, weights.blocks * (each + 1) // size) for each in range(size)
        ]
        length = self.slices[rank].stop - self.slices[rank].start
        self._stream = torch.cuda.Stream(self._device, priority=_HIGH_PRIORITY) if self._device.type == "cuda" else None
        self.changes = self.host_bytes(size, HEADER_BYTES + length * codec.block_bytes)
        with self._on_stream():
            self._residual = weights.zeros(blocks=length)

    def host_bytes(self, *shape: int) -> Tensor:
        """Return host memory from which the device copies without blocking."""
        is_pinned = self._stream is not None
        return torch.empty(shape, dtype=torch.uint8, device="cpu", pin_memory=is_pinned)

    def start_mean(self, into: Tensor) -> HostCopy:
        """Encode the mean of :attr:`changes` into host memory. Neither may be written until it is ready."""
        size = len(self.changes)
        with self._on_stream():
            messages = self.changes.to(self._device, non_blocking=True)
            changes = messages[:, HEADER_BYTES:].view(size, *into.shape)
            self.rounds.add_sum_(self._residual, changes, divisor=size)
            if self._residual.is_cpu:
                return HostCopy(self.rounds.encode_with_feedback_(self._residual, into))
            return HostCopy(self.rounds.encode_with_feedback_(self._residual, torch.empty_like(changes[0])), into)

    def take_residual(self) -> Tensor:
        """Return what compression has left out of the means so far, on the host, and reset it. This waits."""
        with self._on_stream():
            residual = self._residual.to("cpu", copy=True)
            self._residual.zero_()
        return residual

    @contextmanager
    def _on_stream(self) -> Iterator[None]:
        if self._stream is None:
            yield
        else:
            with torch.cuda.stream(self._stream):
                yield
