"""The interface behind ``--cluster``, and its three backends: SLURM, this machine, and the current process."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, Literal, Protocol, cast

from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.errors import EXIT_STOPPED, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.jobs.clusters import local, slurm
from structlearn.jobs.clusters.debug import run_once
from structlearn.jobs.clusters.debug_output import show_run
from structlearn.jobs.clusters.debug_terminal import open_terminal
from structlearn.jobs.clusters.rank_environment import choose_mpi_plugin
from structlearn.jobs.clusters.slurmjob import SlurmJob
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.planning.plan import Plan
from structlearn.jobs.sweep.planning.run_queue import RunQueue
from structlearn.jobs.sweep.state.attempts import is_cancelled, read_attempts
from structlearn.jobs.sweep.state.disk_room import is_disk_full_error, report_full_disk
from structlearn.jobs.sweep.state.job_names import split_job_name
from structlearn.jobs.sweep.state.restarts import pass_over_if_purged
from structlearn.jobs.sweep.state.run_states import RunStatus, SchedulerState, newest_jobs, read_run_states
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

ClusterName = Literal["slurm", "local", "debug"]

JobRunDirs = Sequence[Sequence[Path]]
"""For each job, the folders of its runs."""


class ClusterBackend(Protocol):
    """A backend that accepts jobs and reports their states."""

    def submit(self, jobs: JobRunDirs, resources: Resources, logs: Path, name: str) -> Iterator[list[str]]:
        """Submit jobs, and yield their names in order, one batch at a time as the backend accepts them.

        The caller records each batch before it requests the next. Raises RunError.
        """

    def preview(self, resources: Resources, logs: Path, name: str, count: int) -> str:
        """Return what would be submitted for `count` jobs."""

    def job_states(self, names: Sequence[str], logs: Path) -> dict[str, SchedulerState] | None:
        """Return the states of the jobs that are pending or running; None if unknown. Jobs write into `logs`."""

    def pending_reasons(self, names: Sequence[str]) -> dict[str, str]:
        """Return why jobs are pending, by job name, where this is known."""

    def cancel(self, names: Sequence[str]) -> None:
        """Cancel jobs; a run that is training stops at a checkpoint. Raises RunError."""


class SlurmBackend:
    """Submits jobs to SLURM."""

    def submit(self, jobs: JobRunDirs, resources: Resources, logs: Path, name: str) -> Iterator[list[str]]:
        """Submit one array, or several if SLURM's limit on the size of arrays requires it."""
        mpi = choose_mpi_plugin(resources)
        return slurm.submit_jobs([SlurmJob(run_dirs, resources, mpi) for run_dirs in jobs], resources, logs, name)

    def preview(self, resources: Resources, logs: Path, name: str, count: int) -> str:
        """Return the batch script that sbatch would receive."""
        return slurm.preview_scripts(resources, logs, name, count)

    def job_states(self, names: Sequence[str], logs: Path) -> dict[str, SchedulerState] | None:
        """Query squeue for the jobs that are pending or running."""
        return slurm.query_job_states(names) if names else {}

    def pending_reasons(self, names: Sequence[str]) -> dict[str, str]:
        """Query squeue for the reasons why the jobs are pending."""
        return slurm.query_pending_reasons(names)

    def cancel(self, names: Sequence[str]) -> None:
        """Cancel the jobs with scancel."""
        slurm.cancel_jobs(names)


class LocalBackend:
    """Runs jobs in the background on this machine."""

    def submit(self, jobs: JobRunDirs, resources: Resources, logs: Path, name: str) -> Iterator[list[str]]:
        """Start a background process, which starts the jobs."""
        yield local.submit_jobs(jobs, resources, logs)

    def preview(self, resources: Resources, logs: Path, name: str, count: int) -> str:
        """Return how many jobs run at the same time."""
        return local.preview_jobs(resources, count)

    def job_states(self, names: Sequence[str], logs: Path) -> dict[str, SchedulerState] | None:
        """Return the states of pending and running jobs, from their lock files; None if these cannot be read."""
        try:
            return local.query_job_states(names, logs)
        except RunError:
            return None

    def pending_reasons(self, names: Sequence[str]) -> dict[str, str]:
        """Return no reasons: a local job only ever waits for cores or GPUs."""
        return {}

    def cancel(self, names: Sequence[str]) -> None:
        """Cancel the jobs; running ones receive SIGTERM."""
        local.cancel_jobs(names)


