"""The interface behind ``--cluster``, and its three backends: SLURM, this machine, and the current process."""

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, Literal, Protocol

from structlearn.hpc.config.folder import read_status
from structlearn.hpc.config.rung import VARIABLE
from structlearn.hpc.errors import STOPPED, RunError
from structlearn.hpc.output import say
from structlearn.jobs.clusters import local, slurm
from structlearn.jobs.clusters.runner import train_command
from structlearn.jobs.clusters.slurmjob import SlurmJob
from structlearn.jobs.ranks.controller import newest, outcome
from structlearn.jobs.sweep import jobname
from structlearn.jobs.sweep.attempts import Attempt, note
from structlearn.jobs.sweep.folder import SweepFolder
from structlearn.jobs.sweep.ladder import Ladder
from structlearn.jobs.sweep.origin import code_version
from structlearn.jobs.sweep.resources import Resources
from structlearn.jobs.sweep.states import Scheduled, State, look, newest_jobs
from structlearn.jobs.sweep.turns import Turns

Name = Literal["slurm", "local", "debug"]

Jobs = Sequence[Sequence[Path]]
"""For each job, the folders of its runs."""


class Cluster(Protocol):
    """A backend that accepts jobs and reports their states."""

    def submit(self, jobs: Jobs, resources: Resources, logs: Path, name: str) -> Iterator[list[str]]:
        """Submit jobs, and yield their names in order, one batch at a time as the backend accepts them.

        The caller records each batch before it requests the next. Raises RunError.
        """

    def preview(self, resources: Resources, logs: Path, name: str, count: int) -> str:
        """Return what would be submitted for `count` jobs."""

    def scheduled(self, names: Sequence[str], logs: Path) -> dict[str, Scheduled] | None:
        """Return the states of the jobs that are pending or running; None if unknown. Jobs write into `logs`."""

    def reasons(self, names: Sequence[str]) -> dict[str, str]:
        """Return why jobs are pending, by job name, where this is known."""

    def cancel(self, names: Sequence[str]) -> None:
        """Cancel jobs; a run that is training stops at a checkpoint. Raises RunError."""


class Slurm:
    """Submits jobs to SLURM."""

    def submit(self, jobs: Jobs, resources: Resources, logs: Path, name: str) -> Iterator[list[str]]:
        """Submit one array, or several if SLURM's limit on the size of arrays requires it."""
        mpi = resources.mpi or plugin()
        return slurm.submit([SlurmJob(run_dirs, resources, mpi) for run_dirs in jobs], resources, logs, name)

    def preview(self, resources: Resources, logs: Path, name: str, count: int) -> str:
        """Return the batch script that sbatch would receive."""
        return slurm.preview(resources, logs, name, count)

    def scheduled(self, names: Sequence[str], logs: Path) -> dict[str, Scheduled] | None:
        """Query squeue for the jobs that are pending or running."""
        return slurm.scheduled(names) if names else {}

    def reasons(self, names: Sequence[str]) -> dict[str, str]:
        """Query squeue for the reasons why the jobs are pending."""
        return slurm.reasons(names)

    def cancel(self, names: Sequence[str]) -> None:
        """Cancel the jobs with scancel."""
        slurm.cancel(names)


class Local:
    """Runs jobs in the background on this machine."""

    def submit(self, jobs: Jobs, resources: Resources, logs: Path, name: str) -> Iterator[list[str]]:
        """Start a background process, which starts the jobs."""
        yield local.submit(jobs, resources, logs)

    def preview(self, resources: Resources, logs: Path, name: str, count: int) -> str:
        """Return the command of each run, and how many jobs run at the same time."""
        return local.preview(resources, count)

    def scheduled(self, names: Sequence[str], logs: Path) -> dict[str, Scheduled] | None:
        """Return the states of pending and running jobs, from their lock files; None if these cannot be read."""
        try:
            return local.scheduled(names, logs)
        except RunError:
            return None

    def reasons(self, names: Sequence[str]) -> dict[str, str]:
        """Return no reasons: a local job only ever waits for cores or GPUs."""
        return {}

    def cancel(self, names: Sequence[str]) -> None:
        """Cancel the jobs; running ones receive SIGTERM."""
        local.cancel(names)


