"""Base class of the synchronous strategies in which each rank has its own weights: local SGD, EASGD, no exchange."""

from abc import abstractmethod
from typing import Final

import torch
from torch import nn

from structlearn.hpc.comm.communicator import Communicator, Mean
from structlearn.hpc.exchange.base import Exchange
from structlearn.hpc.exchange.messages.agenda import Agenda
from structlearn.hpc.exchange.messages.carry import Carry
from structlearn.hpc.exchange.messages.sketch import Sums
from structlearn.hpc.exchange.messages.survey import Survey

_WHAT: Final = "measure how far apart the ranks are"


class InStep(Exchange):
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
        self, comm: Communicator, model: nn.Module, agenda: Agenda, *, seed: int, consensus_every: int | None
    ) -> None:
        super().__init__(comm, model, agenda)
        self._survey = Survey.planned(model, seed, consensus_every, comm.size)
        self._adding: tuple[Mean, torch.Tensor] | None = None

    def resume(self, epoch: int, step: int) -> None:
        """Start training, or resume after a pause. Collective."""
        super().resume(epoch, step)
        if self._survey is not None:
            self._survey.resume(step)

    def after_step(self, step: int) -> None:
        """Measure the consensus error if that is due, then call :meth:`synchronize`."""
        if self._survey is not None:
            self._measure(self._survey, step)
        self.meet(step)

    def restructure(self, carry: Carry) -> None:
        """Measure the pruned model from now on."""
        super().restructure(carry)
        if self._survey is not None:
            self._survey.restructure()  # after quiesce() there is no summand to replace

    @abstractmethod
    def meet(self, step: int) -> None:
        """Exchange weights, if that is due after this step."""

    def quiesce(self) -> None:
        """Wait for the last measurement. Collective."""
        if self._survey is not None:
            self._collect(self._survey)

    def _measure(self, survey: Survey, step: int) -> None:
        if step % survey.every == 0:
            self._collect(survey)
        elif self._adding is not None:
            self._adding[0].done()  # drives MPI's progress
        survey.due(step, step)
        self._add(survey.give(wait=True))  # in the same step on all ranks: means are matched by their order

    def _add(self, own: Sums | None) -> None:
        if own is not None:
            values = torch.from_numpy(own)
            self._adding = self.comm.start_mean(values, _WHAT), values

    def _collect(self, survey: Survey) -> None:
        self._add(survey.give(wait=True))
        if self._adding is not None:
            mean, values = self._adding
            with self._blocked():
                mean.wait()
            self._adding = None
            self.consensus_errors.append(survey.heard(values.numpy() * self.comm.size))
