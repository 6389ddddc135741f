"""What runs inside a SLURM job: each run is an srun step, and the job requeues itself with the remaining runs.

A thousand jobs may start together, and squeue's manual warns against polling. So a job whose runs succeed sends SLURM's
controller no requests except those of srun. After a failure or a stop, it queries only its own state, and that of
the nodes if a run on several has failed.

The job finds out how much time is left, and whether a user has cancelled it.
SLURM sends the ``--signal`` signal once, up to 60 s early, and only to the steps running at that moment (sbatch's
manual and slurmctld's source, 20.11 to 26.05). Ranks that start later miss it, so the job also tracks the time itself.
"""

import contextlib
import math
import os
import re
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from structlearn.hpc.config.sections.durations import parse_seconds
from structlearn.hpc.machine.job_gpus import GPU_JOB_VARIABLE
from structlearn.hpc.machine.thread_binding import unset_binding_variables
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import EXIT_STOPPED, RunError
from structlearn.jobs.clusters.gpu_request import count_job_gpus
from structlearn.jobs.clusters.launchers import launcher_of
from structlearn.jobs.clusters.lost_nodes import describe_lost_nodes
from structlearn.jobs.clusters.rank_environment import PythonStartError, check_rank_environment
from structlearn.jobs.clusters.side_by_side import Worker, run_side_by_side
from structlearn.jobs.clusters.slurm import submit_job
from structlearn.jobs.clusters.slurm_cli import SUBMIT_ENVIRONMENT_VARIABLE, SlurmCommandError, run_slurm_command
from structlearn.jobs.ranks import probes
from structlearn.jobs.ranks.job_controller import DEFERRED, STOP_SIGNAL_CODES, JobController
from structlearn.jobs.scripts.program_check import CHOSEN_PYTHON_VARIABLE
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.planning.run_queue import Places, RunQueue
from structlearn.jobs.sweep.state.attempts import MAX_REPEATED_FAILURES, has_given_up, is_cancelled, read_attempts
from structlearn.jobs.sweep.state.disk_room import EXIT_DISK_FULL, is_disk_full_error, report_full_disk
from structlearn.jobs.sweep.state.job_names import current_job_name, split_job_name
from structlearn.jobs.sweep.state.provenance import collect_provenance
from structlearn.jobs.sweep.state.run_states import newest_jobs
from structlearn.jobs.sweep.state.sweep_folder import Submission, SweepFolder

_HIDDEN_PREFIXES: Final = ("SUBMITIT_", "SLURM_OVERLAP", SUBMIT_ENVIRONMENT_VARIABLE)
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
SLURM's default. Runs side by side must not share.
"""
_EMPTY_STEP_S: Final = 300.0
"""Timeout for an empty step. It takes 125 s if the controller restarts while srun requests it."""
_STEP_END_S: Final = 30.0
"""Seconds within which SLURM registers the end of a step, if the step's nodes are up."""
MIN_TRAINING_S: Final = 60.0
"""Minimum training time of a job in seconds, capped at half of its remaining time. Without it, a job with a long setup
would be requeued forever without training a single step.
"""
_QUERY_TIMEOUT_S: Final = 5.0
"""Timeout for a SLURM query. It is short because the time for the last checkpoint is running out meanwhile."""
_EARLY_SIGNAL_S: Final = 60.0
_SLACK_S: Final = 10.0
"""Seconds by which SLURM's clock for a job may differ from the job's own before the limit counts as changed."""


