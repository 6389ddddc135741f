"""Base class of the asynchronous strategies, whose ranks train at different speeds but pause together.

``messages/pause_agreement.py`` gives the order of the messages by which they agree on a pause.
"""

from abc import abstractmethod
from functools import partial

from torch import nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.exchange.base import Exchange
from structlearn.hpc.exchange.messages.agenda import Agenda, Pause
from structlearn.hpc.exchange.messages.agreement import Agreement, Report
from structlearn.hpc.exchange.messages.carry import Carry
from structlearn.hpc.exchange.messages.survey import Survey
from structlearn.hpc.exchange.messages.traffic import Traffic


class OwnPace(Exchange):
    """A strategy in which each worker has its own clock, and waits for no other (Blot 2018, section 2.3.3.3).

    The ranks share the total of all workers' steps. A pause is due when this total reaches the value that it would have
    in synchronous training. Close to a pause, a fast rank waits for the next total, so that it does not overshoot.

    Args:
        comm: the communicator of all ranks.
        model: this rank's model.
        pause_schedule: when the ranks pause.
        workers: the number of ranks that train: all, or all but rank 0.
        seed: the run's seed.
        consensus_every: steps between two measurements of the consensus error; None: never.
    """

    def __init__(
        self,
        comm: Communicator,
        model: nn.Module,
        agenda: Agenda,
        workers: int,
        *,
        seed: int,
        consensus_every: int | None,
    ) -> None:
        super().__init__(comm, model, agenda)
        self.workers = workers
        self.trains = comm.rank > 0 or workers == comm.size
        self._survey = Survey.planned(model if self.trains else None, seed, consensus_every, workers)
        self._traffic: Traffic | None = None
        self._total = 0
        """Total steps of all ranks, as of the last sum of progress reports."""
        self._news = 0
        """Number of these sums so far."""
        self._enough = 1
        """The local step at which this rank waits for the next sum."""

    @abstractmethod
    def _open(self) -> Traffic:
        """Create the transport. Called before the first step, after a checkpoint has been loaded. Collective."""

    @abstractmethod
    def _mix(self) -> None:
        """Apply the messages that have arrived to the model."""

    def resume(self, epoch: int, step: int) -> None:
        """Start training, or resume after a pause. Collective."""
        if self.comm.size == 1:
            self.agenda.resume(epoch, step)
            return
        self._count(step)
        self.agenda.resume(epoch, self._total)
        self._learn(self._total, step)
        if self._traffic is None:
            self._traffic = self._open()
        self._traffic.agreement.report[0] = step  # reports may be summed before the next step
        if self._survey is not None:
            self._survey.resume(self.made(step))
        self._traffic.start()

    def pause(self, step: int, *, requested: bool) -> Pause | None:
        """Return the pause that the ranks have agreed on, or None.

        The steps left until the next pause are divided equally among the workers. A worker that has made its share
        since the last sum waits for the next sum. This keeps fast ranks from overshooting, and only happens near a
        pause.
        """
        traffic = self._traffic
        if traffic is None:
            return self.agenda.due(step, stop=requested)
        agreement = traffic.agreement
        agreement.report[0] = step  # slice assignment is ten times slower, and this runs in every step
        agreement.report[1] = requested
        while agreement.pause is None and step >= self._enough:
            with self._blocked():
                traffic.wait(partial(self._heard_since, agreement, self._news), self._mix)
        return agreement.pause

    def _heard_since(self, agreement: Agreement, news: int) -> bool:
        """Return whether a new sum has arrived, or the last led to a pause (which is set after the counter)."""
        return self._news != news or agreement.pause is not None

    def made(self, step: int) -> int:
        """Return the mean number of steps over the workers, as of the last sum."""
        return self._total // self.workers if self.comm.size > 1 else step

    def share_out(self, total: int) -> int:
        """Return this rank's share of ``total`` steps. The first workers get the remainder; a server gets none."""
        place = self.comm.rank - (self.comm.size - self.workers)
        return total // self.workers + (place < total % self.workers) if self.trains else 0

    def quiesce(self) -> None:
        """Complete all messages in flight, and count the steps of all ranks. Collective."""
        if self._traffic is not None:
            with self._blocked():
                self._traffic.settle(self._mix)
            self._hear(self._traffic)  # so that all ranks have recorded the same sums
            self._count(int(self._traffic.agreement.report[0]))

    def restructure(self, carry: Carry) -> None:
        """Measure the pruned model, even if some ranks had already sketched the old one before the pause."""
        super().restructure(carry)
        if self._survey is not None and (other := self._survey.restructure()) is not None:
            assert self._traffic is not None
            self._traffic.agreement.correct(other)

    def _measure(self, step: int) -> None:
        """Contribute to the consensus error measurement, if one is due. Called after a step, or while serving."""
        survey, traffic = self._survey, self._traffic
        if survey is None or traffic is None or survey.rests(self._total // self.workers):
            return
        self._hear(traffic)
        survey.due(step, self.made(step))
        if (own := survey.give()) is not None:
            traffic.agreement.offer(own)

    def _hear(self, traffic: Traffic) -> None:
        """Record the consensus errors of sketches that have been summed."""
        while self._survey is not None and traffic.agreement.sums:
            self.consensus_errors.append(self._survey.heard(traffic.agreement.sums.popleft()))

    def _count(self, step: int) -> None:
        """Count the steps of all ranks together. Collective."""
        with self._blocked():
            everyone = self.comm.gather(step, "count steps")
        self._learn(sum(everyone), step)

    def _learn(self, total: int, own: int) -> None:
        """Record that all ranks had made ``total`` steps when this one had made ``own``."""
        self._total = total
        self._enough = own + max(1, -(-self.agenda.left(total) // self.workers))
        self._news += 1

    def close(self) -> None:
        """Shut down, once the run has ended on every rank. Collective."""
        if self._traffic is not None:
            self._traffic.close()

    def _decide(self, everyone: Report, own: Report) -> Pause | None:
        """Return the pause that follows from a sum of reports, the same on every rank.

        Called by the progress thread.
        """
        self._learn(int(everyone[0]), int(own[0]))
        return self.agenda.due(self._total, stop=bool(everyone[1]))
