"""The places at which the training loop can be timed. ``hpc/rehearsal.py`` does that."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

from structlearn.hpc.balance.step_shares import StepShares
from structlearn.hpc.reporting.phase_timer import PhaseTimer
from structlearn.hpc.reporting.reporter import Reporter


class LoopObserver:
    """The engine enters one of these contexts for each part of its loop, on all ranks. By default they do nothing."""

    def __init__(self, reporter: Reporter, shares: StepShares, timer: PhaseTimer) -> None:
        self.reporter, self.shares, self.timer = reporter, shares, timer

    def running(self) -> AbstractContextManager[None]:
        """Surround the whole loop."""
        return nullcontext()

    def training(self) -> AbstractContextManager[None]:
        """Surround a worker's steps between two pauses."""
        return nullcontext()

    def before_step(self) -> None:
        """Note that one of these steps begins."""

    def cutting(self) -> AbstractContextManager[None]:
        """Surround the part of a pause that prunes, if that is due."""
        return nullcontext()

    def ending_epoch(self) -> AbstractContextManager[None]:
        """Surround all that follows an epoch's last step, including its evaluations and its checkpoint."""
        return nullcontext()

    def evaluating(self, part: str, repeat: Callable[[], object], *, alone: bool) -> AbstractContextManager[None]:
        """Surround the evaluation of a split, which ``repeat`` makes again. ``alone``: of this rank's own model."""
        return nullcontext()

    def saving(self) -> AbstractContextManager[None]:
        """Surround the part of writing a checkpoint for which training waits."""
        return nullcontext()
