"""The loader for samples that are read lazily. Threads of the rank read them ahead of the step."""

import math
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing
from typing import Literal, cast

import numpy as np
import torch

from structlearn.hpc.data.dataset import DataSet, PartName
from structlearn.hpc.data.lazy_samples import BatchFormat, LazySamples
from structlearn.hpc.data.loading.batch_loader import Batch, BatchLoader
from structlearn.hpc.data.reading.prefetch import DeviceCopier, read_ahead
from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.stratified_sampling import Indices


class PrefetchingLoader(BatchLoader):
    """Load batches of samples that stay on disk or in the user's dataset.

    Args:
        dataset: the samples; all parts are read by threads.
        batch_size: samples per batch.
        device: the device of the batches.
        seed: the master seed.
        rank: this rank's index among the training ranks; None: it does not train and gets no samples.
        world_size: number of training ranks.
        channels_last: return images in torch's channels-last memory format.
        threads: number of reader threads, unless the samples have their own.
        deadline_s: how long those threads may take for a task.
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
        deadline_s: float = math.inf,
        ahead: int = 2,
    ) -> None:
        super().__init__(len(dataset.train), batch_size, seed=seed, rank=rank, world_size=world_size)
        self._parts = cast("dict[PartName, LazySamples]", dataset.parts())
        scaler = dataset.scaler and dataset.scaler.to(device)
        mean, std = dataset.mean, dataset.std
        normalizes = bool(mean.any() or (std != 1).any())
        self._format = BatchFormat(device, mean.to(device), std.to(device), normalizes, channels_last, scaler)
        self._copier = DeviceCopier(device)
        reader = self._parts["train"].reader
        if reader is None:
            self._threads = ReaderThreads(f"data: {dataset.name}", threads, deadline_s, runs_user_code=False)
            self._ahead = ahead
        else:
            self._threads = reader
            self._ahead = 0 if reader.exclusive else max(ahead, reader.count)

    def epoch_batches(self, epoch: int, start: int = 0) -> Iterator[Batch]:
        """Return the epoch's training batches from step ``start`` on."""
        return self._read_batches(self._parts["train"], self._sample_order(epoch, start), epoch)

    def evaluation_batches(
        self, part: Literal["valid", "test"], *, whole: bool = False, batch_size: int | None = None
    ) -> Iterator[Batch]:
        """Return this rank's shard of a part in order, or all of it."""
        samples, size = self._parts[part], batch_size or self._batch_size
        if samples.shards_by_batch:
            numbers = self._evaluation_shard(math.ceil(len(samples) / size), whole=whole)
            shard = range(numbers.start * size, min(numbers.stop * size, len(samples)))
        else:
            shard = self._evaluation_shard(len(samples), whole=whole)
        batches = (np.arange(start, min(start + size, shard.stop)) for start in shard[::size])
        return self._read_batches(samples, batches, None)

    def indexed_batches(self, batches: Sequence[Indices]) -> Iterator[Batch]:
        """Return unaugmented batches of the training samples with these indices."""
        return self._read_batches(self._parts["train"], batches, None)

    def _read_batches(self, samples: LazySamples, batches: Iterable[Indices], epoch: int | None) -> Iterator[Batch]:
        """Yield finished batches on the device, while threads read the next ones."""
        with closing(self._copier.to_device(self._read_ahead(samples, batches, epoch))) as on_device:
            for batch in on_device:
                yield samples.finish_batch(batch, self._format, training=epoch is not None)

    def _read_ahead(
        self, samples: LazySamples, batches: Iterable[Indices], epoch: int | None
    ) -> Generator[Batch, None, None]:
        started = (samples.start_batch(index, epoch, self._threads, self._format) for index in batches)
        return read_ahead(started, self._threads, self._ahead)
