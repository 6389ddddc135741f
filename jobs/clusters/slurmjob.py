"""The work of a SLURM job: each run is a step of its own, and the job is requeued with the runs that are left.

A thousand jobs may start together, and squeue's manual warns against loops of requests. So a job whose runs go well
sends SLURM's controller no request but srun's own. After a failure or a stop it asks about itself alone.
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
"""SLURM's error for a job that is in the queue already."""
AWAY_S: Final = 3600.0
"""Seconds to wait for SLURM's controller: jobs go on while it is upgraded."""
AGAIN_S: Final = 5.0
"""Seconds between two questions to a controller that is away; a tenth of its absence, if that is more."""
_UNREACHED: Final = "Unable to contact slurm controller"
"""SLURM's error for a controller that is away (20.11 to 26.05)."""
_OVERLAP: Final = {"SLURM_OVERLAP": "1"}
"""Setting that lets steps share the job's cores. If a node was lost, and is back before SLURM has noticed, it never
reports that its ranks have ended. Their step holds the cores for ever, and srun would wait for them before the next
step. SLURM before 20.11 shares them by itself."""
_EMPTY_STEP_S: Final = 300.0
"""Seconds that a step that does nothing may take. If the controller restarts while srun asks for it, it takes 125 s."""
_STEP_S: Final = 30.0
"""Seconds in which SLURM notes the end of a step, if its nodes are up."""


class SlurmJob:
    """The function of one job: it makes the job's runs, each in its own step, and requeues the job if told to stop.

    submitit pickles it, and calls it once, in the batch script. If a rank is killed or a step runs out of memory, the
    script survives, and starts the run again. Ranks under submitit's own srun would end the script, too.

    Args:
        run_dirs: the folders of the job's runs.
        resources: the resources of each run.
        mpi: srun's --mpi.
    """

    def __init__(self, run_dirs: Sequence[Path], resources: Resources, mpi: str) -> None:
        self.run_dirs, self.resources, self.mpi = list(run_dirs), resources, mpi

    def __call__(self) -> None:
        """Make the runs, and exit with the job's code."""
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
        """Note this job if the command that submitted it died before it could. Leave out runs with another job."""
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
        """Return the promoted runs that this job has taken, newest first, and then its own."""
        folder = self.folder
        noted = [folder.run_dir(run) for each in reversed(folder.submissions()) for run in each.jobs.get(name, ())]
        return list(dict.fromkeys([*noted, *self.run_dirs]))

    def owns(self, name: str, run_dir: Path) -> bool:
        """Return whether this job is the newest of a run."""
        return newest_jobs(self.folder.submissions()).get(run_dir.name) == ("slurm", name)

    def left(self, name: str) -> list[Path]:
        """Return the runs that this job has still to make."""
        mine = [run_dir for run_dir in self.runs(name) if self.owns(name, run_dir)]
        pasts = {run_dir: history(run_dir) for run_dir in mine if read_status(run_dir).get("state") != "done"}
        return [run_dir for run_dir, past in pasts.items() if not cancelled(past) and not given_up(past)]

    def go_on(self, job: str) -> None:
        """Requeue this job with the runs that are left, which ends it here. If that is forbidden, submit a new job.

        Args:
            job: the job's name. Not SLURM_JOB_ID: an array's last task has the id of the array, and the whole array
                would be requeued, with its running and finished jobs.

        Raises:
            RunError: neither is allowed; ``structlearn retry`` continues from the login node.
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
        """Wait until SLURM's controller answers, and return :meth:`command`. This costs a request."""
        wait_for_controller()
        return self.command(run_dir)

    def command(self, run_dir: Path) -> list[str]:
        """Return the srun command that starts a run's ranks."""
        return [*self.step(), sys.executable, "-m", "structlearn.hpc.rank", str(run_dir), "--progress", "plain"]

    def step(self) -> list[str]:
        """Return the srun command that starts ranks, without their program."""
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
    """Tells a start that failed because SLURM's controller was away from a failure of the run."""

    def __init__(self) -> None:
        self._unconfirmed = 0

    def __call__(self, said: str) -> bool:
        """Wait for the controller, and return whether it was away when srun ended with these words."""
        if wait_for_controller():
            return True
        if _UNREACHED not in said:
            return False
        self._unconfirmed += 1  # it has just come back, unless srun never reaches it
        return self._unconfirmed <= SAME


def job_name(environ: Mapping[str, str]) -> str:
    """Return the name of this process's job: 12, 12_3 in an array, or 12_3@beta with its cluster."""
    return jobname.own(environ)


def pass_over_steps(run_dirs: Sequence[Path], job: str, restarts: int) -> None:
    """Use up the numbers of the steps that the job had before it was requeued.

    MPICH names its shared memory by the numbers of job and step, and SLURM counts steps from 0 again. If the ranks of a
    step were killed, those of a new step with the same number would find the old memory, and abort or hang.
    """
    known = sum(attempt.job == job for run_dir in run_dirs for attempt in history(run_dir))
    for _ in range(known + restarts if restarts else 0):
        with contextlib.suppress(subprocess.TimeoutExpired):
            subprocess.run(
                ("srun", "--nodes=1", "--ntasks=1", "true"),  # noqa: S607
                env=os.environ | _OVERLAP, check=False, timeout=_EMPTY_STEP_S,
            )  # fmt: skip


def requeue(job: str) -> None:
    """Requeue a running job, which ends it here. If the controller does not answer, wait for it.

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
    """Wait until the controller answers; return whether it was away, and is back."""
    began, away = time.monotonic(), False
    while not answers():
        away, waited = True, time.monotonic() - began
        if waited > AWAY_S:
            return False
        time.sleep(max(AGAIN_S, waited / 10))
    return away


def answers() -> bool:
    """Return whether the controller answers. With a single job's number, squeue loads no others (20.11 to 26.05)."""
    try:
        ask("squeue", "--noheader", f"--jobs={os.environ.get('SLURM_JOB_ID', '')}")
    except RunError as error:  # squeue is missing, or knows neither these options nor the job: do not wait
        return any(word in str(error) for word in ("not found", "option", "Invalid job id"))
    return True


def no_step_left(job: str) -> bool:
    """Return whether all steps of a job have ended for SLURM, too. One that remains had ranks on a node that was lost.

    The next step would wait for it, and SLURM itself does not notice if that node was back soon.
    Rejected: ``squeue --steps``, which loads the steps of all jobs, whichever are named (20.11 to 26.05).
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
