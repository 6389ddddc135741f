"""Base class of the synchronous strategies in which each rank has its own weights: local SGD, EASGD, no exchange."""

from abc import abstractmethod
from typing import Final

import torch
from torch import nn

from structlearn.hpc.comm.communicator import Communicator, PendingMean
from structlearn.hpc.exchange.messages.consensus_monitor import ConsensusMonitor
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.strategy import Exchange
from structlearn.torch_utils.traffic import uncounted

_CONSENSUS_LABEL: Final = "measure the consensus error"


class SynchronousExchange(Exchange):
    """A strategy whose ranks make the same number of steps, but may hold different weights.

    The consensus error is measured right before an exchange, when it is largest. The all-reduce for it overlaps with
    training, and is read only when the next measurement is due. So the record does not depend on timing.

    Args:
        comm: the communicator of all ranks.
        model: this rank's model.
        pause_schedule: when the ranks pause.
        seed: the run's seed.
        consensus_every: steps between two measurements of the consensus error; None: never.
    """

    def __init__(
        self,
        comm: Communicator,
        model: nn.Module,
        pause_schedule: PauseSchedule,
        *,
        seed: int,
        consensus_every: int | None,
    ) -> None:
        super().__init__(comm, model, pause_schedule)
        self._monitor = ConsensusMonitor.create_if_enabled(model, seed, consensus_every, comm.size)
        self._pending_sketch_mean: tuple[PendingMean, torch.Tensor] | None = None

    def resume(self, epoch: int, step: int) -> None:
        """Start training, or resume after a pause. Collective."""
        super().resume(epoch, step)
        if self._monitor is not None:
            self._monitor.resume(step)

    def after_step(self, step: int) -> None:
        """Measure the consensus error if that is due, then call :meth:`synchronize`."""
        if self._monitor is not None:
            self._measure_consensus(self._monitor, step)
        self.synchronize(step)

    def restructure(self, carry: CutTransform) -> None:
        """Measure the pruned model from now on."""
        super().restructure(carry)
        if self._monitor is not None:
            self._monitor.restructure()  # after quiesce() there is no summand to replace

    @abstractmethod
    def synchronize(self, step: int) -> None:
        """Exchange weights, if that is due after this step."""

    def quiesce(self) -> None:
        """Wait for the last measurement. Collective."""
        if self._monitor is not None:
            self._finish_measurement(self._monitor)
        super().quiesce()

    def _measure_consensus(self, monitor: ConsensusMonitor, step: int) -> None:
        if step % monitor.every == 0:
            self._finish_measurement(monitor)
        elif self._pending_sketch_mean is not None:
            self._pending_sketch_mean[0].done()  # drives MPI's progress
        monitor.sketch_if_due(step, step)
        summand = monitor.take_summand(wait=True)  # in the same step on all ranks: means are matched by their order
        if summand is not None:
            values = torch.from_numpy(summand)
            with uncounted():  # a measurement is no cost of the method
                self._pending_sketch_mean = self.comm.start_mean(values, _CONSENSUS_LABEL), values

    def _finish_measurement(self, monitor: ConsensusMonitor) -> None:
        if self._pending_sketch_mean is not None:
            mean, values = self._pending_sketch_mean
            with self._count_blocked_time():
                mean.wait()
            self._pending_sketch_mean = None
            self.consensus_errors.append(monitor.finish_measurement(values.numpy() * self.comm.size))
