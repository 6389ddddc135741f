"""Several runs at a time in one job. The job forks a worker for each, and SLURM gives each step its own devices.

1. Every worker goes through all of the job's runs, and trains those that it is the first to claim.
2. A worker restarts or gives up its own run, and then takes the next. The others do not notice.
3. If one worker is stopped, the job stops all: SLURM's warning does not reach a worker that is between two steps.
4. A worker that finds no run ends. If another one then creates several runs, the job forks workers for them.
5. When all have ended, and so have saved their checkpoints, the job requeues itself.

Workers are processes, because locks, signal handlers and the working directory belong to a process.
"""

import contextlib
import multiprocessing
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Final

from structlearn.hpc.runtime.errors import EXIT_STOPPED
from structlearn.hpc.runtime.stop_signals import StopRequest, end_with_parent
from structlearn.jobs.ranks.job_controller import DEFERRED, DONE, FAILED
from structlearn.jobs.sweep.planning.run_queue import Places
from structlearn.jobs.sweep.state.disk_room import EXIT_DISK_FULL

POLL_S: Final = 0.2
_FORK: Final = multiprocessing.get_context("fork")


class SharedPlaces(Places):
    """The places of a job, counted in memory that its workers share."""

    def __init__(self) -> None:
        self._free, self._to_fill = _FORK.Value("i", 0), _FORK.Value("i", 0)

    def count_free(self) -> int:
        """Return the number of places whose worker has ended."""
        return int(self._free.value)

    def fill(self, count: int) -> None:
        """Ask the job for workers in free places. The caller holds the sweep's lock, so no other fills them too."""
        with self._free.get_lock(), self._to_fill.get_lock():
            self._free.value -= count
            self._to_fill.value += count

    def leave(self) -> None:
        """Free the caller's place."""
        with self._free.get_lock():
            self._free.value += 1

    def take_requests(self) -> int:
        """Return the number of workers that were asked for since the last call."""
        with self._to_fill.get_lock():
            count, self._to_fill.value = self._to_fill.value, 0
        return int(count)


class Worker:
    """What a worker has of its job.

    Args:
        claims: the folder in which the job's workers claim their work.
        places: the job's places.
        is_first: whether it has started with the job.
    """

    def __init__(self, claims: Path, places: Places, *, is_first: bool) -> None:
        self.places, self.is_first = places, is_first
        self._claims, self._claimed = claims, set[str]()

    def claim(self, name: str) -> bool:
        """Claim the work of this name, and return whether this worker has it."""
        with contextlib.suppress(FileExistsError):
            (self._claims / name).touch(exist_ok=False)
            self._claimed.add(name)
        return name in self._claimed


def run_side_by_side(work: Callable[[Worker], int], count: int, folder: Path) -> int:
    """Call `work` in `count` processes; return 75 if one was stopped or deferred, else 1 if one failed, else 0.

    After a full disk it returns 74, so that the job is not requeued.
    The claims are kept in a temporary folder inside `folder`.
    """
    places, processes = SharedPlaces(), list[BaseProcess]()
    with StopRequest() as stop, tempfile.TemporaryDirectory(prefix=".claims-", dir=folder) as claims:

        def start(number: int, *, is_first: bool) -> None:
            for _ in range(number):
                worker = Worker(Path(claims), places, is_first=is_first)
                processes.append(_FORK.Process(target=_run_worker, args=(work, worker, os.getpid())))
                processes[-1].start()

        start(count, is_first=True)
        while running := [process.pid for process in processes if process.pid and process.is_alive()]:
            if stop.requested or any(process.exitcode == EXIT_STOPPED for process in processes):
                for pid in running:  # at every poll, because a worker that is still starting misses it
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGUSR1)
            else:
                start(places.take_requests(), is_first=False)
            time.sleep(POLL_S)
    codes = {process.exitcode for process in processes}
    if EXIT_DISK_FULL in codes:
        return EXIT_DISK_FULL
    if codes & {EXIT_STOPPED, DEFERRED}:
        return EXIT_STOPPED
    return DONE if codes == {DONE} else FAILED


def _run_worker(work: Callable[[Worker], int], worker: Worker, parent: int) -> None:
    end_with_parent(parent)
    sys.exit(work(worker))
