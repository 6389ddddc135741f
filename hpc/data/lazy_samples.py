"""What all samples tell about themselves, and how a loader prefetches those that are read lazily.

For each batch, ``PrefetchingLoader`` calls, in this order:

1. ``LazySamples.start_batch``, several batches ahead, which submits tasks to the reader threads, or
   ``LazySamples.start_in_workers`` in its place;
2. ``PendingBatch.result`` once they have ended, and then copies that tree of tensors to the device;
3. ``LazySamples.finish_batch``, which does the remaining work there.

``dataset_builder.py`` says how to add a data source.
"""

import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, NamedTuple, Self

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.hpc.data.reading.lazy_rows import Rows
from structlearn.hpc.data.reading.prefetch import PendingBatch
from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.standardization import TargetScaler, loss_targets
from structlearn.hpc.data.workers.pool import WorkerPool
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch

InputConverter = Callable[[Tensor], Tensor]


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


class Samples(ABC):
    """The samples of a part of a dataset, in memory or not."""

    is_tree: ClassVar[bool] = False
    """Whether batches reach the task as they are collated. Otherwise they are inputs of one shape, and targets."""
    is_stream: ClassVar[bool] = False
    """Whether the samples come in one order, without indices."""
    is_large: bool = False
    """Whether they are of a corpus so large that a start must neither read nor list all its samples."""

    @abstractmethod
    def __len__(self) -> int:
        """Return the number of samples."""

    @abstractmethod
    def select(self, index: Tensor, /) -> Self:
        """Return the samples with these indices, int32 or int64 (n,)."""

    @abstractmethod
    def fingerprint(self) -> str:
        """Return a string that changes with the samples and their order."""

    def checksum_readings(self) -> Iterator[Mapping[str, str]]:
        """Yield checksums by name: once or, if the user's code makes the samples, for ever new readings of some."""
        yield {"fingerprint": self.fingerprint()}

    @abstractmethod
    def sample_keys(self) -> npt.NDArray[np.uint64]:
        """Return a key for each sample, (N,), by which another run recognizes it. It ignores the target."""

    def representatives(self) -> Self:
        """Return the samples that stand for all in statistics and checksums: all, or a few of a large corpus."""
        return self

    def update_checksum(self, digest: int) -> int:
        """Continue the CRC-32 of a dataset with this part."""
        return zlib.crc32(self.fingerprint().encode(), digest)

    @property
    def strata(self) -> npt.NDArray[np.int64] | None:
        """The class of each sample in a classification, (N,); None if they are unknown."""
        return None

    def known_targets(self) -> Tensor | None:
        """Return all targets, not standardized, if no sample must be read for them."""
        classes = self.strata
        return None if classes is None else torch.from_numpy(classes)

    def class_counts(self) -> npt.NDArray[np.int64] | None:
        """Return the number of targets of each class, if it is known."""
        targets = self.known_targets()
        if targets is None:
            return None
        classes = targets.numpy()
        return np.bincount(classes[classes >= 0])

    def target_count(self) -> int | None:
        """Return the number of values in all targets, the ignored ones included, if it is known."""
        targets = self.known_targets()
        return None if targets is None else targets.numel()

    def labelled_fraction(self) -> float:
        """Return the fraction of the targets that are not known to be ignored."""
        targets = self.known_targets()
        if targets is None or targets.is_floating_point() or not targets.numel():
            return 1.0
        return 1 - int((targets == IGNORE_INDEX).sum()) / targets.numel()

    @property
    def in_memory(self) -> bool:
        """Whether all samples can be compared without reading files or running the user's code."""
        return False

    @property
    def has_soft_labels(self) -> bool:
        """Whether the user's code gives the batches of training steps probabilities in place of classes."""
        return False

    def scored_as(self, part: Literal["valid", "test"]) -> Self:
        """Return the samples with the batches of an evaluated part, wherever they were held out from."""
        return self

    @property
    def user_dataset(self) -> Any:
        """The user's object from which the samples are read by index; None if there is none."""
        return None

    def draws_at_random(self) -> bool:
        """Return whether the user's code gives other values when it reads some of the samples again."""
        return False

    def uses_torch_generator(self) -> bool:
        """Return whether the user's code draws from torch's generator, or sets it, for a few samples."""
        return False

    def is_repeatable(self) -> bool:
        """Return whether a loader draws the same again, although the user's code has generators of its own."""
        return False

    def read_examples(self, count: int) -> tuple[Rows, Rows]:
        """Return the unscaled inputs and targets of `count` samples or more, if there are so many, for statistics."""
        raise NotImplementedError

    def with_converted_inputs(self, converter_for: Callable[[Tensor], InputConverter]) -> Self:
        """Return the samples for a trained model, given a function that finds the conversion of some inputs.

        Samples whose form follows from the configuration need none.
        """
        return self


class LazySamples(Samples):
    """Samples that threads read when a batch needs them."""

    mixes_with_predecessor: bool = False
    """Whether training mixes each sample with the one before it in its batch, and the first with the last."""

    @property
    def reader(self) -> ReaderThreads | None:
        """The threads in which all parts must be read, a batch in each; None: the loader starts its own."""
        return None

    @property
    def shards_by_batch(self) -> bool:
        """Whether ranks evaluate whole batches, so that padding and random masks do not depend on their number."""
        return self.is_tree

    @abstractmethod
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

    def batches_for_workers(self, workers: int, *, training: bool) -> int:
        """Return how many batches must be read ahead to keep some workers busy; 0 if threads read these batches."""
        return 0

    def start_in_workers(
        self, index: npt.NDArray[np.int64], epoch: int | None, workers: WorkerPool, to: BatchFormat
    ) -> PendingBatch:
        """Start the batch of :meth:`start_batch` in workers."""
        raise NotImplementedError

    def finish_batch(self, read: Batch, to: BatchFormat, *, training: bool) -> Batch:
        """Return what the task gets of a batch that has been read and moved to its device."""
        inputs, targets = read
        if inputs.dtype != torch.int64 and (to.normalizes or inputs.dtype != torch.float32):
            inputs = (inputs - to.mean).div_(to.std)
        return to.lay_out(inputs), loss_targets(targets, to.scaler)
