"""The ranks of a user's loop, which may take different numbers of steps between their collective calls.

A *meeting* is a call that all ranks make, each at a step of its own: an evaluation, a checkpoint, the end.

1. A rank that arrives early keeps taking part in the exchange without training, as under DDP's ``Join``. It asks for a
   pause through the exchange, once.
2. In every pause, also one for a cut or a recovery, all ranks say which call they are in, if any.
3. Ranks in ``finish`` leave: the weights are merged, and the others continue with a new exchange among themselves. So
   a finished rank's stale weights never slow down the rest.
4. If all that remain are in the same call, the meeting takes place. Otherwise they resume.

An *update* is no meeting: a rank whose weights were loaded, or which trains other parameters now, asks for one pause.
There all ranks merge their weights, take over the change, and continue with a new exchange. Before a meeting,
an update can wait until no rank trains, also through the updates of others. Otherwise those that are behind would
train the loaded weights further.

A rank that exits with an error ends the others in step 2. In an asynchronous strategy they may only be behind it, on
their way to save and exit at the same step. So it stays, and asks for further pauses, until one has passed that step.

Ranks that have left only take part in step 2. The others pause ten times in a deadline, so that these do not time out.

Ranks of a synchronous strategy also vote in each step on whether any of them has trained. Only a waiting rank needs
the result at once. If all have stopped at the same step they meet right there, and the meeting changes no result.
If they exchange gradients, they vote before that too, and a waiting rank contributes zeros.

The exchange may be *suspended*, from the start or in a meeting. Each member's next step or call then begins with
steps 2 and 3.

Rejected: keeping a finished rank in the exchange. Every strategy would need a correction for its stale weights.
"""

import logging
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from typing import Any, Final, Protocol

from structlearn.hpc.comm.communicator import Communicator, PendingMax
from structlearn.hpc.exchange import Exchange, PauseSchedule
from structlearn.hpc.exchange.asynchronous_base import AsynchronousExchange
from structlearn.hpc.exchange.compressed.corrected_exchange import CorrectedExchange
from structlearn.hpc.exchange.compressed.correction import GradientCorrection
from structlearn.hpc.exchange.messages.progress_thread import POLL_S, Transport
from structlearn.hpc.exchange.strategy import ExchangeCounters
from structlearn.hpc.own_loop.exit_guard import ExitGuard
from structlearn.hpc.own_loop.optimizer_agreement import partial_load_problem
from structlearn.hpc.runtime.errors import RunError
from structlearn.training.user_loop.identical_batches import BatchSketch, identical_batches_warning

FINISH: Final = "finish"
UPDATE: Final = "update"
UPDATE_BEFORE_MEETING: Final = "update before a meeting"
LAST_STEP: Final = "last step"
LOAD: Final = "load"
_UPDATES: Final = frozenset({UPDATE, UPDATE_BEFORE_MEETING})
_CALLS_WITHOUT_RUN: Final = {LAST_STEP: "its last optimizer.step()", LOAD: "optimizer.load_state_dict()"}
MAX_OPEN_VOTES: Final = 8
"""Steps by which a rank that trains may be ahead of the slowest one between two exchanges."""
MAX_CATCH_UP_S: Final = 30.0
"""How long a rank that exits with an error waits for slower ones to reach its step."""
_PAUSES_PER_DEADLINE: Final = 10
_ENDLESS_EPOCH: Final = 2**40
_MAX_IDLE_STEP_S: Final = 1.0
_MIN_SUSPICIOUS_STEPS: Final = 100
_WAITS, _HAS_STEPPED, _HAS_GRADIENTS = range(3)  # a rank's vote