class SlurmJob:
    """The callable of one job: trains each run in its own step, and requeues the job on a stop signal.

    submitit pickles it and calls it once, in the batch script. If a rank is killed or a step runs out of memory, the
    script survives and restarts the run. With ranks under submitit's own srun, the script would die with them.

    Jobs may wait in the queue across an upgrade, so the module path, the class name and the attributes must not change.

    Args:
        run_dirs: the folders of the job's runs.
        resources: the resources of each run.
        mpi: srun's --mpi; empty for the site's default; `CHOSEN_IN_JOB` if the job is to choose it.
    """

    def __init__(self, run_dirs: Sequence[Path], resources: Resources, mpi: str) -> None:
        self.run_dirs, self.resources, self.mpi = list(run_dirs), resources, mpi

    def __call__(self) -> None:
        """Train the runs, and exit with the job's exit code."""
        unset_binding_variables()
        try:
            code = self.run(current_job_name(os.environ))
        except (RunError, OSError) as error:  # outside of any run, as with the folder for the workers' claims
            if not is_disk_full_error(error):
                raise
            report_full_disk(self.folder, error)
            code = EXIT_DISK_FULL
        sys.exit(code)

    def run(self, name: str) -> int:
        """Train the runs, requeue the job if it was stopped, and return its exit code."""
        self.ensure_registered(name)
        run_dirs, count = self.assigned_runs(name), self.resources.side_by_side
        skip_used_step_ids(run_dirs, name, count * int(os.environ.get("SLURM_RESTART_COUNT", "0")))
        code = self.check_environment()
        if not code:
            train = partial(self.train, name, time.monotonic() + seconds_to_train(self.resources))
            code = run_side_by_side(train, count, self.folder.metadata) if count > 1 else train(None)
        if code == EXIT_STOPPED and self.remaining_runs(name) and not is_job_cancelled():
            self.requeue_or_resubmit(name)
        return code

    def check_environment(self) -> int:
        """Check the ranks' environment and choose srun's --mpi; return 0, or the exit code that ends the job."""
        is_outage = OutageDetector()
        while True:
            try:
                self.mpi = check_rank_environment(self.resources, self.mpi, self.folder.path)
            except RunError as error:
                if isinstance(error, PythonStartError):
                    if error.code in STOP_SIGNAL_CODES:
                        return EXIT_STOPPED
                    if is_outage(str(error)):
                        continue
                print_notice(str(error))
                return error.exit_code
            return 0

    def train(self, name: str, deadline: float, worker: Worker | None) -> int:
        """Train runs one after another until the deadline; side by side, only those that this worker claims."""
        run_dirs = self.assigned_runs(name)

        def owned(run_dir: Path) -> bool:
            if not self.owns(name, run_dir):
                return False
            if worker is None:
                return True
            # Each promotion is logged as a submission, and may go to another worker.
            turn = sum(run_dir.name in submission.jobs.get(name, ()) for submission in self.folder.submissions())
            return worker.claim(f"{run_dir.name}-{turn}")

        places = worker.places if worker else Places()
        code = JobController(
            run_dirs, self.command, name, self.environment(os.environ), outage=OutageDetector(),
            run_queue=RunQueue(run_dirs, "slurm", name, self.resources, owned, places=places),
            owns_run=owned, is_healthy=lambda run_dir: wait_for_steps(name, run_dir.name if worker else ""),
            seconds=deadline - time.monotonic(), extension=lambda: extra_seconds(self.resources),
            reached_time_limit=lambda: has_reached_time_limit(self.resources), lost_nodes=describe_lost_nodes,
            is_fresh=worker is None or worker.is_first,
        )()  # fmt: skip
        # A worker's stop would stop the others, which may not be able to save either.
        return EXIT_STOPPED if code == DEFERRED and worker is None else code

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
        if self.resources.side_by_side == 1:
            kept |= _OVERLAP
        else:
            kept.pop("MASTER_PORT", None)  # the ranks of different runs would meet at one port
        if count_job_gpus(self.resources):
            kept[GPU_JOB_VARIABLE] = "1"
        if self.resources.python:
            kept[CHOSEN_PYTHON_VARIABLE] = "1"
        return kept | {"OMP_NUM_THREADS": str(self.resources.cpus_per_rank)}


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


def skip_used_step_ids(run_dirs: Sequence[Path], job: str, unlogged: int) -> None:
    """Run empty steps to skip the step ids that the job used before it was requeued.

    MPICH names its shared memory by job and step id, and SLURM counts steps from 0 again after a requeue. If the ranks
    of a step were killed, a new step with the same id would find the stale memory, and abort or hang.
    `unlogged` is the number of steps that may have died with the job; 0 at its first start.
    """
    known = sum(attempt.job == job for run_dir in run_dirs for attempt in read_attempts(run_dir))
    for _ in range(known + unlogged if unlogged else 0):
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


def wait_for_steps(job: str, step_name: str = "") -> bool:
    """Wait until SLURM lists no step of a job; return False if one remains, which means that a node was lost.

    The next step would wait for the remaining one, and SLURM does not notice the loss if the node came back quickly.
    ``squeue --steps`` is avoided because it loads the steps of all jobs, whichever are named (20.11 to 26.05).
    With a `step_name`, only steps of that name count.
    """
    until, pause = time.monotonic() + _STEP_END_S, 1.0
    while True:
        try:
            steps = run_slurm_command("scontrol", "--oneliner", "show", "step", split_job_name(job)[0])
        except RunError:  # slurmctld is being restarted, perhaps; srun waits for it, too
            return True
        if not re.search(rf"^StepId=\S+\.\d+ .*{re.escape(step_name)}", steps, re.MULTILINE):
            return True
        if (left := until - time.monotonic()) <= 0:
            return False
        time.sleep(min(pause, left))
        pause *= 2