class DebugBackend:
    """Trains the runs one by one in the current process, and prints a line for each.

    One object serves one command, which submits to it once for each set of resources.

    Args:
        said: the warnings that the command has printed, which the runs need not repeat.
    """

    def __init__(self, said: Sequence[str] = ()) -> None:
        self._said, self._is_stopped = list(said), False

    def submit(self, jobs: JobRunDirs, resources: Resources, logs: Path, name: str) -> Iterator[list[str]]:
        """Train each run once, without restarts. A signal or a full disk stops the current run, and skips the rest."""
        # All are recorded first: a job of a search would take the runs that seem to have no job.
        yield [f"debug-{number}" for number in range(len(jobs))]
        if self._is_stopped:
            return
        try:
            self._is_stopped = not self._train(jobs, resources)
        except (RunError, OSError) as error:
            if not is_disk_full_error(error):
                raise
            self._is_stopped = True
            report_full_disk(SweepFolder(jobs[0][0].parent), error)

    def _train(self, jobs: JobRunDirs, resources: Resources) -> bool:
        """Return False if a signal has asked to stop."""
        folder = SweepFolder(jobs[0][0].parent)
        planned = folder.runs()
        # The request is also for a signal at the end of a run, or between two.
        with open_terminal(self._said) as terminal, StopRequest(report=terminal.warn_from_signal) as stop:
            for number, run_dirs in enumerate(jobs):
                for run_dir, rung in RunQueue(run_dirs, "debug", f"debug-{number}", None)():
                    if is_cancelled(read_attempts(run_dir)):  # a new winner has replaced it
                        continue
                    if pass_over_if_purged(run_dir):
                        continue
                    if stop.requested:
                        return False
                    is_own = run_dir in run_dirs
                    run = (planned if is_own else folder.runs())[run_dir.name]
                    with show_run(terminal, folder, run):
                        code = run_once(run_dir, resources if is_own else run.resources, f"debug-{number}", rung)
                    if code == EXIT_STOPPED:
                        return False
        return not stop.requested

    def preview(self, resources: Resources, logs: Path, name: str, count: int) -> str:
        """Return nothing: there is no job."""
        return ""

    def job_states(self, names: Sequence[str], logs: Path) -> dict[str, SchedulerState] | None:
        """Return no states: no job is ever pending, and a running one is recognized by its heartbeat."""
        return {}

    def pending_reasons(self, names: Sequence[str]) -> dict[str, str]:
        """Return no reasons: no job is ever pending."""
        return {}

    def cancel(self, names: Sequence[str]) -> None:
        """Raise RunError: only the user who started the command can interrupt it."""
        raise RunError("--cluster debug trains inside the submit command: stop that command with Ctrl-C")


BACKENDS: Final[dict[ClusterName, ClusterBackend]] = {
    "slurm": SlurmBackend(),
    "local": LocalBackend(),
    "debug": DebugBackend(),
}


def runs_per_job(resources: Resources, cluster: ClusterName) -> int:
    """Return the number of runs that a job is submitted with."""
    return resources.pack * (resources.side_by_side if cluster == "slurm" else 1)


def runs_at_a_time(resources: Resources, cluster: ClusterName) -> int:
    """Return the most runs with these resources that train at the same time."""
    if cluster == "slurm":
        return resources.parallel * resources.side_by_side
    return min(resources.parallel, local.jobs_that_fit(resources) if cluster == "local" else 1)


def query_run_states(folder: SweepFolder) -> list[RunStatus]:
    """Return the states of a sweep's runs, from its folder, its plan, and the clusters that hold its jobs."""
    plan = Plan(folder)  # read first, so that each assigned run's job is in the submission log
    known, unreachable = query_schedulers(folder)
    states = read_run_states(folder, known, unreachable=unreachable)
    return plan.adjust_states(states, live=bool(known or unreachable))


def query_schedulers(folder: SweepFolder) -> tuple[dict[str, SchedulerState], set[str]]:
    """Return the states of a sweep's jobs that are pending or running, and the jobs whose cluster did not respond."""
    names: dict[tuple[str, str], list[str]] = {}
    jobs_by_run = newest_jobs(folder.submissions())
    sites = {split_job_name(job)[1] for _, job in jobs_by_run.values()}
    if len(sites) > 1:  # do not query a cluster whose runs are all done: it may be gone
        jobs_by_run = {
            run: job for run, job in jobs_by_run.items() if read_status(folder.run_dir(run)).get("state") != "done"
        }
    for cluster, job in jobs_by_run.values():
        names.setdefault((cluster, split_job_name(job)[1]), []).append(job)
    known: dict[str, SchedulerState] = {}
    unreachable: set[str] = set()
    for (cluster, _), jobs in names.items():
        reply = BACKENDS[cast("ClusterName", cluster)].job_states(list(dict.fromkeys(jobs)), folder.logs)
        known |= reply or {}
        unreachable.update(jobs if reply is None else ())
    return known, unreachable


def query_pending_reasons(folder: SweepFolder, states: Sequence[RunStatus]) -> dict[str, str]:
    """Return why pending runs are waiting, by run id, where the cluster gives a reason."""
    newest = newest_jobs(folder.submissions())
    jobs = {
        state.id: newest[state.id] for state in states if state.kind == "pending" and state.job and state.id in newest
    }
    by_job: dict[tuple[str, str], str] = {}
    for cluster in dict.fromkeys(cluster for cluster, _ in jobs.values()):
        names = [name for where, name in jobs.values() if where == cluster]
        reasons = BACKENDS[cast("ClusterName", cluster)].pending_reasons(names)
        by_job |= {(cluster, job): reason for job, reason in reasons.items()}
    return {run: by_job[job] for run, job in jobs.items() if job in by_job}
