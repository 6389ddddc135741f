"""Samples that are read when a batch needs them: the interface between them and the feed that reads them ahead."""

from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future, wait
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, Self

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.hpc.data.scaling import Scaler


class Read(NamedTuple):
    """Samples that have been read for a batch, on the host or on the device."""

    inputs: Tensor
    targets: Tensor
    changes: Tensor | None = None
    """Numbers for random changes that are made on the device, a row for each sample; None: there are none."""


class Reading:
    """A batch that threads are reading.

    Args:
        tasks: what the threads do.
        result: returns the batch, once all of them are done.
    """

    def __init__(self, tasks: Sequence[Future[Any]], result: Callable[[], Read]) -> None:
        self._tasks, self._result = tasks, result

    def wait(self) -> Read:
        """Wait for the batch. An error in a thread is raised here."""
        wait(self._tasks)  # wakes once, not for each task: every waking takes a core and the lock from the threads
        for task in self._tasks:
            task.result()
        return self._result()

    def cancel(self) -> None:
        """Leave out what no thread has begun yet."""
        for task in self._tasks:
            task.cancel()


@dataclass(frozen=True, eq=False)
class Destination:
    """Where batches go, and in what form.

    Attributes:
        device: the device.
        mean: subtracted from inputs; on the device.
        std: by which inputs are then divided; on the device.
        channels_last: images are wanted in torch's channels-last memory format.
        scaler: standardises the targets of a regression; on the device. None: they stay as they are.
    """

    device: torch.device
    mean: Tensor
    std: Tensor
    channels_last: bool = False
    scaler: Scaler | None = None


class Items(Protocol):
    """Samples that are read when a batch needs them, by several threads."""

    @property
    def strata(self) -> npt.NDArray[np.int64] | None:
        """The class of each sample, (N,), by which splits are stratified; None: there are none, or not known."""

    def __len__(self) -> int:
        """Return the number of samples."""
        ...

    def at(self, index: Tensor, /) -> Self:
        """Return the samples with these indices, int64 (n,)."""
        ...

    def fingerprint(self) -> str:
        """Return a text that changes with the samples and their order."""
        ...

    def begin(self, index: npt.NDArray[np.int64], epoch: int | None, threads: Executor, to: Destination) -> Reading:
        """Begin to read the samples of a batch.

        Args:
            index: which samples, in this order.
            epoch: epoch of the training, for random changes; None: as they are in evaluation.
            threads: does the work.
            to: where the batch goes. For a CUDA device it is put into pinned memory.
        """
        ...

    def finish(self, read: Read, to: Destination, *, training: bool) -> tuple[Tensor, Tensor]:
        """Return the network's inputs and targets of a batch that was read, and is on its device by now."""
        ...
