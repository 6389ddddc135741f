"""Base class of the asynchronous strategies, whose ranks train at different speeds but pause together.

``messages/pause_agreement.py`` gives the order of the messages by which they agree on a pause.

A run checks the length of the rounds after each epoch, and a user's loop whenever its ranks pause together. MPI may
report a small message as sent before it arrives, so GoSGD and custom exchanges can understate that length.
"""

from abc import abstractmethod
from collections.abc import Sequence
from functools import partial
from statistics import fmean
from typing import Any, ClassVar, Final

from torch import nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.sections.exchange import count_workers
from structlearn.hpc.exchange.messages.consensus_monitor import ConsensusMonitor
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.host_lead import HostLead
from structlearn.hpc.exchange.messages.pause_agreement import PauseAgreement, ProgressReport
from structlearn.hpc.exchange.messages.pause_schedule import Pause, PauseSchedule
from structlearn.hpc.exchange.messages.progress_thread import Transport, TransportOptions
from structlearn.hpc.exchange.strategy import Exchange
from structlearn.methods.exchange import AsynchronousOptions

MIN_JUDGED_STEPS: Final = 100
"""The steps that an average rank's rounds must add up to before a warning. The first messages are often slow."""
MAX_STEPS_PER_ROUND: Final = 4.0
"""The lowest limit for strategies whose loss of accuracy was not measured. A fast link needs one or two steps."""
MATCH_BUFFERS_EVERY: Final = 32
"""Steps per rank after which the ranks pause at the latest, if training changes buffers that are never averaged."""


def state_with_equal_mass(states: Sequence[dict[str, Any]], rank: int, ranks: int) -> tuple[dict[str, Any], float]:
    """Return the result of :meth:`Exchange.state_after_rank_loss` for a strategy whose ranks all have the same mass."""
    return {"counters": {**states[rank]["counters"], "mass": 1 / len(states)}}, 1 - len(states) / ranks


