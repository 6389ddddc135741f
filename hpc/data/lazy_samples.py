"""The interface between samples that are read lazily and the loader that prefetches them.

For each batch, ``PrefetchingLoader`` calls, in this order:

1. ``LazySamples.start_batch``, several batches ahead, which submits tasks to the reader threads;
2. ``PendingBatch.result`` once they have ended, and then copies that tree of tensors to the device;
3. ``LazySamples.finish_batch``, which does the remaining work there.

To stream another kind of record from disk, implement ``LazySamples``.
"""

from dataclasses import dataclass
from typing import NamedTuple, Protocol, Self

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.hpc.data.reading.prefetch import PendingBatch
from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.standardization import TargetScaler
from structlearn.tasks.batch_tree import Batch


class RawBatch(NamedTuple):
    """A batch that has been read but not finished, on the host or on the device."""

    inputs: Tensor
    targets: Tensor
    changes: Tensor | None = None
    """Parameters of the augmentation that runs on the device, one row per sample; None: there is none."""


@dataclass(frozen=True, eq=False)
class BatchFormat:
    """The device, normalization and memory format of batches.

    Attributes:
        device: the device.
        mean: subtracted from the inputs; on the device.
        std: divides the inputs afterwards; on the device.
        normalizes: whether `mean` and `std` change anything, known without asking the device.
        channels_last: whether images use torch's channels-last memory format.
        scaler: standardizes regression targets; on the device. None: they are not standardized.
    """

    device: torch.device
    mean: Tensor
    std: Tensor
    normalizes: bool
    channels_last: bool = False
    scaler: TargetScaler | None = None

    def lay_out(self, values: Tensor) -> Tensor:
        """Return a tensor with four axes in the memory format of images, and any other as it is."""
        if values.dim() != 4:
            return values
        return values.contiguous(memory_format=torch.channels_last if self.channels_last else torch.contiguous_format)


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
    """Samples that threads read when a batch needs them."""

    @property
    def reader(self) -> ReaderThreads | None:
        """The threads in which all parts must be read, a batch in each; None: the loader starts its own."""

    @property
    def shards_by_batch(self) -> bool:
        """Whether ranks evaluate whole batches, so that padding and random masks do not depend on their number."""

    def start_batch(
        self, index: npt.NDArray[np.int64], epoch: int | None, threads: ReaderThreads, to: BatchFormat
    ) -> PendingBatch:
        """Start reading the samples of a batch.

        Args:
            index: the samples' indices, in batch order.
            epoch: the training epoch, which determines the augmentation; None: no augmentation.
            threads: the threads that do the work. ``start_reading`` gives them a batch as one task.
            to: the format of the batch. For a CUDA device it is read into pinned memory.
        """
        ...

    def finish_batch(self, read: Batch, to: BatchFormat, *, training: bool) -> Batch:
        """Return what the task gets of a batch that has been read and moved to its device."""
        ...
