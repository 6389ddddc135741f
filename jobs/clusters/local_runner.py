"""The background processes of ``--cluster local``: one runner per submission, and one process per job.

python -m structlearn.jobs.clusters.local_runner queue SUBMISSION DESCRIPTOR    starts jobs as slots become free
python -m structlearn.jobs.clusters.local_runner job SUBMISSION N               trains the runs of job N

The runner outlives the command that started it, and running jobs outlive the runner: if it is killed they continue, and
pending jobs are left for ``structlearn retry``. If a job's process is killed, so are its ranks.

Pending jobs have no process. For single-rank runs the runner imports torch once and forks the jobs and runs
(``ranks/fork_server.py``). Multi-rank runs are started by mpiexec, and each rank imports torch itself.
"""

import contextlib
import json
import os
import shutil
import signal
import sys
import time
from collections import deque
from dataclasses import asdict, dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.machine.gpus import visible_devices_variable
from structlearn.hpc.machine.job_gpus import GPU_JOB_VARIABLE
from structlearn.hpc.runtime.console import format_count, print_line
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.jobs.clusters.launchers import launcher_of
from structlearn.jobs.clusters.local_queue import LocalQueue, earlier_requests
from structlearn.jobs.clusters.local_slots import HeldSlots, SlotCount, SlotPool, machine_capacity
from structlearn.jobs.ranks import fork_server
from structlearn.jobs.ranks.job_controller import JobController
from structlearn.jobs.ranks.mpi_launch import without_launcher_variables
from structlearn.jobs.scripts.launch_file import is_script_run
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.planning.run_queue import RunQueue
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

POLL_S: Final = 0.5
"""Seconds between two checks for free slots."""
HEARTBEAT_S: Final = 30.0
"""Seconds between two heartbeats, which are for other machines that see the sweep's folder."""
_RUNNER_ENV_VARIABLE: Final = "STRUCTLEARN_RUNNER_ENV"
"""Environment variable with the runner's original values, as JSON, of the variables that are overridden per job."""


@dataclass(frozen=True)
class LocalSubmission:
    """A submission to this machine, stored as a JSON file in the sweep's log folder.

    Attributes:
        name: the submission's name; its jobs are NAME_0, NAME_1, ...
        time: Unix time of the submission.
        jobs: for each job, the folders of its runs.
        resources: the resources of each run.
    """

    name: str
    time: float
    jobs: list[list[str]]
    resources: Resources

    def write(self, path: Path) -> None:
        """Write the submission to a file."""
        write_atomically(path, json.dumps(asdict(self)) + "\n")

    @classmethod
    def read(cls, path: Path) -> LocalSubmission:
        """Read a submission from its file."""
        values = json.loads(path.read_text(encoding="utf-8"))
        return cls(values["name"], values["time"], values["jobs"], Resources(**values["resources"]))

    @property
    def slots_per_job(self) -> SlotCount:
        """Slots that one job needs. A job with more ranks than there are cores takes all cores, and so runs alone."""
        needs, most = self.resources, machine_capacity()
        return SlotCount(min(needs.ranks * needs.cpus_per_rank, most.cpus), needs.ranks * needs.gpus_per_rank)

    def job_name(self, index: int) -> str:
        """Return the name of a job."""
        return f"{self.name}_{index}"

    def owns(self, index: int, run_dir: Path) -> bool:
        """Return whether a run still belongs to a job, and not to a later submission.

        Submissions are compared by time, because this one may not be in the sweep's submission log yet.
        """
        logged = [
            each for each in SweepFolder(run_dir.parent).submissions() if run_dir.name in chain(*each.jobs.values())
        ]
        return (
            not logged or logged[-1].time < self.time or run_dir.name in logged[-1].jobs.get(self.job_name(index), [])
        )


