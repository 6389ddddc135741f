"""The loader for samples that are read lazily. Threads of the rank read them ahead of the step.

Unlike torch's DataLoader it starts no worker processes: forking after MPI has started is unsafe, and a process that
imports MPI by accident ends the run. Reading and decoding images releases the GIL, so threads use all cores.
"""

from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Literal, cast

import numpy as np
import numpy.typing as npt
import torch

from structlearn.hpc.data.custom.current_gpu import gpu_initializer
from structlearn.hpc.data.dataset import DataSet, PartName
from structlearn.hpc.data.lazy_samples import BatchFormat, LazySamples, PendingBatch, RawBatch
from structlearn.hpc.data.loading.batch_loader import Batch, BatchLoader


class StreamingLoader(BatchLoader):
    """Load batches of samples that stay on disk or in the user's dataset.

    Args:
        dataset: the samples; all parts are read by threads.
        batch_size: samples per batch.
        device: the device of the batches.
        seed: the master seed.
        rank: this rank's index among the training ranks; None: it does not train and gets no samples.
        world_size: number of training ranks.
        channels_last: return images in torch's channels-last memory format.
        threads: number of reader threads.
        ahead: number of batches that are prefetched beyond the current one.
    """

    def __init__(
        self,
        dataset: DataSet,
        batch_size: int,
        device: torch.device,
        *,
        seed: int,
        rank: int | None,
        world_size: int,
        channels_last: bool = False,
        threads: int = 1,
        ahead: int = 2,
    ) -> None:
        super().__init__(len(dataset.train), batch_size, seed=seed, rank=rank, world_size=world_size)
        self._parts = cast("dict[PartName, LazySamples]", dataset.parts())
        scaler = dataset.scaler and dataset.scaler.to(device)
        self._format = BatchFormat(device, dataset.mean.to(device), dataset.std.to(device), channels_last, scaler)
        self._ahead = ahead
        self._threads = ThreadPoolExecutor(
            threads, thread_name_prefix="structlearn-read", initializer=gpu_initializer()
        )
        self._copy_stream = torch.cuda.Stream(device) if device.type == "cuda" else None

    def epoch_batches(self, epoch: int, start: int = 0) -> Iterator[Batch]:
        """Return the epoch's training batches from step ``start`` on."""
        return self._read_batches("train", self._sample_order(epoch, start), epoch)

    def evaluation_batches(
        self, part: Literal["valid", "test"], *, whole: bool = False, batch_size: int | None = None
    ) -> Iterator[Batch]:
        """Return this rank's shard of a part in order, or all of it."""
        shard = self._evaluation_shard(len(self._parts[part]), whole=whole)
        size = batch_size or self._batch_size
        starts = range(shard.start, shard.stop, size)
        return self._read_batches(part, (np.arange(start, min(start + size, shard.stop)) for start in starts), None)

    def indexed_batches(self, batches: Sequence[npt.NDArray[np.int64]]) -> Iterator[Batch]:
        """Return unaugmented batches of the training samples with these indices."""
        return self._read_batches("train", batches, None)

    def _read_batches(
        self, part: PartName, batches: Iterable[npt.NDArray[np.int64]], epoch: int | None
    ) -> Iterator[Batch]:
        """Yield batches, while threads read the next ones."""
        items = self._parts[part]
        with closing(self._read_ahead(items, batches, epoch)) as reads, closing(self._move_to_device(reads)) as moved:
            for read in moved:
                inputs, targets = items.finish_batch(read, self._format, training=epoch is not None)
                if inputs.dim() == 4:
                    order = torch.channels_last if self._format.channels_last else torch.contiguous_format
                    inputs = inputs.contiguous(memory_format=order)
                yield inputs, targets

    def _read_ahead(
        self, items: LazySamples, batches: Iterable[npt.NDArray[np.int64]], epoch: int | None
    ) -> Generator[RawBatch, None, None]:
        waiting: deque[PendingBatch] = deque()
        try:
            for index in batches:
                waiting.append(items.start_batch(index, epoch, self._threads, self._format))
                if len(waiting) > self._ahead:
                    yield waiting.popleft().wait()
            while waiting:
                yield waiting.popleft().wait()
        finally:
            for reading in waiting:
                reading.cancel()

    def _move_to_device(self, reads: Iterator[RawBatch]) -> Generator[RawBatch, None, None]:
        """Yield batches on the device. A CUDA device copies each batch while it computes on the previous one."""
        if self._copy_stream is None:
            yield from reads
            return
        before: tuple[RawBatch, torch.cuda.Event] | None = None
        try:
            for read in reads:
                with torch.cuda.stream(self._copy_stream):
                    on_device = [
                        None if each is None else each.to(self._format.device, non_blocking=True) for each in read
                    ]
                    copied = RawBatch(*on_device), self._copy_stream.record_event()  # type: ignore[arg-type]
                if before is not None:
                    yield _wait_for_copy(*before)
                before = copied
        except Exception:
            if before is not None:  # the error belongs to the batch after it
                yield _wait_for_copy(*before)
            raise
        if before is not None:
            yield _wait_for_copy(*before)


def _wait_for_copy(read: RawBatch, event: torch.cuda.Event) -> RawBatch:
    """Hand a batch over to the compute stream, which waits for the copy without blocking the host."""
    steps = torch.cuda.current_stream()
    steps.wait_event(event)
    for each in read:
        if each is not None:
            each.record_stream(steps)  # its memory is not used again before the step has ended
    return read