class AsynchronousExchange(Exchange):
    """A strategy in which each worker has its own clock, and waits for no other (Blot 2018, section 2.3.3.3).

    The ranks share the total of all workers' steps. A pause is due when this total reaches the value that it would have
    in synchronous training. Close to a pause, a fast rank waits for the next total, so that it does not overshoot.

    Args:
        comm: the communicator of all ranks.
        model: this rank's model.
        config: the section ``exchange``.
        pause_schedule: when the ranks pause.
        seed: the run's seed.
        deadline_s: longest wait for another rank, in seconds.
    """

    is_asynchronous: ClassVar[bool] = True
    slow_rounds_advice: ClassVar[str] = "send smaller or fewer messages"
    """The strategy's own remedy for rounds that take too many steps."""

    def __init__(
        self,
        comm: Communicator,
        model: nn.Module,
        config: AsynchronousOptions,
        pause_schedule: PauseSchedule,
        *,
        seed: int,
        deadline_s: float,
    ) -> None:
        super().__init__(comm, model, pause_schedule)
        self.num_workers = count_workers(config, comm.size)
        self.is_worker = comm.rank > 0 or self.num_workers == comm.size
        self._monitor = ConsensusMonitor.create_if_enabled(
            model if self.is_worker else None, seed, config.consensus_every, self.num_workers
        )
        self._deadline_s, self._inline = deadline_s, config.progress == "inline"
        self._channel = comm.open_channel(threaded=not self._inline) if comm.size > 1 else None
        self._transport: Transport | None = None
        self.host_lead = HostLead(next(model.parameters()).device)
        self._total_steps = 0
        """Total steps of all ranks, as of the last sum of progress reports."""
        self._num_reports = 0
        """Number of these sums so far."""
        self._wait_at_step = 1
        """The local step at which this rank waits for the next sum."""

    @property
    def transport(self) -> Transport | None:
        """What carries the messages; None before the first :meth:`resume`, and on a single rank."""
        return self._transport

    @abstractmethod
    def _open_transport(self, options: TransportOptions) -> Transport:
        """Create the transport. Called before the first step, after a checkpoint has been loaded. Collective."""

    @abstractmethod
    def _apply_received(self) -> None:
        """Apply the messages that have arrived to the model."""

    @abstractmethod
    def _communicate(self, step: int) -> None:
        """Apply the messages that have arrived, and send one if it is due after this step."""

    @abstractmethod
    def _max_steps_per_round(self) -> float:
        """Return the mean length of this rank's rounds above which they are too slow."""

    def after_backward(self) -> None:
        """Mark the point of the step that the device must reach before the host reads its messages."""
        self.host_lead.mark()

    def after_step(self, step: int) -> None:
        """Receive and send without waiting for any other rank."""
        if self.comm.size == 1:
            return
        transport = self._transport
        assert transport is not None, "resume() comes before the first step"
        self.host_lead.wait_for_mark()
        transport.raise_if_failed()
        self._measure_consensus(step)  # before the exchange, as synchronous ranks do
        self._communicate(step)
        if self._inline:
            transport.progress()

    def _shares_buffers_after(self, step: int) -> bool:
        return False  # only at pauses

    def resume(self, epoch: int, step: int) -> None:
        """Start training, or resume after a pause. Collective."""
        if self.comm.size == 1:
            self.pause_schedule.resume(epoch, step)
            return
        self._count_steps(step)
        self._start_buffers()
        self.pause_schedule.resume(epoch, self._total_steps)
        if self.buffers.changing or self.buffers.is_unsettled:
            steps = 1 if self.buffers.is_unsettled else MATCH_BUFFERS_EVERY  # the first may set them from its batch
            self.pause_schedule.pause_by(self._total_steps + steps * self.num_workers)
        self._update_total_steps(self._total_steps, step)
        if self._transport is None:
            assert self._channel is not None
            threaded = self.is_worker and not self._inline  # a dedicated server has nothing to do but poll
            self._transport = self._open_transport(
                TransportOptions(self._channel, self.comm.size, self._deadline_s, self._decide_pause, threaded)
            )
        self._transport.agreement.report[0] = step  # reports may be summed before the next step
        if self._monitor is not None:
            self._monitor.resume(self.global_step(step))
        self._transport.start()

    def check_pause(self, step: int, *, requested: bool) -> Pause | None:
        """Return the pause that the ranks have agreed on, or None.

        The steps left until the next pause are divided equally among the workers. A worker that has made its share
        since the last sum waits for the next sum. This keeps fast ranks from overshooting, and only happens near a
        pause.
        """
        transport = self._transport
        if transport is None:
            return self.pause_schedule.due_pause(step, stop=requested)
        agreement = transport.agreement
        agreement.report[0] = step  # slice assignment is ten times slower, and this runs in every step
        agreement.report[1] = requested
        while agreement.pause is None and step >= self._wait_at_step:
            with self._count_blocked_time():
                transport.wait_for_report(
                    partial(self._has_new_report, agreement, self._num_reports), self._apply_received
                )
        return agreement.pause

    def _has_new_report(self, agreement: PauseAgreement, seen: int) -> bool:
        """Return whether a new sum has arrived, or the last led to a pause (which is set after the counter)."""
        return self._num_reports != seen or agreement.pause is not None

    def global_step(self, step: int) -> int:
        """Return the mean number of steps over the workers, as of the last sum."""
        return self._total_steps // self.num_workers if self.comm.size > 1 else step

    def local_step_count(self, total: int) -> int:
        """Return this rank's share of ``total`` steps. The first workers get the remainder; a server gets none."""
        index = self.comm.rank - (self.comm.size - self.num_workers)
        return total // self.num_workers + (index < total % self.num_workers) if self.is_worker else 0

    def quiesce(self) -> None:
        """Complete all messages in flight, and count the steps of all ranks. Collective."""
        if self._transport is not None:
            with self._count_blocked_time():
                self._transport.drain(self._apply_received)
            self._collect_consensus_errors(self._transport)  # so that all ranks have recorded the same sums
            self._count_steps(int(self._transport.agreement.report[0]))
            super().quiesce()

    def slow_rounds_warning(self) -> str | None:
        """Return a warning if the rounds take too many steps on average. Collective, at a pause.

        A fast rank makes many steps while a slow one replies, and that is intended. Only the network, or the work on
        the messages, can make the rounds long for the slowest rank too. So every rank must be at least halfway from
        one step to the limit.
        """
        counters = self.counters
        own_length = counters.steps_per_round if counters.rounds else 0.0  # a slow rank of gossip may only ever reply
        own = [counters.round_steps, own_length, self._max_steps_per_round()] if self.is_worker else None
        reports = [report for report in self.comm.all_gather(own, "compare the lengths of the rounds") if report]
        if any(length <= (1 + limit) / 2 for _, length, limit in reports):
            return None
        steps, lengths, limits = zip(*reports, strict=True)
        if sum(steps) < MIN_JUDGED_STEPS * len(reports) or fmean(lengths) <= max(limits):
            return None
        progress = "set the exchange's progress to thread" if self._inline else "give each rank a spare core"
        return (
            f"exchange: a round of messages takes {fmean(lengths):.1f} steps on average, and above "
            f"{max(limits):.3g} the model may learn less; {progress}, lengthen the steps with larger or accumulated "
            f"batches, or {self.slow_rounds_advice}"
        )

    def abandon_communication(self) -> None:
        """Apply the messages that have arrived. Those in flight are lost."""
        if self._transport is not None:
            self._transport.abandon()
            self._apply_received()

    def restructure(self, carry: CutTransform) -> None:
        """Measure the pruned model, even if some ranks had already sketched the old one before the pause."""
        super().restructure(carry)
        if self._monitor is not None and (other := self._monitor.restructure()) is not None:
            assert self._transport is not None
            self._transport.agreement.replace_offer(other)

    def _measure_consensus(self, step: int) -> None:
        """Contribute to the consensus error measurement, if one is due. Called after a step, or while serving."""
        monitor, transport = self._monitor, self._transport
        if monitor is None or transport is None or monitor.is_idle(self._total_steps // self.num_workers):
            return
        self._collect_consensus_errors(transport)
        monitor.sketch_if_due(step, self.global_step(step))
        if (summand := monitor.take_summand()) is not None:
            transport.agreement.offer(summand)

    def _collect_consensus_errors(self, transport: Transport) -> None:
        """Record the consensus errors of sketches that have been summed."""
        while self._monitor is not None and transport.agreement.sums:
            self.consensus_errors.append(self._monitor.finish_measurement(transport.agreement.sums.popleft()))

    def _count_steps(self, step: int) -> None:
        """Count the steps of all ranks together. Collective."""
        with self._count_blocked_time():
            steps = self.comm.all_gather(step, "count steps")
        self._update_total_steps(sum(steps), step)

    def _update_total_steps(self, total: int, own: int) -> None:
        """Record that all ranks had made ``total`` steps when this one had made ``own``."""
        self._total_steps = total
        self._wait_at_step = own + max(1, -(-self.pause_schedule.steps_left(total) // self.num_workers))
        self._num_reports += 1

    def close(self) -> None:
        """Shut down, once the run has ended on every rank. Collective."""
        if self._transport is not None:
            self._transport.close()

    def _decide_pause(self, total: ProgressReport, own: ProgressReport) -> Pause | None:
        """Return the pause that follows from a sum of reports, the same on every rank.

        Called by the progress thread.
        """
        self._update_total_steps(int(total[0]), int(own[0]))
        return self.pause_schedule.due_pause(self._total_steps, stop=bool(total[1]))
