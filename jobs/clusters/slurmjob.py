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

from structlearn.hpc.config.folder import read_status
from structlearn.hpc.errors import STOPPED, RunError
from structlearn.hpc.output import say
from structlearn.jobs.clusters.asking import ask
from structlearn.jobs.clusters.ending import cancelled_in_slurm, extension, seconds_to_train
from structlearn.jobs.clusters.slurm import submit_one
from structlearn.jobs.ranks.controller import Controller
from structlearn.jobs.sweep import jobname
from structlearn.jobs.sweep.attempts import SAME, cancelled, given_up, history
from structlearn.jobs.sweep.folder import Submission, SweepFolder
from structlearn.jobs.sweep.origin import origin
from structlearn.jobs.sweep.resources import Resources
from structlearn.jobs.sweep.states import newest_jobs
from structlearn.jobs.sweep.turns import Turns

_LEAKING: Final = ("SUBMITIT_",)
_THERE: Final = "Job is pending"
"""SLURM's error when a job to be requeued is already in the queue."""
AWAY_S: Final = 3600.0
"""Seconds to wait for SLURM's controller: jobs keep running while it is upgraded."""
AGAIN_S: Final = 5.0
"""Seconds between two polls of a controller that is down; a tenth of the outage so far, if that is longer."""
_UNREACHED: Final = "Unable to contact slurm controller"
"""SLURM's error when its controller is down (20.11 to 26.05)."""
_OVERLAP: Final = {"SLURM_OVERLAP": "1"}
"""Lets steps share the job's cores. A node that fails and returns before SLURM notices never reports that its ranks
have exited. Their step would hold the cores forever, and the next srun would wait for them. Before 20.11, sharing is
SLURM's default.
"""
_EMPTY_STEP_S: Final = 300.0
"""Timeout for an empty step. It takes 125 s if the controller restarts while srun requests it."""
_STEP_S: Final = 30.0
"""Seconds within which SLURM registers the end of a step, if the step's nodes are up."""


class SlurmJob:
    """The callable of one job: trains each run in its own step, and requeues the job on a stop signal.

    submitit pickles it and calls it once, in the batch script. If a rank is killed or a step runs out of memory, the
    script survives and restarts the run. With ranks under submitit's own srun, the script would die with them.

    Jobs may wait in the queue across an upgrade, so the module path, the class name and the attributes must not change.

    Args:
        run_dirs: the folders of the job's runs.
        resources: the resources of each run.
        mpi: srun's --mpi.
    """

    def __init__(self, run_dirs: Sequence[Path], resources: Resources, mpi: str) -> None:
        self.run_dirs, self.resources, self.mpi = list(run_dirs), resources, mpi

    def __call__(self) -> None:
        """Train the runs, and exit with the job's exit code."""
        name = job_name(os.environ)
        self.claim(name)
        run_dirs, mine = self.runs(name), partial(self.owns, name)
        pass_over_steps(run_dirs, name, int(os.environ.get("SLURM_RESTART_COUNT", "0")))
        environment = self.environment(os.environ)
        code = Controller(
            run_dirs, self.command, name, environment, turns=Turns(run_dirs, "slurm", name, self.resources, mine),
            mine=mine, sound=lambda: no_step_left(name),
            seconds=seconds_to_train(self.resources), extension=lambda: extension(self.resources), outage=Outages(),
        )()  # fmt: skip
        if code == STOPPED and self.left(name) and not cancelled_in_slurm():
            self.go_on(name)
        sys.exit(code)

    @property
    def folder(self) -> SweepFolder:
        """The sweep's folder."""
        return SweepFolder(self.run_dirs[0].parent)

    def claim(self, name: str) -> None:
        """Add this job to the submission log if the submitting command died first. Skip runs that have another job."""
        if any(name in each.jobs for each in self.folder.submissions()):
            return
        made = origin()
        with self.folder.locked():
            submissions = self.folder.submissions()
            if not any(name in each.jobs for each in submissions):
                known = newest_jobs(submissions)
                runs = [run_dir.name for run_dir in self.run_dirs if run_dir.name not in known]
                self.folder.note(Submission(time.time(), "slurm", {name: runs}, made))

    def runs(self, name: str) -> list[Path]:
        """Return the promoted runs that this job has taken, newest first, followed by those it was submitted with."""
        folder = self.folder
        noted = [folder.run_dir(run) for each in reversed(folder.submissions()) for run in each.jobs.get(name, ())]
        return list(dict.fromkeys([*noted, *self.run_dirs]))

    def owns(self, name: str, run_dir: Path) -> bool:
        """Return whether this job is the most recent one for a run."""
        return newest_jobs(self.folder.submissions()).get(run_dir.name) == ("slurm", name)

    def left(self, name: str) -> list[Path]:
        """Return the runs that this job still has to train."""
        mine = [run_dir for run_dir in self.runs(name) if self.owns(name, run_dir)]
        pasts = {run_dir: history(run_dir) for run_dir in mine if read_status(run_dir).get("state") != "done"}
        return [run_dir for run_dir, past in pasts.items() if not cancelled(past) and not given_up(past)]

    def go_on(self, job: str) -> None:
        """Requeue this job, which terminates this process. If requeueing is forbidden, submit a new job instead.

        Args:
            job: the job's name. Not SLURM_JOB_ID: the last task of an array has the array's id, so the whole array
                would be requeued, including its running and finished jobs.

        Raises:
            RunError: neither is allowed; ``structlearn retry`` can resume the runs from the login node.
        """
        try:
            requeue(job)
        except RunError as error:
            say(f"structlearn: {error}; so a new job is made", sys.stderr)
            with self.folder.locked():
                rest = SlurmJob(self.left(job), self.resources, self.mpi)
                runs = [run_dir.name for run_dir in rest.run_dirs]
                folder = self.folder
                name = submit_one(rest, self.resources, folder.logs, folder.path.name)
                folder.note(Submission(time.time(), "slurm", {name: runs}, origin()))

    def start(self, run_dir: Path) -> list[str]:
        """Wait until SLURM's controller responds, and return :meth:`command`. This costs one request."""
        wait_for_controller()
        return self.command(run_dir)

    def command(self, run_dir: Path) -> list[str]:
        """Return the srun command that starts a run's ranks."""
        return [*self.step(), sys.executable, "-m", "structlearn.hpc.rank", str(run_dir), "--progress", "plain"]

    def step(self) -> list[str]:
        """Return srun and its options, without the program to run."""
        needs = self.resources
        step = [
            "srun", f"--ntasks={needs.ranks}", f"--nodes={needs.nodes}", f"--cpus-per-task={needs.cpus_per_rank}",
            f"--mpi={self.mpi}", "--kill-on-bad-exit=1", "--unbuffered",
        ]  # fmt: skip
        if needs.gpus_per_rank:
            step.append(f"--gpus-per-task={needs.gpus_per_rank}")  # each task sees its own: srun's manual, --gpu-bind
        return step

    def environment(self, outer: Mapping[str, str]) -> dict[str, str]:
        """Return the ranks' environment."""
        kept = {key: value for key, value in outer.items() if not key.startswith(_LEAKING)}
        return kept | _OVERLAP | {"OMP_NUM_THREADS": str(self.resources.cpus_per_rank)}


