"""Several runs at a time in one job. The job forks a worker for each, and SLURM gives each step its own devices.

1. Every worker goes through all of the job's runs, and trains those that it is the first to claim.
2. A worker restarts or gives up its own run, and then takes the next. The others do not notice.
3. If one worker is stopped, the job stops all: SLURM's warning does not reach a worker that is between two steps.
4. When all have ended, and so have saved their checkpoints, the job requeues itself.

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
from pathlib import Path
from typing import Final

from structlearn.hpc.runtime.errors import EXIT_STOPPED
from structlearn.hpc.runtime.stop_signals import StopRequest, end_with_parent
from structlearn.jobs.ranks.job_controller import DONE, FAILED

POLL_S: Final = 0.2

Claim = Callable[[str], bool]
"""Claims the work of this name, and returns whether the calling worker has it."""


def run_side_by_side(work: Callable[[Claim], int], count: int, folder: Path) -> int:
    """Call `work` in `count` processes; return 75 if one was stopped, else 1 if one failed, else 0.

    The claims are kept in a temporary folder inside `folder`.
    """
    context = multiprocessing.get_context("fork")
    with StopRequest() as stop, tempfile.TemporaryDirectory(prefix=".claims-", dir=folder) as claims:
        workers = [context.Process(target=_run_worker, args=(work, Path(claims), os.getpid())) for _ in range(count)]
        for worker in workers:
            worker.start()
        while running := [worker.pid for worker in workers if worker.pid and worker.is_alive()]:
            if stop.requested or any(worker.exitcode == EXIT_STOPPED for worker in workers):
                for pid in running:  # at every poll, because a worker that is still starting misses it
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGUSR1)
            time.sleep(POLL_S)
    codes = {worker.exitcode for worker in workers}
    if EXIT_STOPPED in codes:
        return EXIT_STOPPED
    return DONE if codes == {DONE} else FAILED


def _run_worker(work: Callable[[Claim], int], claims: Path, parent: int) -> None:
    end_with_parent(parent)
    claimed = set()

    def claim(name: str) -> bool:
        with contextlib.suppress(FileExistsError):
            (claims / name).touch(exist_ok=False)
            claimed.add(name)
        return name in claimed

    sys.exit(work(claim))