class Participant(Protocol):
    """What a :class:`RankGroup` needs from the training of one rank."""

    has_loaded_optimizer: bool
    """Whether the optimizer has loaded a state since the last step."""

    def build_exchange(self, comm: Communicator, schedule: PauseSchedule) -> Exchange:
        """Return a new exchange among these ranks, which hold the same weights. Collective."""
        ...

    def disconnect(self, comm: Communicator) -> None:
        """Continue among these ranks without an exchange."""
        ...

    def close_backend(self) -> None:
        """Release what the exchanges among the current ranks have shared, after the last of them. Collective."""
        ...

    def next_pause(self) -> int | None:
        """Return the step after which all ranks must pause, if any; the same on all ranks."""
        ...

    def before_step(self) -> None:
        """Take note of an optimizer step."""
        ...

    def idling(self) -> AbstractContextManager[None]:
        """Return a context in which the model takes part in the exchange as it did in its last step."""
        ...

    def without_gradients(self) -> AbstractContextManager[None]:
        """Return a context in which the model has no gradients."""
        ...

    def exchanging(self) -> AbstractContextManager[None]:
        """Return the context in which the exchange changes the weights after an optimizer step."""
        ...

    def wants_pause(self) -> bool:
        """Return whether this rank needs a pause soon."""
        ...

    def at_pause(self, step: int, calls: set[str]) -> None:
        """Do what is due. ``calls`` are those that the ranks are in; "" is training. Collective."""
        ...

    def merge(self) -> None:
        """Give all ranks of an exchange the same weights. Collective."""
        ...

    def merge_for_update(self, comm: Communicator) -> None:
        """Do as :meth:`merge` before an update, unless the ranks have loaded states of their own. Collective."""
        ...

    def update(self, comm: Communicator, *, postpones_own: bool) -> None:
        """Make the changes for which these ranks have asked and that are due, between two exchanges. Collective."""
        ...


