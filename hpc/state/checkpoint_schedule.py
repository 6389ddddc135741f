"""Decide at which epoch ends a checkpoint is written."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.sections.checkpoint import Checkpoint
from structlearn.hpc.files.checkpoints.manager import CheckpointManager

MAX_COST_FRACTION: Final = 0.01
"""Fraction of the training time that timed checkpoints may cost. The rest of 3 % is left for the first and last one."""


class CheckpointSchedule:
    """The epoch-end checkpoints of one attempt of a run. The engine adds those at a stop, a rung and the end.

    If the configuration sets ``every_epochs`` or ``every_steps``, epochs are counted. Otherwise checkpoints are timed:
    one is due once ``max(min_interval_s, cost / MAX_COST_FRACTION)`` has passed since the previous one, and that one
    has been written. Its cost is the time for which it blocked training, plus the CPU time of the writer thread, which
    competes with training for the interpreter's lock. Waiting for the disk in the background costs nothing.

    The first epoch of an attempt always gets a checkpoint. It measures the cost, reveals a full disk early, and lets a
    run advance even if all its attempts are killed within the interval.

    Args:
        config: the section ``checkpoint``.
        clock: returns monotonic seconds.
    """

    def __init__(self, config: Checkpoint, clock: Callable[[], float] = time.monotonic) -> None:
        self._config, self._clock = config, clock
        self._saved_at: float | None = None
        self._blocked_s = 0.0

    def is_due(self, epoch: int, checkpoints: CheckpointManager, comm: Communicator) -> bool:
        """Return whether to write a checkpoint after ``epoch`` (from 1). Collective: all ranks get the same result."""
        if not self._config.is_timed:
            return epoch % (self._config.every_epochs or 1) == 0
        # Clocks and costs differ between ranks, so the slowest one decides.
        return all(comm.all_gather(self._is_due_here(checkpoints), "agree on whether a checkpoint is due"))

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Time the part of a checkpoint that blocks training, and start the next interval after it."""
        began = self._clock()
        yield
        self._saved_at = self._clock()
        self._blocked_s = self._saved_at - began

    def _is_due_here(self, checkpoints: CheckpointManager) -> bool:
        if self._saved_at is None:
            return True
        elapsed_s = self._clock() - self._saved_at
        if checkpoints.is_writing:  # the next one would block until it is on the disk, and report a write that hangs
            return elapsed_s >= checkpoints.deadline_s
        cost_s = self._blocked_s + checkpoints.writer_cpu_s
        return elapsed_s >= max(self._config.min_interval_s, cost_s / MAX_COST_FRACTION)
