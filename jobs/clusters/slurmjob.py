"""What runs inside a SLURM job: each run is an srun step, and the job requeues itself with the remaining runs.

A thousand jobs may start together, and squeue's manual warns against polling. So a job whose runs succeed sends SLURM's
controller no requests except those of srun. After a failure or a stop, it queries only its own state.
"""

import contextlib
import os
import re
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import EXIT_STOPPED, RunError
from structlearn.jobs.clusters.launchers import launcher_of
from structlearn.jobs.clusters.slurm import submit_job
from structlearn.jobs.clusters.slurm_cli import SlurmCommandError, run_slurm_command
from structlearn.jobs.clusters.slurm_time_limit import (
    extra_seconds,
    has_reached_time_limit,
    is_job_cancelled,
    seconds_to_train,
)
from structlearn.jobs.ranks.job_controller import JobController
from structlearn.jobs.sweep.attempts import MAX_REPEATED_FAILURES, has_given_up, is_cancelled, read_attempts
from structlearn.jobs.sweep.job_names import current_job_name, split_job_name
from structlearn.jobs.sweep.provenance import collect_provenance
from structlearn.jobs.sweep.resources import Resources
from structlearn.jobs.sweep.run_queue import RunQueue
from structlearn.jobs.sweep.run_states import newest_jobs
from structlearn.jobs.sweep.sweep_folder import Submission, SweepFolder

_HIDDEN_PREFIXES: Final = ("SUBMITIT_",)
_ALREADY_PENDING: Final = "Job is pending"
"""SLURM's error when a job to be requeued is already in the queue."""
MAX_OUTAGE_S: Final = 3600.0
"""Seconds to wait for SLURM's controller: jobs keep running while it is upgraded."""
OUTAGE_POLL_S: Final = 5.0
"""Seconds between two polls of a controller that is down; a tenth of the outage so far, if that is longer."""
_CONTROLLER_UNREACHABLE: Final = "Unable to contact slurm controller"
"""SLURM's error when its controller is down (20.11 to 26.05)."""
_OVERLAP: Final = {"SLURM_OVERLAP": "1"}
"""Lets steps share the job's cores. A node that fails and returns before SLURM notices never reports that its ranks
have exited. Their step would hold the cores forever, and the next srun would wait for them. Before 20.11, sharing is
SLURM's default.
"""
_EMPTY_STEP_S: Final = 300.0
"""Timeout for an empty step. It takes 125 s if the controller restarts while srun requests it."""
_STEP_END_S: Final = 30.0
"""Seconds within which SLURM registers the end of a step, if the step's nodes are up."""


class SlurmJob:
    """The callable of one job: trains each run in its own step, and requeues the job on a stop signal.

    submitit pickles it and calls it once, in the batch script. If a rank is killed or a step runs out of memory, the
    script survives and restarts the run. With ranks under submitit's own srun, the script would die with them.

    Jobs may wait in the queue across an upgrade, so the module path, the class name and the attributes must not change.

    Args:
        run_dirs: the folders of the job's runs.
        resources: the resources of each run.
        mpi: srun's --mpi; empty for the site's default.
    """

    def __init__(self, run_dirs: Sequence[Path], resources: Resources, mpi: str) -> None:
        self.run_dirs, self.resources, self.mpi = list(run_dirs), resources, mpi

    def __call__(self) -> None:
        """Train the runs, and exit with the job's exit code."""
        name = current_job_name(os.environ)
        self.ensure_registered(name)
        run_dirs, owned = self.assigned_runs(name), partial(self.owns, name)
        skip_used_step_ids(run_dirs, name, int(os.environ.get("SLURM_RESTART_COUNT", "0")))
        environment = self.environment(os.environ)
        code = JobController(
            run_dirs, self.command, name, environment, outage=OutageDetector(),
            run_queue=RunQueue(run_dirs, "slurm", name, self.resources, owned),
            owns_run=owned, is_healthy=lambda: wait_for_steps(name),
            seconds=seconds_to_train(self.resources), extension=lambda: extra_seconds(self.resources),
            reached_time_limit=lambda: has_reached_time_limit(self.resources),
        )()  # fmt: skip
        if code == EXIT_STOPPED and self.remaining_runs(name) and not is_job_cancelled():
            self.requeue_or_resubmit(name)
        sys.exit(code)

    @property
    def folder(self) -> SweepFolder:
        """The sweep's folder."""
        return SweepFolder(self.run_dirs[0].parent)

    def ensure_registered(self, name: str) -> None:
        """Add this job to the submission log if the submitting command died first. Skip runs that have another job."""
        if any(name in each.jobs for each in self.folder.submissions()):
            return
        provenance = collect_provenance()
        with self.folder.locked():
            submissions = self.folder.submissions()
            if not any(name in each.jobs for each in submissions):
                known = newest_jobs(submissions)
                runs = [run_dir.name for run_dir in self.run_dirs if run_dir.name not in known]
                self.folder.append_submission(Submission(time.time(), "slurm", {name: runs}, provenance))

    def assigned_runs(self, name: str) -> list[Path]:
        """Return the promoted runs that this job has taken, newest first, followed by those it was submitted with."""
        folder = self.folder
        logged = [folder.run_dir(run) for each in reversed(folder.submissions()) for run in each.jobs.get(name, ())]
        return list(dict.fromkeys([*logged, *self.run_dirs]))

    def owns(self, name: str, run_dir: Path) -> bool:
        """Return whether this job is the most recent one for a run."""
        return newest_jobs(self.folder.submissions()).get(run_dir.name) == ("slurm", name)

    def remaining_runs(self, name: str) -> list[Path]:
        """Return the runs that this job still has to train."""
        owned = [run_dir for run_dir in self.assigned_runs(name) if self.owns(name, run_dir)]
        histories = {
            run_dir: read_attempts(run_dir) for run_dir in owned if read_status(run_dir).get("state") != "done"
        }
        return [
            run_dir
            for run_dir, attempts in histories.items()
            if not is_cancelled(attempts) and not has_given_up(attempts)
        ]

    def requeue_or_resubmit(self, job: str) -> None:
        """Requeue this job, which terminates this process. If requeueing is forbidden, submit a new job instead.

        Args:
            job: the job's name. Not SLURM_JOB_ID: the last task of an array has the array's id, so the whole array
                would be requeued, including its running and finished jobs.

        Raises:
            RunError: neither is allowed; ``structlearn retry`` can resume the runs from the login node.
        """
        try:
            requeue_job(job)
        except RunError as error:
            print_notice(f"{error}; submitting a new job instead")
            with self.folder.locked():
                rest = SlurmJob(self.remaining_runs(job), self.resources, self.mpi)
                runs = [run_dir.name for run_dir in rest.run_dirs]
                folder = self.folder
                name = submit_job(rest, self.resources, folder.logs, folder.path.name)
                folder.append_submission(Submission(time.time(), "slurm", {name: runs}, collect_provenance()))

    def command(self, run_dir: Path) -> list[str]:
        """Return the command that starts a run's ranks."""
        return launcher_of(run_dir).slurm_command(run_dir, self.resources, self.mpi)

    def environment(self, outer: Mapping[str, str]) -> dict[str, str]:
        """Return the ranks' environment."""
        kept = {key: value for key, value in outer.items() if not key.startswith(_HIDDEN_PREFIXES)}
        return kept | _OVERLAP | {"OMP_NUM_THREADS": str(self.resources.cpus_per_rank)}


