"""The loader for custom data whose batches are trees. Threads read and collate them ahead of the step."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Literal, TypeVar

import torch
from torch import Tensor

from structlearn.hpc.data.dataset import DataSet
from structlearn.hpc.data.loading.batch_loader import BatchLoader
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.batcher import sole_input
from structlearn.hpc.data.trees.stream import StreamSamples
from structlearn.hpc.data.trees.tree_samples import TreeSamples
from structlearn.tasks.batch_tree import Batch, map_tensors

T = TypeVar("T")


class TreeLoader(BatchLoader):
    """Load batches of ``TreeSamples``, in the order in which other samples are loaded.

    Args:
        dataset: the samples.
        batch_size: samples per batch.
        device: the device of the batches.
        seed: the master seed.
        rank: this rank's index among the training ranks; None: it does not train and gets no samples.
        world_size: number of training ranks.
        channels_last: return images in torch's channels-last memory format.
        ahead: number of batches that are prefetched beyond the current one; at least one for each thread.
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
        ahead: int = 2,
    ) -> None:
        super().__init__(len(dataset.train), batch_size, seed=seed, rank=rank, world_size=world_size)
        assert isinstance(dataset.train, TreeSamples | StreamSamples)
        self._dataset, self._device, self._channels_last = dataset, device, channels_last
        self._batcher, self._reader = dataset.train.batcher, dataset.train.batcher.reader
        self._ahead = 0 if self._reader.exclusive else max(ahead, self._reader.count)
        self._mean, self._std = dataset.mean.to(device), dataset.std.to(device)
        self._scaled = bool(dataset.mean.any() or (dataset.std != 1).any())

    def epoch_batches(self, epoch: int, start: int = 0) -> Iterator[Batch]:
        """Return the epoch's training batches from step ``start`` on."""
        return self._read_batches("train", self._sample_order(epoch, start), epoch)

    def evaluation_batches(
        self, part: Literal["valid", "test"], *, whole: bool = False, batch_size: int | None = None
    ) -> Iterator[Batch]:
        """Return this rank's shard of a part in order, or all of it.

        Shards consist of whole batches, so that padding and random masks do not depend on the number of ranks.
        """
        index = torch.arange(len(self._dataset.parts()[part]))
        batches = index.split(batch_size or self._batch_size) if len(index) else ()
        shard = self._evaluation_shard(len(batches), whole=whole)
        return self._read_batches(part, (batches[number].numpy() for number in shard), None)

    def indexed_batches(self, batches: Sequence[Indices]) -> Iterator[Batch]:
        """Return batches of the training samples with these indices, with the random numbers of an evaluation."""
        return self._read_batches("train", batches, None)

    def _read_batches(
        self, part: Literal["train", "valid", "test"], batches: Iterable[Indices], epoch: int | None
    ) -> Iterator[Batch]:
        samples = self._dataset.parts()[part]
        assert isinstance(samples, TreeSamples)
        return self._prefetch(partial(samples.read_batch, index, epoch) for index in batches)

    def _prefetch(self, tasks: Iterable[Callable[[], Batch]]) -> Iterator[Batch]:
        """Yield the batches that tasks make, on the device, while threads make the next ones."""
        waiting: deque[Callable[[], Batch]] = deque()
        futures: deque[Future[Batch]] = deque(maxlen=self._ahead + 1)
        try:
            for task in tasks:
                waiting.append(self._start(partial(self._pinned, task), futures))
                if len(waiting) > self._ahead:
                    yield self._to_device(waiting.popleft()())
            while waiting:
                yield self._to_device(waiting.popleft()())
        finally:
            for future in futures:
                future.cancel()

    def _start(self, task: Callable[[], T], futures: deque[Future[T]]) -> Callable[[], T]:
        """Start a task, add it to `futures`, and return the function that waits for its result."""
        if self._reader.exclusive:
            result = self._reader.call(task)
            return lambda: result
        futures.append(self._reader.submit(task))
        return partial(self._reader.result, futures[-1])

    def _pinned(self, task: Callable[[], Batch]) -> Batch:
        """Make a batch, for a CUDA device in pinned memory, so that the step need not wait for its copy."""
        batch = task()
        if self._device.type != "cuda":
            return batch
        with torch.cuda.device(self._device):  # a new thread starts on device 0: keep off a device of another rank
            return map_tensors(lambda each: each if each.is_sparse else each.pin_memory(), batch)

    def _to_device(self, batch: Batch) -> Batch:
        if self._device.type != "cpu":
            batch = map_tensors(lambda each: each.to(self._device, non_blocking=True), batch)
        if self._scaled:
            inputs = sole_input(batch)
            batch = map_tensors(lambda each: (each - self._mean).div_(self._std) if each is inputs else each, batch)
        return map_tensors(_to_channels_last, batch) if self._channels_last else batch


def _to_channels_last(values: Tensor) -> Tensor:
    is_image = values.dim() == 4 and values.is_floating_point()
    return values.contiguous(memory_format=torch.channels_last) if is_image else values
