"""Base class of the transports, with the progress thread that drives MPI while the rank trains.

MPI has no asynchronous progress: a transfer of megabytes stalls until both sides call the library. A separate thread
makes these calls (:meth:`Transport.start`), and sleeps most of the time.

The thread measures the cost of a wake-up, and chooses its sleep to meet a duty cycle: at most 0.4 % of a core while
idle. It never sleeps for more than 35 ms. A wake-up costs 20 us next to a small model, but 100 to 250 us next to
matrices of 10 million elements, which evict the core's caches. A fixed sleep (1 or 5 ms) cost the large model 2 % even
at 5 ms, and busy polling halved its speed.

With ``exchange.progress: inline``, meant for ranks with one core each, there is no thread, and messages make progress
only between the steps of both sides.
"""

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import torch

from structlearn.hpc.comm.communicator import Channel, ReceiveRequest
from structlearn.hpc.exchange.messages.pause_agreement import PauseAgreement, ProgressReport
from structlearn.hpc.exchange.messages.pause_schedule import Pause
from structlearn.hpc.runtime.errors import RankTimeoutError

POLL_S: Final = 0.0005
"""Seconds between two polls of a rank that does nothing else."""
_MAX_SLEEP_S: Final = 0.035
_INITIAL_POLL_COST_S: Final = 20e-6  # until measured: the cost next to a small model
_BUSY_CALL_S, _BUSY_S = 0.0004, 0.003  # a longer call was transferring: poll fast for this long


DUTY_IDLE: Final = 0.004
"""Fraction of a core that polling may use while this rank knows of nothing in flight."""
DUTY_EXPECTING: Final = 0.04
"""The same while this rank waits for a peer, which may be idle and has to act first."""
DUTY_TRANSFERRING: Final = 0.4
"""The same during a transfer, or when the rank has nothing else to do."""


def pop_completed_receives[BufferT](posted: list[tuple[ReceiveRequest, BufferT]]) -> tuple[list[BufferT], float]:
    """Remove completed receives from ``posted``, and return (their buffers, the duty cycle for polling).

    An incoming message needs many short calls. MPI matches one sender's messages in order, but may complete them out of
    order. A message that overtook an earlier one is held back here until that one is complete.
    """
    found, duty_cycle = [], DUTY_IDLE
    behind = set[int]()
    for entry in list(posted):
        request, buffer = entry
        done, sender = request.done(), request.sender()
        if sender is None:
            break  # the next receive has found no message, either
        if done and sender not in behind:
            posted.remove(entry)
            found.append(buffer)
        else:
            behind.add(sender)
            duty_cycle = DUTY_TRANSFERRING
    return found, duty_cycle


def cancel_receives[BufferT](posted: list[tuple[ReceiveRequest, BufferT]]) -> None:
    """Cancel the receives in ``posted``, and empty it."""
    for request, _ in posted:
        request.cancel()
    posted.clear()


@dataclass(frozen=True)
class TransportOptions:
    """The arguments that all transports share."""

    channel: Channel
    world_size: int
    deadline_s: float
    """Longest wait for another rank, in seconds."""
    decide_pause: Callable[[ProgressReport, ProgressReport], Pause | None]
    """See :class:`PauseAgreement`."""
    threaded: bool
    """Whether to make progress in a thread. Otherwise only calls of :meth:`Transport.progress` do."""


