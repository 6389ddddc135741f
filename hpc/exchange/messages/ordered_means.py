"""Means of small device tensors that start in a fixed order, as soon as the device has computed them."""

from collections import deque
from collections.abc import Sequence
from typing import Any

import torch

from structlearn.hpc.comm.communicator import Communicator, PendingMean
from structlearn.hpc.comm.flat_buffer import copy_all


class MeanBuffer:
    """Tensors of fixed shapes that are averaged together.

    Args:
        comm: the communicator of all ranks.
        shapes: their shapes.
        like: a tensor with the dtype in which they are sent, on their device.
        label: names the mean in timeout errors.
    """

    def __init__(self, comm: Communicator, shapes: Sequence[torch.Size], like: torch.Tensor, label: str) -> None:
        sizes = [shape.numel() for shape in shapes]
        self.work = self.sent = like.new_zeros(sum(sizes))
        if not comm.supports_device(like.device):
            self.sent = torch.zeros(sum(sizes), dtype=like.dtype, device="cpu", pin_memory=like.is_cuda)
        self.views = [part.view(shape) for part, shape in zip(self.work.split(sizes), shapes, strict=True)]
        self.label = label
        self.ready: Any = None
        """CUDA event after which the communicator can read ``sent``."""
        self.in_flight: list[PendingMean] = []


class OrderedMeans:
    """Starts the means of buffers in the order of :meth:`send`, by which the ranks match them.

    Args:
        comm: the communicator of all ranks.
        limit: maximum bytes of a message.
    """

    def __init__(self, comm: Communicator, limit: int) -> None:
        self._comm, self._limit = comm, limit
        self._queued: deque[MeanBuffer] = deque()
        self._started: list[MeanBuffer] = []

    def send(self, buffer: MeanBuffer, values: Sequence[torch.Tensor]) -> None:
        """Copy values into a buffer, and queue its mean. It does not wait for the device."""
        copy_all(buffer.views, values)
        if buffer.sent is not buffer.work:
            buffer.sent.copy_(buffer.work, non_blocking=True)
        if buffer.work.is_cuda and not self._comm.is_stream_ordered(buffer.work.device):
            buffer.ready = torch.cuda.current_stream(buffer.work.device).record_event()
        self._queued.append(buffer)
        self.progress()

    def progress(self) -> None:
        """Start the means whose values are ready, and drive those in flight (nothing else does)."""
        while self._queued and (self._queued[0].ready is None or self._queued[0].ready.query()):
            buffer = self._queued.popleft()
            pieces = buffer.sent.split(max(1, self._limit // buffer.sent.element_size()))
            buffer.in_flight = [self._comm.start_mean(piece, buffer.label) for piece in pieces]
            self._started.append(buffer)
        for buffer in self._started:
            buffer.in_flight = [mean for mean in buffer.in_flight if not mean.done()]

    def receive(self, buffer: MeanBuffer) -> list[torch.Tensor]:
        """Wait for the mean of a buffer. Return its views, which are valid until it is sent again."""
        while buffer in self._queued:
            self._queued[0].ready.synchronize()
            self.progress()
        for mean in buffer.in_flight:
            mean.wait()
        self._started.remove(buffer)
        if buffer.sent is not buffer.work:
            buffer.work.copy_(buffer.sent, non_blocking=True)
        return buffer.views
