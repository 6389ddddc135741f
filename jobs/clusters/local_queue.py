"""Job queues on this machine, one per submission: files in the slot pool's folder that stay correct after a kill.

QUEUE/runner     locked by the runner (the process that starts the jobs) for as long as it lives
QUEUE/N.waits    job N is pending; removing this file cancels it
QUEUE/N.runs     locked by job N for as long as it lives; contains its process id
QUEUE/place      the slot request of the next job: since when it waits, and for how many slots
"""

import contextlib
import json
import os
import shutil
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.pidfd import open_pidfd, signal_pidfd
from structlearn.jobs.clusters.local_slots import SlotCount, SlotPool, is_file_locked, try_lock_file
from structlearn.jobs.sweep.state.run_states import SchedulerState

_RUNNER_FILE: Final = "runner"
_REQUEST_FILE: Final = "place"


class LocalQueue:
    """The queue of one submission. The caller must hold the slot pool's lock.

    Args:
        path: the queue's folder.
    """

    def __init__(self, path: Path) -> None:
        self.path = path

    @classmethod
    def create(cls, path: Path, count: int) -> tuple[LocalQueue, int]:
        """Create a queue with `count` pending jobs; return it and the lock descriptor that the runner must inherit."""
        path.mkdir(mode=0o700)
        queue, descriptor = cls(path), try_lock_file(path / _RUNNER_FILE)
        assert descriptor is not None
        for index in range(count):
            queue._pending_file(index).touch()
        return queue, descriptor

    def has_runner(self) -> bool:
        """Return whether the queue's runner is alive."""
        return is_file_locked(self.path / _RUNNER_FILE)

    def job_states(self) -> dict[int, SchedulerState]:
        """Return the states of pending and running jobs, by job index."""
        found: dict[int, SchedulerState] = {}
        runner_alive = self.has_runner()
        for file in self._files():
            number, _, kind = file.name.partition(".")
            if kind == "waits" and runner_alive:
                found[int(number)] = "pending"
            elif kind == "runs" and is_file_locked(file):
                found[int(number)] = "running"
        return found

    def is_pending(self, index: int) -> bool:
        """Return whether a job has been neither started nor cancelled."""
        return self._pending_file(index).exists()

    def mark_running(self, index: int) -> int:
        """Move a job from pending to running; return the lock descriptor that its process must inherit."""
        descriptor = try_lock_file(self._running_file(index))
        assert descriptor is not None
        self.remove_pending(index)
        return descriptor

    def write_pid(self, descriptor: int, process: int) -> None:
        """Record the process id of a job, so that it can be cancelled."""
        os.pwrite(descriptor, str(process).encode(), 0)

    def remove_pending(self, index: int) -> None:
        """Remove a job from the pending ones."""
        self._pending_file(index).unlink(missing_ok=True)

    def cancel(self, index: int) -> None:
        """Cancel a job: a pending one never starts, and a running one receives SIGTERM."""
        self.remove_pending(index)
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, ValueError):
            _terminate_holder(self._running_file(index))

    def request_slots(self, need: SlotCount) -> float:
        """Record that the next job is waiting for slots; return the time of its first request."""
        before = self.read_request()
        if before is not None:
            return before[0]
        now = time.time()
        write_atomically(self.path / _REQUEST_FILE, json.dumps([now, need.cpus, need.gpus]), durable=False)
        return now

    def clear_request(self) -> None:
        """Withdraw the slot request of the next job."""
        (self.path / _REQUEST_FILE).unlink(missing_ok=True)

    def read_request(self) -> tuple[float, SlotCount] | None:
        """Return the next job's slot request as (time of the request, slots); None if there is none."""
        with contextlib.suppress(OSError, ValueError):
            since, cpus, cards = json.loads((self.path / _REQUEST_FILE).read_text(encoding="ascii"))
            return since, SlotCount(cpus, cards)
        return None

    def _pending_file(self, index: int) -> Path:
        return self.path / f"{index}.waits"

    def _running_file(self, index: int) -> Path:
        return self.path / f"{index}.runs"

    def _files(self) -> list[Path]:
        try:
            return list(self.path.iterdir())
        except FileNotFoundError:
            return []


def iter_queues(slots: SlotPool) -> Iterator[LocalQueue]:
    """Yield all queues on this machine, including stale ones."""
    for path in slots.path.iterdir():
        if path.is_dir():
            yield LocalQueue(path)


def earlier_requests(slots: SlotPool, queue: LocalQueue, since: float) -> list[SlotCount]:
    """Return the slot requests of other live queues that are older than `since`."""
    requests = [(each.read_request(), each) for each in iter_queues(slots) if each.path != queue.path]
    return [
        request[1] for request, each in requests if request is not None and request[0] < since and each.has_runner()
    ]


def remove_stale_queues(slots: SlotPool) -> None:
    """Remove queues without a runner or a running job, which killed processes have left behind."""
    for each in iter_queues(slots):
        if not each.has_runner() and not each.job_states():
            shutil.rmtree(each.path, ignore_errors=True)


def _terminate_holder(running: Path) -> None:
    """Send SIGTERM to the process that holds a lock file.

    The pidfd is opened before the lock is checked. If the file is still locked at that point, the process that wrote
    the id is alive, so the id has not been reused.
    """
    process = int(running.read_text(encoding="ascii"))
    try:
        descriptor = open_pidfd(process)
    except ProcessLookupError:
        return
    except OSError:  # a kernel without pidfd: another process may have got the id just now
        if is_file_locked(running):
            os.kill(process, signal.SIGTERM)
        return
    try:
        if is_file_locked(running):
            signal_pidfd(descriptor, signal.SIGTERM)
    finally:
        os.close(descriptor)
