"""The interface between samples that are read lazily and the loader that prefetches them.

For each batch, ``StreamingLoader`` calls, in this order:

1. ``LazySamples.start_batch``, several batches ahead, which submits tasks to the loader's threads;
2. ``PendingBatch.wait``, and then copies the ``RawBatch`` to the device;
3. ``LazySamples.finish_batch``, which does the remaining work there.

To stream another kind of record from disk, implement ``LazySamples``.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future, wait
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, Self

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.hpc.data.standardization import TargetScaler


class RawBatch(NamedTuple):
    """A batch that has been read but not finished, on the host or on the device."""

    inputs: Tensor
    targets: Tensor
    changes: Tensor | None = None
    """Parameters of the augmentation that runs on the device, one row per sample; None: there is none."""


class PendingBatch:
    """A batch that threads are still reading.

    Args:
        tasks: the threads' tasks.
        result: returns the batch once all tasks are done.
    """

    def __init__(self, tasks: Sequence[Future[Any]], result: Callable[[], RawBatch]) -> None:
        self._tasks, self._result = tasks, result

    def wait(self) -> RawBatch:
        """Wait for the batch. An error in a thread is raised here."""
        wait(self._tasks)  # wake up once, not per task: each wake-up takes a core and the GIL from the threads
        for task in self._tasks:
            task.result()
        return self._result()

    def cancel(self) -> None:
        """Cancel the tasks that have not started yet."""
        for task in self._tasks:
            task.cancel()


@dataclass(frozen=True, eq=False)
class BatchFormat:
    """The device, normalization and memory format of batches.

    Attributes:
        device: the device.
        mean: subtracted from the inputs; on the device.
        std: divides the inputs afterwards; on the device.
        channels_last: whether images use torch's channels-last memory format.
        scaler: standardizes regression targets; on the device. None: they are not standardized.
    """

    device: torch.device
    mean: Tensor
    std: Tensor
    channels_last: bool = False
    scaler: TargetScaler | None = None


class SampleSet(Protocol):
    """Samples that are not two tensors in memory, as far as splits and checksums need to know them."""

    @property
    def strata(self) -> npt.NDArray[np.int64] | None:
        """The class of each sample, (N,), for stratified splits; None if there are no classes or they are unknown."""

    def __len__(self) -> int:
        """Return the number of samples."""
        ...

    def select(self, index: Tensor, /) -> Self:
        """Return the samples with these indices, int64 (n,)."""
        ...

    def fingerprint(self) -> str:
        """Return a string that changes with the samples and their order."""
        ...

    def sample_keys(self) -> npt.NDArray[np.uint64]:
        """Return a key for each sample, (N,), by which another run recognizes it. It ignores the target."""
        ...


class LazySamples(SampleSet, Protocol):
    """Pairs of inputs and targets that are read when a batch needs them, by several threads."""

    def start_batch(
        self, index: npt.NDArray[np.int64], epoch: int | None, threads: Executor, to: BatchFormat
    ) -> PendingBatch:
        """Start reading the samples of a batch.

        Args:
            index: the samples' indices, in batch order.
            epoch: the training epoch, which determines the augmentation; None: no augmentation.
            threads: the executor that does the work.
            to: the format of the batch. For a CUDA device it is read into pinned memory.
        """
        ...

    def finish_batch(self, read: RawBatch, to: BatchFormat, *, training: bool) -> tuple[Tensor, Tensor]:
        """Return the model inputs and targets of a batch that has been read and moved to its device."""
        ...
