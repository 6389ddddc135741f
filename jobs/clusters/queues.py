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

from structlearn.hpc.config.folder import write_atomically
from structlearn.jobs.clusters.tokens import Need, Tokens, held, hold
from structlearn.jobs.sweep.states import Scheduled

_RUNNER: Final = "runner"
_PLACE: Final = "place"


class Queue:
    """The queue of one submission. The caller must hold the slot pool's lock.

    Args:
        path: the queue's folder.
    """

    def __init__(self, path: Path) -> None:
        self.path = path

    @classmethod
    def make(cls, path: Path, count: int) -> tuple["Queue", int]:
        """Create a queue with `count` pending jobs; return it and the lock descriptor that the runner must inherit."""
        path.mkdir(mode=0o700)
        made, descriptor = cls(path), hold(path / _RUNNER)
        assert descriptor is not None
        for index in range(count):
            made._waiting(index).touch()
        return made, descriptor

    def lives(self) -> bool:
        """Return whether the queue's runner is alive."""
        return held(self.path / _RUNNER)

    def jobs(self) -> dict[int, Scheduled]:
        """Return the states of pending and running jobs, by job index."""
        found: dict[int, Scheduled] = {}
        lives = self.lives()
        for file in self._files():
            number, _, kind = file.name.partition(".")
            if kind == "waits" and lives:
                found[int(number)] = "pending"
            elif kind == "runs" and held(file):
                found[int(number)] = "running"
        return found

    def waits(self, index: int) -> bool:
        """Return whether a job has been neither started nor cancelled."""
        return self._waiting(index).exists()

    def start(self, index: int) -> int:
        """Move a job from pending to running; return the lock descriptor that its process must inherit."""
        descriptor = hold(self._running(index))
        assert descriptor is not None
        self.leave(index)
        return descriptor

    def began(self, descriptor: int, process: int) -> None:
        """Record the process id of a job, so that it can be cancelled."""
        os.pwrite(descriptor, str(process).encode(), 0)

    def leave(self, index: int) -> None:
        """Remove a job from the pending ones."""
        self._waiting(index).unlink(missing_ok=True)

    def cancel(self, index: int) -> None:
        """Cancel a job: a pending one never starts, and a running one receives SIGTERM."""
        self.leave(index)
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, ValueError):
            _tell(self._running(index))

    def wait_for(self, need: Need) -> float:
        """Record that the next job is waiting for slots; return the time of its first request."""
        before = self.place()
        if before is not None:
            return before[0]
        now = time.time()
        write_atomically(self.path / _PLACE, json.dumps([now, need.cpus, need.gpus]), durable=False)
        return now

    def wait_no_more(self) -> None:
        """Withdraw the slot request of the next job."""
        (self.path / _PLACE).unlink(missing_ok=True)

    def place(self) -> tuple[float, Need] | None:
        """Return the next job's slot request as (time of the request, slots); None if there is none."""
        with contextlib.suppress(OSError, ValueError):
            since, cpus, cards = json.loads((self.path / _PLACE).read_text(encoding="ascii"))
            return since, Need(cpus, cards)
        return None

    def _waiting(self, index: int) -> Path:
        return self.path / f"{index}.waits"

    def _running(self, index: int) -> Path:
        return self.path / f"{index}.runs"

    def _files(self) -> list[Path]:
        try:
            return list(self.path.iterdir())
        except FileNotFoundError:
            return []


def queues(tokens: Tokens) -> Iterator[Queue]:
    """Yield all queues on this machine, including stale ones."""
    for path in tokens.path.iterdir():
        if path.is_dir():
            yield Queue(path)


def earlier(tokens: Tokens, mine: Queue, since: float) -> list[Need]:
    """Return the slot requests of other live queues that are older than `since`."""
    places = [(each.place(), each) for each in queues(tokens) if each.path != mine.path]
    return [place[1] for place, each in places if place is not None and place[0] < since and each.lives()]


def tidy(tokens: Tokens) -> None:
    """Remove queues without a runner or a running job, which killed processes have left behind."""
    for each in queues(tokens):
        if not each.lives() and not each.jobs():
            shutil.rmtree(each.path, ignore_errors=True)


def _tell(running: Path) -> None:
    """Send SIGTERM to the process that holds a lock file.

    The pidfd is opened before the lock is checked. If the file is still locked at that point, the process that wrote
    the id is alive, so the id has not been reused.
    """
    process = int(running.read_text(encoding="ascii"))
    try:
        descriptor = os.pidfd_open(process)
    except ProcessLookupError:
        return
    except (AttributeError, OSError):  # a kernel without pidfd: another process may have got the id just now
        if held(running):
            os.kill(process, signal.SIGTERM)
        return
    try:
        if held(running):
            signal.pidfd_send_signal(descriptor, signal.SIGTERM)
    finally:
        os.close(descriptor)