class Outages:
    """Distinguishes attempts that failed because SLURM's controller was down from failures of the run itself."""

    def __init__(self) -> None:
        self._unconfirmed = 0

    def __call__(self, said: str) -> bool:
        """Wait for the controller, and return whether it was down when srun exited with this message."""
        if wait_for_controller():
            return True
        if _UNREACHED not in said:
            return False
        self._unconfirmed += 1  # either it has just come back, or srun can never reach it
        return self._unconfirmed <= SAME


def job_name(environ: Mapping[str, str]) -> str:
    """Return the name of this process's job: 12, 12_3 in an array, or 12_3@beta with its cluster."""
    return jobname.own(environ)


def pass_over_steps(run_dirs: Sequence[Path], job: str, restarts: int) -> None:
    """Run empty steps to skip the step ids that the job used before it was requeued.

    MPICH names its shared memory by job and step id, and SLURM counts steps from 0 again after a requeue. If the ranks
    of a step were killed, a new step with the same id would find the stale memory, and abort or hang.
    """
    known = sum(attempt.job == job for run_dir in run_dirs for attempt in history(run_dir))
    for _ in range(known + restarts if restarts else 0):
        with contextlib.suppress(subprocess.TimeoutExpired):
            subprocess.run(
                ("srun", "--nodes=1", "--ntasks=1", "true"),  # noqa: S607
                env=os.environ | _OVERLAP, check=False, timeout=_EMPTY_STEP_S,
            )  # fmt: skip


def requeue(job: str) -> None:
    """Requeue a running job, which terminates this process. Wait for the controller if it is down.

    Raises:
        RunError: SLURM refuses.
    """
    until = time.monotonic() + AWAY_S
    while True:
        try:
            ask("scontrol", "requeue", jobname.split(job)[0])
        except RunError as error:
            if _THERE in str(error):  # it was preempted meanwhile
                return
            if time.monotonic() > until or not wait_for_controller():
                raise
        else:
            return


def wait_for_controller() -> bool:
    """Wait until the controller responds; return whether it was down and has come back."""
    began, away = time.monotonic(), False
    while not answers():
        away, waited = True, time.monotonic() - began
        if waited > AWAY_S:
            return False
        time.sleep(max(AGAIN_S, waited / 10))
    return away


def answers() -> bool:
    """Return whether the controller responds. Given a single job id, squeue loads no other jobs (20.11 to 26.05)."""
    try:
        ask("squeue", "--noheader", f"--jobs={os.environ.get('SLURM_JOB_ID', '')}")
    except RunError as error:  # squeue is missing, or knows neither these options nor the job: do not wait
        return any(word in str(error) for word in ("not found", "option", "Invalid job id"))
    return True


def no_step_left(job: str) -> bool:
    """Wait until SLURM lists no step of a job; return False if one remains, which means that a node was lost.

    The next step would wait for the remaining one, and SLURM does not notice the loss if the node came back quickly.
    ``squeue --steps`` is avoided because it loads the steps of all jobs, whichever are named (20.11 to 26.05).
    """
    until, pause = time.monotonic() + _STEP_S, 1.0
    while True:
        try:
            steps = ask("scontrol", "--oneliner", "show", "step", jobname.split(job)[0])
        except RunError:  # slurmctld is being restarted, perhaps; srun waits for it, too
            return True
        if not re.search(r"^StepId=\S+\.\d+ ", steps, re.MULTILINE):
            return True
        if (left := until - time.monotonic()) <= 0:
            return False
        time.sleep(min(pause, left))
        pause *= 2