class OutageDetector:
    """Distinguishes attempts that failed because SLURM's controller was down from failures of the run itself."""

    def __init__(self) -> None:
        self._unconfirmed = 0

    def __call__(self, message: str) -> bool:
        """Wait for the controller, and return whether it was down when srun exited with this message."""
        if wait_for_controller():
            return True
        if _CONTROLLER_UNREACHABLE not in message:
            return False
        self._unconfirmed += 1  # either it has just come back, or srun can never reach it
        return self._unconfirmed <= MAX_REPEATED_FAILURES


def skip_used_step_ids(run_dirs: Sequence[Path], job: str, restarts: int) -> None:
    """Run empty steps to skip the step ids that the job used before it was requeued.

    MPICH names its shared memory by job and step id, and SLURM counts steps from 0 again after a requeue. If the ranks
    of a step were killed, a new step with the same id would find the stale memory, and abort or hang.
    """
    known = sum(attempt.job == job for run_dir in run_dirs for attempt in read_attempts(run_dir))
    for _ in range(known + restarts if restarts else 0):
        with contextlib.suppress(subprocess.TimeoutExpired):
            subprocess.run(
                ("srun", "--nodes=1", "--ntasks=1", "true"),  # noqa: S607
                env=os.environ | _OVERLAP, check=False, timeout=_EMPTY_STEP_S,
            )  # fmt: skip


def requeue_job(job: str) -> None:
    """Requeue a running job, which terminates this process. Wait for the controller if it is down.

    Raises:
        RunError: SLURM refuses.
    """
    until = time.monotonic() + MAX_OUTAGE_S
    while True:
        try:
            run_slurm_command("scontrol", "requeue", split_job_name(job)[0])
        except SlurmCommandError as error:
            if _ALREADY_PENDING in error.problem:  # it was preempted meanwhile
                return
            if time.monotonic() > until or not wait_for_controller():
                raise
        else:
            return


def wait_for_controller() -> bool:
    """Wait until the controller responds; return whether it was down and has come back."""
    began, away = time.monotonic(), False
    while not is_controller_up():
        away, waited = True, time.monotonic() - began
        if waited > MAX_OUTAGE_S:
            return False
        time.sleep(max(OUTAGE_POLL_S, waited / 10))
    return away


def is_controller_up() -> bool:
    """Return whether the controller responds. Given a single job id, squeue loads no other jobs (20.11 to 26.05)."""
    try:
        run_slurm_command("squeue", "--noheader", f"--jobs={os.environ.get('SLURM_JOB_ID', '')}")
    except SlurmCommandError as error:  # squeue is broken, or knows neither these options nor the job: do not wait
        return any(word in error.problem for word in ("not found", "option", "Invalid job id"))
    except RunError:  # squeue is missing
        pass
    return True


def wait_for_steps(job: str) -> bool:
    """Wait until SLURM lists no step of a job; return False if one remains, which means that a node was lost.

    The next step would wait for the remaining one, and SLURM does not notice the loss if the node came back quickly.
    ``squeue --steps`` is avoided because it loads the steps of all jobs, whichever are named (20.11 to 26.05).
    """
    until, pause = time.monotonic() + _STEP_END_S, 1.0
    while True:
        try:
            steps = run_slurm_command("scontrol", "--oneliner", "show", "step", split_job_name(job)[0])
        except RunError:  # slurmctld is being restarted, perhaps; srun waits for it, too
            return True
        if not re.search(r"^StepId=\S+\.\d+ ", steps, re.MULTILINE):
            return True
        if (left := until - time.monotonic()) <= 0:
            return False
        time.sleep(min(pause, left))
        pause *= 2