class Transport(ABC):
    """Drives one rank's messages, and the sums by which all ranks agree on pauses."""

    def __init__(self, options: TransportOptions) -> None:
        self._channel, self._deadline_s, self._threaded = options.channel, options.deadline_s, options.threaded
        self.agreement = PauseAgreement(options.channel, options.world_size, options.decide_pause, self._check_deadline)
        self._thread: threading.Thread | None = None
        self._wakeup = threading.Lock()  # an Event would run several times as much Python
        self._wakeup.acquire()
        self._halt = self._waiting = False
        self._busy_until = 0.0
        self._min_sleep_s = 0.0
        """A subclass sets it while more frequent polls would gain nothing."""
        self._error: BaseException | None = None

    # --- the trainer's side ----------------------------------------------------------------------------

    def raise_if_failed(self) -> None:
        """Raise the error that ended the thread, if there was one."""
        if self._error is not None:
            raise self._error

    def wait_for_report(self, done: Callable[[], bool], apply_received: Callable[[], None]) -> None:
        """Wait for progress reports until ``done`` returns true, applying messages as they arrive."""
        self._waiting = True
        self._wake_thread()
        self._poll_until(done, apply_received, "report its progress")
        self._waiting = False

    def start(self) -> None:
        """Start making progress, or resume after a pause."""
        self.agreement.resume()
        self._start_thread()

    def _start_thread(self) -> None:
        self._halt = False
        if self._threaded and self._thread is None:
            device = torch.cuda.current_device() if torch.cuda.is_initialized() else None
            self._thread = threading.Thread(target=self._progress_loop, args=(device,), name="exchange", daemon=True)
            self._thread.start()

    @contextmanager
    def held(self) -> Iterator[None]:
        """Stop the thread within the block: an MPI library may allow calls from only one thread at a time."""
        self._stop_thread()
        yield
        self._start_thread()

    def extend_deadline(self, seconds: float) -> None:
        """Wait this long for another rank from now on."""
        self._deadline_s = seconds

    @abstractmethod
    def drain(self, apply_received: Callable[[], None]) -> None:
        """Complete all messages, applying them as they arrive. Collective; called once the ranks agree on a pause."""

    @abstractmethod
    def close(self) -> None:
        """Cancel the unmatched receives. Called after :meth:`drain`."""

    def abandon(self) -> None:
        """Stop the thread after a rank failure, without completing the messages in flight."""
        self._join_thread()

    # --- progress --------------------------------------------------------------------------------------

    def progress(self) -> float:
        """Make progress on all messages and sums without blocking, and return the duty cycle for polling."""
        start = time.perf_counter()
        duty_cycle = self._progress_messages()
        end = time.perf_counter()
        if end - start > _BUSY_CALL_S:
            self._busy_until = end + _BUSY_S
        self.agreement.progress()
        if end < self._busy_until or self._waiting:
            return DUTY_TRANSFERRING
        return max(duty_cycle, DUTY_EXPECTING) if self.agreement.has_pending_offer() else duty_cycle

    @abstractmethod
    def _progress_messages(self) -> float:
        """Make progress on the messages without blocking, and return the duty cycle for polling."""

    def _check_deadline(self, since: float, label: str) -> None:
        if (waited := time.monotonic() - since) > self._deadline_s:
            raise RankTimeoutError(f"waited {waited:.0f} s for another rank to {label}", self._deadline_s)

    def _poll_until(self, done: Callable[[], bool], apply_received: Callable[[], None], label: str) -> None:
        since = time.monotonic()
        while not done():
            self.raise_if_failed()
            if self._thread is None:
                self.progress()
            apply_received()
            self._check_deadline(since, label)
            time.sleep(POLL_S)

    def _progress_loop(self, device: int | None) -> None:
        try:
            if device is not None:  # per thread; a call on the default device would allocate memory there
                torch.cuda.set_device(device)
            cost, before = _INITIAL_POLL_COST_S, time.thread_time()
            while not self._halt:
                duty_cycle = self.progress()
                self._wakeup.acquire(timeout=min(max(cost / duty_cycle, POLL_S, self._min_sleep_s), _MAX_SLEEP_S))
                now = time.thread_time()
                if duty_cycle != DUTY_TRANSFERRING:  # during a transfer, the thread does more than poll
                    cost += (now - before - cost) / 8
                before = now
        except BaseException as error:  # noqa: BLE001 - the trainer raises it at its next step
            self._error = error

    def _wake_thread(self) -> None:
        """Wake the thread. Only the trainer calls this, so nothing releases the lock between the two lines."""
        if self._wakeup.locked():
            self._wakeup.release()

    def _stop_thread(self) -> None:
        self._join_thread()
        self.raise_if_failed()

    def _join_thread(self) -> None:
        if self._thread is not None:
            self._halt = True
            self._wake_thread()
            self._thread.join()
            self._thread = None
