"""Prefetching: threads read batches ahead of the step, and a CUDA stream copies them to the device."""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Sequence
from concurrent.futures import Future
from contextlib import closing
from typing import Any, NamedTuple

import torch
from torch import Tensor

from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.tasks.batch_tree import Batch, map_tensors


class PendingBatch(NamedTuple):
    """A batch that threads are still reading."""

    tasks: Sequence[Future[Any]]
    result: Callable[[], Batch]
    """Returns the batch once all tasks are done."""


def start_reading(read: Callable[[], Batch], threads: ReaderThreads, device: torch.device) -> PendingBatch:
    """Start a batch that a single task reads and pins."""
    future = threads.submit(lambda: pin_batch(read(), device))
    return PendingBatch([future], future.result)


def pin_batch(batch: Batch, device: torch.device) -> Batch:
    """Put a batch for a CUDA device into pinned memory, so that the step need not wait for its copy."""
    if device.type != "cuda":
        return batch
    with torch.cuda.device(device):  # a new thread starts on device 0: keep off a device of another rank
        return map_tensors(lambda tensor: tensor if tensor.is_sparse else tensor.pin_memory(), batch)


def read_ahead(batches: Iterable[PendingBatch], threads: ReaderThreads, ahead: int) -> Generator[Batch]:
    """Yield batches on the host, while threads read the next ones.

    An error in a thread is raised when its batch is due. Closing the generator cancels the tasks that have not begun.

    Args:
        batches: starts a batch each time that it is advanced.
        threads: the threads that read them.
        ahead: number of batches that are started beyond the current one.
    """
    waiting: deque[PendingBatch] = deque()

    def take_oldest() -> Batch:
        threads.wait(waiting[0].tasks)
        for task in waiting[0].tasks:
            task.result()  # raises its error
        return waiting.popleft().result()

    try:
        for pending in batches:
            waiting.append(pending)
            if len(waiting) > ahead:
                yield take_oldest()
        while waiting:
            yield take_oldest()
    finally:
        for pending in waiting:
            for task in pending.tasks:
                task.cancel()


class DeviceCopier:
    """Copies batches to a device. A CUDA device copies each one while it computes on the previous one."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = torch.cuda.Stream(device) if device.type == "cuda" else None

    def to_device(self, batches: Generator[Batch]) -> Generator[Batch]:
        """Yield the batches on the device. Closing this generator closes `batches`."""
        if self._stream is None:
            yield from batches
            return
        previous: tuple[Batch, torch.cuda.Event] | None = None
        with closing(batches):
            try:
                for batch in batches:
                    with torch.cuda.stream(self._stream):
                        current = map_tensors(self._start_copy, batch), self._stream.record_event()
                    if previous is not None:
                        yield self._hand_over(*previous)
                    previous = current
            except Exception:
                if previous is not None:  # the error belongs to the batch after it
                    yield self._hand_over(*previous)
                raise
        if previous is not None:
            yield self._hand_over(*previous)

    def _start_copy(self, tensor: Tensor) -> Tensor:
        if tensor.layout != torch.strided or tensor.is_nested or tensor.is_quantized:
            return tensor  # it has no `record_stream`, so the compute stream copies it
        return tensor.to(self._device, non_blocking=True)

    def _hand_over(self, batch: Batch, copied: torch.cuda.Event) -> Batch:
        """Hand a batch over to the compute stream, which waits for the copy without blocking the host."""
        compute_stream = torch.cuda.current_stream(self._device)
        compute_stream.wait_event(copied)

        def adopt(tensor: Tensor) -> Tensor:
            if tensor.is_cpu:
                return tensor.to(self._device, non_blocking=True)
            tensor.record_stream(compute_stream)  # its memory is not used again before the step has ended
            return tensor

        return map_tensors(adopt, batch)