class Debug:
    """Trains the runs one by one in the current process, and prints their output."""

    def submit(self, jobs: Jobs, resources: Resources, logs: Path, name: str) -> Iterator[list[str]]:
        """Train each run once, without restarts. A signal stops the current run and skips the remaining ones."""
        code = 0
        for number, run_dirs in enumerate(jobs):
            yield [f"debug-{number}"]
            for run_dir, rung in Turns(run_dirs, "debug", f"debug-{number}", None)() if code != STOPPED else ():
                needs = resources if run_dir in run_dirs else SweepFolder(run_dir.parent).runs()[run_dir.name].resources
                if (code := self._make(run_dir, needs.ranks, f"debug-{number}", rung)) == STOPPED:
                    break

    @staticmethod
    def _make(run_dir: Path, ranks: int, job: str, rung: int) -> int:
        from structlearn.jobs.ranks.train import start  # one rank trains in this process, which then loads torch

        began, config, several = time.time(), run_dir / "config.yaml", ranks if ranks > 1 else None
        said, os.environ[VARIABLE] = "", str(rung)
        try:
            code = start(
                config, ["--run_dir", str(run_dir)], ranks=several, progress="auto", as_json=False,
                print_config=False, print_schema=False,
            )  # fmt: skip
        except RunError as error:
            say(f"structlearn: {error}", sys.stderr)
            code, said = error.exit_code, str(error).partition("\n")[0]
        finally:
            del os.environ[VARIABLE]
        how, reason = outcome(run_dir, began, code, asked=code == STOPPED, said=said)
        note(run_dir, Attempt(job, began, time.time(), code, how, reason, newest(run_dir), code_version()))
        return code

    def preview(self, resources: Resources, logs: Path, name: str, count: int) -> str:
        """Return the command of each run."""
        return " ".join(train_command(Path("RUN"), resources.ranks)) + "\n"

    def scheduled(self, names: Sequence[str], logs: Path) -> dict[str, Scheduled] | None:
        """Return no states: no job is ever pending, and a running one is recognized by its heartbeat."""
        return {}

    def reasons(self, names: Sequence[str]) -> dict[str, str]:
        """Return no reasons: no job is ever pending."""
        return {}

    def cancel(self, names: Sequence[str]) -> None:
        """Raise RunError: only the user who started the command can interrupt it."""
        raise RunError("--cluster debug makes runs in the command that was started: end that, with Ctrl-C")


CLUSTERS: Final[dict[Name, Cluster]] = {"slurm": Slurm(), "local": Local(), "debug": Debug()}


def plugin() -> str:
    """Return srun's --mpi value for the MPI library that mpi4py loads here. The library is loaded in a subprocess."""
    program = "from mpi4py import rc; rc.initialize = False; from mpi4py import MPI; print(MPI.Get_library_version())"
    try:
        done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    except subprocess.TimeoutExpired:
        done = None
    if done is None or done.returncode:
        raise RunError(
            "resources.mpi: mpi4py does not load here, so it is not known which plugin of srun suits its MPI library; "
            "set resources.mpi, for example to pmi2 (MPICH) or pmix (Open MPI)"
        )
    return suited(done.stdout)


def suited(library: str) -> str:
    """Return srun's --mpi value for an MPI library, given the version string that the library reports.

    Cray's MPICH has its own plugin from version 8 on (SLURM's MPI guide; the plugin is in 20.11 to 26.05).
    """
    if (cray := re.search(r"CRAY MPICH version (\d+)", library)) and int(cray[1]) >= 8:
        return "cray_shasta"
    return "pmix" if "Open MPI" in library else "pmi2"


def states_of(folder: SweepFolder) -> list[State]:
    """Return the state of every run of a sweep, from its folder and from the clusters that hold its jobs."""
    ladder = Ladder.read(folder)  # read first, so that each assigned run's job is in the submission log
    names: dict[tuple[str, str], list[str]] = {}
    asked = newest_jobs(folder.submissions())
    if len({jobname.split(job)[1] for _, job in asked.values()}) > 1:  # skip clusters that are no longer needed
        asked = {run: job for run, job in asked.items() if read_status(folder.run_dir(run)).get("state") != "done"}
    for cluster, job in asked.values():
        names.setdefault((cluster, jobname.split(job)[1]), []).append(job)
    known: dict[str, Scheduled] = {}
    unheard: set[str] = set()
    for (cluster, _), jobs in names.items():
        answer = CLUSTERS[cluster].scheduled(list(dict.fromkeys(jobs)), folder.logs)  # type: ignore[index]
        known |= answer or {}
        unheard.update(jobs if answer is None else ())
    states = look(folder, known, unheard=unheard)
    return ladder.refine(states, live=bool(known or unheard)) if ladder else states


def why_waiting(folder: SweepFolder, states: Sequence[State]) -> dict[str, str]:
    """Return why pending runs are waiting, by run id, where the cluster gives a reason."""
    newest = newest_jobs(folder.submissions())
    jobs = {
        state.id: newest[state.id] for state in states if state.kind == "pending" and state.job and state.id in newest
    }
    said = {
        (cluster, job): why
        for cluster in dict.fromkeys(cluster for cluster, _ in jobs.values())
        for job, why in CLUSTERS[cluster].reasons([name for where, name in jobs.values() if where == cluster]).items()  # type: ignore[index]
    }
    return {run: said[job] for run, job in jobs.items() if job in said}