def seconds_to_train(resources: Resources) -> float:
    """Return the seconds from now until the job has to signal its ranks to stop."""
    left = _seconds_left(resources)
    if left <= resources.signal_s:
        print_notice(
            f"the job has {left:.0f} s left after its setup, less than resources.signal_s "
            f"({resources.signal_s}); it trains only briefly, so raise resources.timeout_min"
        )
    return max(left - resources.signal_s, min(MIN_TRAINING_S, left / 2))


def extra_seconds(resources: Resources) -> float:
    """Query how much longer the job may train: its time limit may have been raised, or it may have been suspended."""
    more = _query_seconds_left() - resources.signal_s
    return more if more > _SLACK_S else 0.0


def has_reached_time_limit(resources: Resources) -> bool:
    """Query whether this job is so near its time limit that SLURM may have sent its signal, and is not preempted."""
    job = _query_job_fields()
    if not job or job.get("PreemptTime", "None") != "None":
        return False
    return _parse_seconds_left(job) <= resources.signal_s + _EARLY_SIGNAL_S + _SLACK_S


def is_job_cancelled() -> bool:
    """Query whether a user has cancelled this job. ``scontrol requeue`` would revive even a cancelled job.

    A job that is being terminated is COMPLETING, whatever the cause. A time limit sets Reason and a preemption sets
    PreemptTime; scancel sets neither (20.11 to 26.05). A job that SLURM has already requeued may look the same, and
    needs no action either.
    """
    job = _query_job_fields()
    unexplained = job.get("Reason") == job.get("PreemptTime", "None") == "None"
    return unexplained and job.get("JobState") in {"COMPLETING", "CANCELLED"}


def _seconds_left(resources: Resources) -> float:
    """Return the seconds until the job's time limit, without querying SLURM if possible.

    SLURM_JOB_END_TIME exists since 23.02. On older versions, the job is assumed to have the time it requested, counted
    from the start of its batch script, unless ``--time-min`` let SLURM choose.
    """
    limit, end = 60.0 * resources.timeout_min, os.environ.get("SLURM_JOB_END_TIME", "")
    if end.isdecimal():
        left = int(end) - time.time()
    elif {"time-min", "time_min"} & resources.sbatch.keys():
        left = _query_seconds_left()
    else:
        left = limit - _script_age()
    return left if left > 0 else _query_seconds_left() or limit  # a running job cannot be past its limit


def _script_age() -> float:
    """Return the seconds since the batch script started; 0 if its process is not visible, as in a container.

    The script leads the job's process group, and its file is called slurm_script (20.11 to 26.05).
    """
    leader = Path("/proc", str(os.getpgrp()))
    try:
        if b"/slurm_script\0" not in (leader / "cmdline").read_bytes():
            return 0.0
        ticks = int((leader / "stat").read_bytes().rpartition(b")")[2].split()[19])  # starttime in proc(5)
    except OSError:
        return 0.0
    return time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")


def _query_seconds_left() -> float:
    """Query the seconds until the job's time limit; 0 if SLURM does not report them."""
    return _parse_seconds_left(_query_job_fields())


def _parse_seconds_left(job: dict[str, str]) -> float:
    if job.get("TimeLimit") == "UNLIMITED":
        return math.inf
    try:  # unlike EndTime, these depend neither on a time zone nor on SLURM_TIME_FORMAT
        return max(0.0, float(parse_seconds(job["TimeLimit"]) - parse_seconds(job["RunTime"])))
    except KeyError, ValueError:
        return 0.0


def _query_job_fields() -> dict[str, str]:
    """Return the fields of ``scontrol show job`` for this job, with one request; empty if SLURM does not respond."""
    number = os.environ.get("SLURM_JOB_ID", "")
    for line in probes.run_with_timeout(
        ("scontrol", "--oneliner", "show", "job", number), _QUERY_TIMEOUT_S
    ).out.splitlines():
        if line.startswith(f"JobId={number} "):  # an array's last task has the array's id, which lists all tasks
            words = line.partition(" UserId=")[2].split()  # user-supplied text precedes and follows SLURM's fields
            return {key: value for key, _, value in (word.partition("=") for word in reversed(words))}
    return {}