class RankGroup:
    """Drives the exchange from a rank's optimizer steps, and brings the ranks together for meetings.

    Args:
        world: all ranks.
        participant: this rank's training.
        deadline_s: longest wait for another rank.
        guard: is told of errors.

    Attributes:
        members: the ranks that have not left.
        comm: their communicator.
        steps: this rank's step count. In a synchronous strategy it includes the steps that it has waited.
        pauses: the number of pauses so far, which is the same on all members.
        consensus_errors: the estimates so far, as in :attr:`Exchange.consensus_errors`.
    """

    def __init__(self, world: Communicator, participant: Participant, deadline_s: float, guard: ExitGuard) -> None:
        self._world, self._participant, self._guard = world, participant, guard
        self._pause_every_s = deadline_s / _PAUSES_PER_DEADLINE
        self.members, self.comm = list(range(world.size)), world
        self.steps = self.pauses = self._idle_steps = self._met_at = self._paused_at = 0
        self.consensus_errors: list[tuple[int, float]] = []
        self.counters = ExchangeCounters()
        self._exchange: Exchange | None = None
        self._votes: deque[PendingMax] = deque()
        self._call, self._announced, self._paused = "", False, True
        self._resumed_at = self._stepped_at = self._finished_at = time.monotonic()
        self._step_s = POLL_S
        self.is_suspended = self._has_compared_batches = self._has_warned_of_rounds = False
        self._is_common_first_step = False

    @property
    def exchange(self) -> Exchange:
        """The exchange among the members."""
        if self._exchange is None:
            raise RuntimeError("an earlier error has left this training without its exchange; prepare the model again")
        return self._exchange

    @property
    def is_member(self) -> bool:
        """Whether this rank has not left."""
        return self._world.rank in self.members

    # --- the exchange's life ---------------------------------------------------------------------------

    def open(self, state: dict[str, Any] | None = None) -> None:
        """Build the exchange, with the result of :meth:`state_dict` or else from equal weights. Collective."""
        schedule = PauseSchedule(_ENDLESS_EPOCH, None, self.comm.size)
        self._exchange = exchange = self._participant.build_exchange(self.comm, schedule)
        if state is None:
            exchange.counters = replace(self.counters, mass=exchange.counters.mass)
        else:
            exchange.load_state_dict(state["strategy"])
            self.steps, self._idle_steps = state["steps"], state["idle_steps"]
        self.counters, self._met_at = exchange.counters, self.steps

    def close(self) -> None:
        """Shut the exchange down, in a pause. All members continue from the same step count. Collective."""
        self.steps = self.exchange.global_step(self.steps)
        self.exchange.close()
        self._exchange = None
        self._participant.disconnect(self.comm)

    def resume(self) -> None:
        """Start training, or resume after a pause. Collective."""
        self.exchange.pause_schedule.next_cut = self._participant.next_pause()
        self.exchange.resume(0, self.steps)
        self._paused, self._resumed_at = False, time.monotonic()
        self._guard.arm()

    def suspend(self) -> None:
        """Shut the exchange down in a meeting, until the next step or call. Collective."""
        self.close()
        self.is_suspended = True

    def _rejoin(self) -> None:
        """End a suspension, among the members that do not finish."""
        staying = [rank for rank, call in enumerate(self._hear_calls()) if call != FINISH]
        if not staying:
            return
        if staying != self.members:
            self._keep_members(staying)
        if self.is_member:
            self.is_suspended = False
            own = [self.steps, self._participant.has_loaded_optimizer]
            steps, has_loaded = zip(*self.comm.all_gather(own, "count steps"), strict=True)
            if not self._has_compared_batches or len(set(steps)) > 1:  # after steps, a rank may reload its own state
                self._refuse_partial_load(has_loaded)
            self.steps = max(steps)  # each may have loaded a state
            self.open()

    def _refuse_partial_load(self, has_loaded: Sequence[bool]) -> None:
        if problem := partial_load_problem(has_loaded, self.members):
            raise RunError(problem)

    def extend_deadline(self, seconds: float) -> None:
        """Wait this long for another rank from now on."""
        for waiter in (self._world, self.comm, self._transport):
            if waiter is not None:
                waiter.extend_deadline(seconds)

    @property
    def _transport(self) -> Transport | None:
        return self._exchange.transport if isinstance(self._exchange, AsynchronousExchange) else None

    @property
    def _correction(self) -> GradientCorrection | None:
        return self._exchange.correction if isinstance(self._exchange, CorrectedExchange) else None

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, in a meeting."""
        return {"steps": self.steps, "idle_steps": self._idle_steps, "strategy": self.exchange.state_dict()}

    # --- steps -----------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Let the exchange run, if it is suspended or the script has caught an exception in a meeting. Collective."""
        if self.is_suspended:
            self._rejoin()
        if self._paused and not self.is_suspended:
            self.resume()

    def before_step(self, *, has_closure: bool = False) -> None:
        """Call it at the start of an optimizer step."""
        with self._guard.communicating():
            self.wake()
            self._participant.before_step()
            self.exchange.repeats_passes = has_closure
            # A closure's passes are still to come, so that step is waited for as a whole.
            if isinstance(self.exchange, AsynchronousExchange) and not has_closure:
                self.exchange.host_lead.mark()

    def exchange_gradients(self) -> None:
        """Call it whenever gradients are ready, before any method reads them."""
        if self._correction is not None:  # it needs no vote, since its rounds follow the steps
            with self._guard.communicating():
                self.exchange.after_backward()
            return
        if self._exchange is None or not self.exchange.changes_gradients:
            return
        with self._guard.communicating():
            self.wake()
            self.compare_batches(None)
            if self._is_lockstep:
                self._vote_while_training(_HAS_GRADIENTS)
            self.exchange.after_backward()

    def compare_batches(self, sketch: BatchSketch | None) -> None:
        """Warn if the first batches are identical. Ranks may take no step, so earlier meetings take part, with None."""
        if self._has_compared_batches or self.comm.size == 1:
            return
        with self._guard.communicating(), nullcontext() if self._transport is None else self._transport.held():
            calls, sketches = zip(*self.comm.all_gather([self._call, sketch], "take its first step"), strict=True)
        self._has_compared_batches = "" in calls or len(set(calls)) > 1
        self._is_common_first_step = not any(calls)
        if "" in calls and FINISH not in calls:
            self._refuse_partial_load([call in {LOAD, "load_state_dict"} for call in calls])
        warning = identical_batches_warning(sketches)
        if warning and self.comm.rank == 0:
            logging.getLogger("structlearn").warning("%s", warning)

    def has_any_loaded_at_start(self, has_loaded: bool) -> bool:
        """In a first step that all members take together, return whether one has loaded weights. Later, False."""
        self.compare_batches(None)
        if not self._is_common_first_step:
            return False
        self._is_common_first_step = False
        with self._guard.communicating(), nullcontext() if self._transport is None else self._transport.held():
            return any(self.comm.all_gather(has_loaded, "take its first step"))

    def after_step(self) -> None:
        """Call it after an optimizer step."""
        self.compare_batches(None)  # if the step has not shown its batch
        self._is_common_first_step = False
        with self._guard.communicating():
            if self._is_lockstep:
                self._vote_while_training(_HAS_STEPPED)
            now = time.monotonic()
            self._step_s, self._stepped_at = now - self._stepped_at, now
            self.steps += 1
            with self._participant.exchanging():
                self.exchange.after_step(self.steps + self._idle_steps)
                self.exchange.share_buffers(self.steps + self._idle_steps)
            if self._is_pause_due():
                self._pause()
                self.resume()

    @property
    def _is_asynchronous(self) -> bool:
        return self.comm.size > 1 and isinstance(self.exchange, AsynchronousExchange)

    @property
    def _is_lockstep(self) -> bool:
        return self.comm.size > 1 and not isinstance(self.exchange, AsynchronousExchange)

    @property
    def _has_host_collectives(self) -> bool:
        return self.exchange.comm is self.comm

    def _start_vote(self, activity: int) -> PendingMax:
        return self.comm.start_max(activity, "take a step or join this one")

    def _vote_while_training(self, activity: int) -> None:
        self._votes.append(self._start_vote(activity))
        # With NCCL the script may block on the device, and the vote that a waiting rank needs would stall.
        while len(self._votes) > (MAX_OPEN_VOTES if self._has_host_collectives else 0):
            self._votes.popleft().wait()

    def _is_pause_due(self) -> bool:
        # A pause has a deadline, so it also shows a waiting rank that an asynchronous one hangs.
        waits = len(self.members) < self._world.size or (self._call and self._is_asynchronous)
        is_overdue = waits and time.monotonic() - self._resumed_at > self._pause_every_s
        requested = is_overdue or (self._call and not self._announced) or self._participant.wants_pause()
        return self.exchange.check_pause(self.steps, requested=bool(requested)) is not None

    # --- meetings --------------------------------------------------------------------------------------

    @contextmanager
    def meeting(self, call: str) -> Iterator[None]:
        """Wait until all members make this call, and run the block with no message in flight."""
        self._wait_for_members(call)
        yield
        if not self.is_suspended:
            with self._guard.communicating():
                self.resume()

    def update(self, *, before_meeting: bool = False) -> None:
        """Wait for a pause in which all members call :meth:`Participant.update`.

        Args:
            before_meeting: Wait for one in which no member trains, unless this rank exits with an error.
        """
        self._wait_for_members(UPDATE_BEFORE_MEETING if before_meeting and not self._guard.error_status() else UPDATE)
        with self._guard.communicating():
            self.resume()

    def finish(self) -> None:
        """Leave, and wait until all ranks have finished. Those that were the last are still members, in a pause."""
        self._finished_at = time.monotonic()
        self._wait_for_members(FINISH)
        with self._guard.communicating():
            while not self.is_member and set(self._hear_calls()) != {FINISH}:
                pass

    def _wait_for_members(self, call: str) -> None:
        self._call, self._announced = call, False
        with self._guard.communicating():
            self.wake()
            if self.is_suspended:  # this rank finishes
                return
            self.compare_batches(None)
            arrived_at = self.exchange.global_step(self.steps)
            usual_steps = max(_MIN_SUSPICIOUS_STEPS, arrived_at - self._met_at)
            while True:
                with self._participant.idling():
                    self._idle_until_pause()
                if self._pause():
                    break
                self.resume()
        if call == FINISH:
            return
        self._call, self._met_at = "", self._paused_at
        if call not in {LAST_STEP, UPDATE} and self._met_at - arrived_at > usual_steps:
            logging.getLogger("structlearn").warning(
                "%s", _long_wait_warning(self._world.rank, call, self._met_at - arrived_at)
            )

    def _idle_until_pause(self) -> None:
        """Take part in the exchange without training, until the ranks pause."""
        while self._is_lockstep:
            vote = self._start_vote(_WAITS)
            if self._correction is not None:  # a rank that trains waits for this round before it votes
                self._correction.receive()
            activity = vote.wait()
            if activity == _WAITS:
                return
            if self.exchange.replicated and self._call in {LOAD, *_UPDATES}:
                raise RunError(
                    f"rank {self._world.rank} has loaded a state or unfrozen parameters after {self.steps} steps, and "
                    f"another has not, but the exchange sets is_replicated; do that on all ranks, at the same step"
                )
            if self.exchange.replicated:
                raise RunError(
                    f"rank {self._world.rank} has stopped after {self.steps} steps while another takes more, but the "
                    f"exchange sets is_replicated; give all ranks the same number of batches, and a GradScaler an "
                    f"optimizer with fused=True"
                )
            if activity == _HAS_GRADIENTS:
                with self._participant.without_gradients():
                    self.exchange.after_backward()
                continue
            self.steps += 1
            self.exchange.after_step(self.steps)
            self.exchange.share_buffers(self.steps, has_trained=False)
            if self._is_pause_due():
                return
        rounds_of_training = self.counters.rounds, self.counters.round_steps
        while self._is_asynchronous and not self._is_pause_due():
            time.sleep(POLL_S)
            # At its usual pace a rank passes on as much push-sum weight as it receives.
            if time.monotonic() - self._stepped_at > min(self._step_s, _MAX_IDLE_STEP_S, self._pause_every_s):
                self._stepped_at, self._idle_steps = time.monotonic(), self._idle_steps + 1
                with self._participant.exchanging():
                    self.exchange.after_step(self.steps + self._idle_steps)
        self.counters.rounds, self.counters.round_steps = rounds_of_training  # idle steps may be shorter than real ones

    def _warn_of_slow_rounds(self) -> None:
        warning = self.exchange.slow_rounds_warning()
        if warning and not self._has_warned_of_rounds:
            self._has_warned_of_rounds = True
            if self.comm.rank == 0:
                logging.getLogger("structlearn").warning("%s", warning)

    def _pause(self) -> bool:
        """Do what is due in a pause. Return whether this rank's meeting takes place, or it has left."""
        exchange, self._paused = self.exchange, True
        self.pauses += 1
        if self._is_asynchronous:
            exchange.check_pause(self.steps, requested=False)  # or the request would cause another pause
        while self._votes:
            self._votes.popleft().wait()
        with self._participant.exchanging() if self._is_asynchronous else nullcontext():
            exchange.quiesce()
        self._warn_of_slow_rounds()
        self.consensus_errors += exchange.consensus_errors
        exchange.consensus_errors.clear()
        everyone = self._hear_calls()
        calls = {rank: everyone[rank] for rank in self.members}
        does_any_train = any(call in {"", UPDATE} for call in calls.values())
        due_update = UPDATE if does_any_train else UPDATE_BEFORE_MEETING
        is_update = due_update in calls.values()
        # After an update, or if this rank's call was postponed, it needs another pause.
        self._announced = not is_update and everyone[self._world.rank] == self._call
        self._paused_at = exchange.global_step(self.steps)
        self._participant.at_pause(self._paused_at, set(calls.values()))
        if is_update:
            self._participant.merge_for_update(self.comm)
            self.close()
            self._participant.update(self.comm, postpones_own=does_any_train and self._call == UPDATE_BEFORE_MEETING)
            self.open()
            return self._call == due_update
        staying = {rank: call for rank, call in calls.items() if call != FINISH}
        if staying and staying != calls:
            self._continue_with(list(staying))
        if not self.is_member or not staying:
            return True
        if all(staying.values()) and len(set(staying.values())) > 1:
            first_ranks = {call: rank for rank, call in reversed(staying.items())}
            found = " and ".join(f"rank {rank} is in {_describe(call)}" for call, rank in sorted(first_ranks.items()))
            raise RunError(f"{found}; all ranks must make these calls, in the same order")
        return all(staying.values())

    def _hear_calls(self) -> list[str]:
        """Return the call of each rank. One that waits for slower ranks before it ends them counts as training."""
        own = [self._call, self.steps, self._waits_for_slower_ranks()]
        reports = self._world.all_gather(own, "hear which ranks still train")
        training_steps = [steps for call, steps, _ in reports if not call]
        calls: list[str] = []
        for call, steps, waits in reports:
            is_postponed = waits and training_steps and max(training_steps) <= steps
            calls.append("" if is_postponed else call)
        if calls[self._world.rank] == FINISH and not set(calls) <= {FINISH, UPDATE_BEFORE_MEETING}:
            self._guard.before_leaving_others()  # before this rank's weights are merged into theirs
        return calls

    def _waits_for_slower_ranks(self) -> bool:
        if self._call != FINISH or self._transport is None or not self._guard.error_status():
            return False
        return time.monotonic() - self._finished_at < MAX_CATCH_UP_S

    def _continue_with(self, members: list[int]) -> None:
        self._participant.merge()
        self.close()
        self._keep_members(members)
        if self.is_member:
            self.open()

    def _keep_members(self, members: list[int]) -> None:
        self._participant.close_backend()
        self.members = members
        if self.is_member:
            self.comm = self._world.subgroup(members)


def _long_wait_warning(rank: int, call: str, steps: int) -> str:
    if call == UPDATE_BEFORE_MEETING:
        return (
            f"the model that rank {rank} has loaded replaces the {steps} steps that the others took while it waited; "
            f"all ranks must make the call that follows that load, at about the same step"
        )
    return (
        f"rank {rank} has waited in {_describe(call)} while the others took {steps} steps; "
        f"all ranks must make this call"
    )


def _describe(call: str) -> str:
    return _CALLS_WITHOUT_RUN.get(call, f"run.{call}()")