class LocalRunner:
    """Starts the jobs of a submission in order, and waits for them.

    On a stop signal it forwards the signal to running jobs, and leaves pending ones for ``structlearn retry``.

    Args:
        path: the submission file; the logs of the runner and its jobs are written next to it.
        slots: this machine's slot pool.
        queue: the submission's queue.
    """

    def __init__(self, path: Path, slots: SlotPool, queue: LocalQueue) -> None:
        self._path, self._slots, self._queue = path, slots, queue
        self._submission = LocalSubmission.read(path)
        self._waiting = deque(range(len(self._submission.jobs)))
        self._running: dict[int, fork_server.ChildProcess] = {}
        self._last_heartbeat: tuple[float, object] = (0.0, None)

    def __call__(self) -> None:
        """Start the jobs, and return when all have ended."""
        stopping = False
        with StopRequest() as stop:
            trainings = sum(not is_script_run(Path(each)) for each in chain(*self._submission.jobs))
            if self._submission.resources.ranks == 1 and trainings > 1:
                self._write_heartbeat()
                fork_server.preload_torch(self._submission.resources.cpus_per_rank)
            while self._waiting or self._running:
                self._reap_jobs()
                if stop.requested and not stopping:
                    print_line(f"received {stop.name}: stopping {format_count(len(self._running), 'job')}", sys.stdout)
                    for child in self._running.values():
                        child.send_signal(signal.SIGTERM)
                    stopping = True
                try:
                    with self._slots.locked():
                        self._schedule_jobs(start=not stopping)
                except RunError as error:  # a hanging process holds the lock; try again later
                    print_line(str(error), sys.stdout)
                self._write_heartbeat()
                self._sleep()
        with contextlib.suppress(RunError), self._slots.locked():
            shutil.rmtree(self._queue.path, ignore_errors=True)
        print_line("all jobs have ended", sys.stdout)

    def _sleep(self) -> None:
        """Sleep until a job exits or the next check for free slots is due."""
        until = time.monotonic() + POLL_S
        while time.monotonic() < until and all(child.poll() is None for child in self._running.values()):
            time.sleep(fork_server.POLL_S if self._running else POLL_S)

    def _reap_jobs(self) -> None:
        for index, child in list(self._running.items()):
            if child.poll() is not None:
                print_line(f"{self._submission.job_name(index)}: ended with {child.returncode}", sys.stdout)
                del self._running[index]

    def _schedule_jobs(self, *, start: bool) -> None:
        """Start the jobs for which slots are free. The caller must hold the slot pool's lock."""
        while self._waiting:
            index = self._waiting[0]
            if not start:
                self._queue.remove_pending(index)
            if not self._queue.is_pending(index):  # cancelled
                self._waiting.popleft()
                continue
            if len(self._running) >= self._submission.resources.parallel:
                break
            since = self._queue.request_slots(self._submission.slots_per_job)
            taken = self._slots.acquire(
                self._submission.slots_per_job, earlier_requests(self._slots, self._queue, since)
            )
            if taken is None:
                return
            self._waiting.popleft()
            self._queue.clear_request()  # other queues' waiting jobs go before this queue's next one
            self._start_job(index, taken)
        self._queue.clear_request()

    def _start_job(self, index: int, taken: HeldSlots) -> None:
        """Start a job, which inherits the locks of its slots."""
        name, running = self._submission.job_name(index), self._queue.mark_running(index)
        program = [sys.executable, "-m", "structlearn.jobs.clusters.local_runner", "job", str(self._path), str(index)]
        job_env = {
            "OMP_NUM_THREADS": str(self._submission.resources.cpus_per_rank),
            **dict.fromkeys(("CUDA_VISIBLE_DEVICES", visible_devices_variable()), ",".join(taken.gpus)),
            GPU_JOB_VARIABLE: "1" if taken.gpus else "",
        }
        env = (
            without_launcher_variables(os.environ)
            | job_env
            | {_RUNNER_ENV_VARIABLE: json.dumps({key: os.environ.get(key) for key in job_env})}
        )
        try:
            with (self._path.parent / f"{name}.log").open("ab") as file:
                child = fork_server.start_process(program, env, file, keep=(*taken.descriptors, running), bound=False)
        except OSError as error:  # no memory, or no folder; structlearn retry resumes once that is fixed
            print_line(f"{name}: cannot be started ({error})", sys.stdout)
        else:
            self._queue.write_pid(running, child.pid)
            self._running[index] = child
            cards = f", GPU(s) {','.join(taken.gpus)}" if taken.gpus else ""
            print_line(f"{name}: process {child.pid} on {format_count(len(taken.cpus), 'CPU core')}{cards}", sys.stdout)
        finally:
            taken.close()
            os.close(running)

    def _write_heartbeat(self) -> None:
        """Write a heartbeat for other machines that lists the pending and running jobs."""
        now, jobs = time.time(), {"pending": list(self._waiting), "running": list(self._running)}
        # A cancelled job is listed as pending until its turn comes: checking 10,000 files would be slow.
        before, last_jobs = self._last_heartbeat
        if jobs == last_jobs and 0 <= now - before < HEARTBEAT_S:
            return
        with contextlib.suppress(OSError):  # a full disk: the next one may be written
            write_atomically(heartbeat_path(self._path), json.dumps({"time": now, **jobs}), durable=False)
        self._last_heartbeat = now, jobs


def heartbeat_path(path: Path) -> Path:
    """Return the heartbeat file of a submission's runner."""
    return path.with_suffix(".alive")


def run_job(path: Path, index: int) -> int:
    """Train the runs of a job; return the exit code of its :class:`JobController`."""
    submission = LocalSubmission.read(path)
    run_dirs, owns_run = [Path(each) for each in submission.jobs[index]], partial(submission.owns, index)
    # Further jobs may use all GPUs, not just this one's.
    outer = os.environ | json.loads(os.environ.get(_RUNNER_ENV_VARIABLE, "{}"))
    env = {key: value for key, value in outer.items() if value is not None}
    return JobController(
        run_dirs,
        lambda run_dir: launcher_of(run_dir).local_command(run_dir, submission.resources),
        submission.job_name(index),
        owns_run=owns_run,
        run_queue=RunQueue(run_dirs, "local", submission.job_name(index), submission.resources, owns_run, env),
    )()


def main() -> None:
    """Run as the runner or as a job, depending on the first argument."""
    which, path, number = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])
    if which == "job":
        code = run_job(path, number)
        with contextlib.suppress(OSError):
            sys.stdout.flush()
        os._exit(code)  # the next job waits for the slots, and Python would take half a second to unload torch
    slots = SlotPool()
    kept = slots.pin_folder()
    runner = LocalRunner(path, slots, LocalQueue(slots.path / path.stem))
    if os.fork():  # the caller waits only for the parent, whose exit signals that the runner is up
        os._exit(0)
    runner()
    os.close(number)
    os.close(kept)


if __name__ == "__main__":
    main()
