"""Choose the next run for a job: those it was submitted with, then those that the plan has for it.

Between two runs, a job:

1. locks the sweep, and tells the plan which run it has ended, so that a search can choose or create further ones;
2. takes its own next run, or else runs of the backlog, unless the search has a more urgent one;
3. saves the plan and unlocks;
4. starts ``commands/promote.py`` if runs remain that no job is about to take.

All jobs of a sweep together ask the cluster once in each interval of the backlog. Many may find at the same time that
a request is due, so ``promote.py`` checks again under the lock. Only a job that leaves always asks: it may be the last.
"""

import contextlib
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from structlearn.hpc.config.halving_rung import paused_epoch
from structlearn.hpc.config.rehearsal_log import RESUME_EPOCH, is_rehearsal
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.planning.plan import Plan
from structlearn.jobs.sweep.search.stored import has_rungs, import_libraries
from structlearn.jobs.sweep.state.backlog import Backlog
from structlearn.jobs.sweep.state.selection_rule import apply_requested_rule
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

LOCK_TIMEOUT_S: Final = 1800.0
"""Seconds that a job waits for the sweep's lock: a thousand jobs may start together."""

Assignment = tuple[Path, int]
"""A run's folder, and the epoch at which it pauses; 0 trains it to the end."""


class Places:
    """The places of a job that trains runs side by side. This base class stands for a job with only one."""

    def count_free(self) -> int:
        """Return the number of places whose worker has ended."""
        return 0

    def fill(self, count: int) -> None:
        """Start workers in free places. They find the runs that the submission log gives the job."""

    def leave(self) -> None:
        """Free the caller's place."""


@dataclass
class RunQueue:
    """Yields the runs for one job. The caller finishes each before it requests the next.

    Attributes:
        run_dirs: the folders of the runs that the job was submitted with.
        cluster: the cluster's name.
        job: the job's name in the scheduler.
        resources: the job's resources. None for ``--cluster debug``, which trains any run and already holds the lock.
        owns_run: returns whether a run still belongs to this job.
        env: the environment in which further jobs are submitted; None inherits this process's.
        places: the job's places.
    """

    run_dirs: Sequence[Path]
    cluster: str
    job: str
    resources: Resources | None
    owns_run: Callable[[Path], bool] = lambda _: True
    env: Mapping[str, str] | None = None
    places: Places = field(default_factory=Places)
    _submitting: subprocess.Popen[bytes] | None = field(default=None, init=False)

    def __call__(self, stopping: Callable[[], bool] = lambda: False) -> Iterator[Assignment]:
        """Yield the assignments. Raises RunError if waiting for the sweep's lock times out or `stopping` ends it."""
        folder, assigned = SweepFolder(self.run_dirs[0].parent), deque(self.run_dirs)
        last: Assignment | None = None
        while last := self._next_assignment(folder, assigned, last, stopping):
            if is_rehearsal(last[0]):  # it resumes in the same job, so as not to queue twice
                yield last[0], RESUME_EPOCH
                if read_status(last[0]).get("state") != "stopped":
                    continue
            yield last
            if last[1] and paused_epoch(read_status(last[0])):  # the rule may have changed meanwhile
                assigned.appendleft(last[0])
        self.places.leave()
        self.wait_for_request()

    def _next_assignment(
        self, folder: SweepFolder, assigned: deque[Path], last: Assignment | None, stopping: Callable[[], bool]
    ) -> Assignment | None:
        """Tell the plan about the last assignment, and return the next; None if the job has nothing left to do."""
        if last:
            apply_requested_rule(last[0])  # the file's `answer` may have changed while it trained
        if not Plan.is_dynamic(folder):
            return (assigned.popleft(), 0) if assigned else None
        # The first run needs no lock, for which all jobs would queue.
        if last is None and not has_rungs(folder) and _may_be_due(folder, assigned[0].name):
            if self.resources and Backlog.read(folder).is_request_due:  # a preemption may have ended a request
                self._request_jobs(folder, if_due=True)
            return assigned.popleft(), 0
        if last:
            import_libraries(folder)
        self.wait_for_request(stopping)  # or this job would take the runs that are about to get their own
        with folder.locked(LOCK_TIMEOUT_S, stopping) if self.resources else contextlib.nullcontext():
            plan = Plan(folder)
            plan.advance(last[0].name if last else "", stopping)
            assignment = self._take_most_urgent(plan, assigned)
            plan.save()
            needs_jobs = plan.needs_jobs(is_leaving=assignment is None)
        # A requeued job passes its finished runs again, and is then free to take a waiting one itself.
        is_passing = assignment is not None and read_status(assignment[0]).get("state") == "done"
        if self.resources and needs_jobs and not is_passing:
            self._request_jobs(folder, if_due=assignment is not None)
        return assignment

    def _take_most_urgent(self, plan: Plan, assigned: deque[Path]) -> Assignment | None:
        own = self._next_own_run(plan, assigned)
        run = plan.take_chosen(self.cluster, self.job, self.resources, own)
        if run is None and own is not None:
            run = assigned.popleft().name
        if run is None:
            return None
        plan.search.assign([run])
        return plan.folder.run_dir(run), plan.search.rung(run)

    def _next_own_run(self, plan: Plan, assigned: deque[Path]) -> str | None:
        """Return the job's next run that is still due. Without one, it takes a run of the backlog for each place."""
        while True:
            while assigned and not self._is_still_due(plan, assigned[0]):
                assigned.popleft()
            if assigned:
                return assigned[0].name
            taken = plan.take_backlog(self.cluster, self.job, self.resources, 1 + self.places.count_free())
            if not taken:
                return None
            # This worker goes through all of them, in case another does not start. Each run is claimed only once.
            assigned.extend(map(plan.folder.run_dir, taken))
            self.places.fill(len(taken) - 1)

    def _is_still_due(self, plan: Plan, run_dir: Path) -> bool:
        if not plan.search.is_due(run_dir.name):
            return False
        return not plan.search.rung(run_dir.name) or self.owns_run(run_dir)  # a rung must not be given to two jobs

    def similar_runs(self, run_dir: Path) -> list[Path]:
        """Return runs that take about as long as this one, if the plan knows any."""
        folder = SweepFolder(run_dir.parent)
        return list(map(folder.run_dir, Plan(folder).search.similar_runs(run_dir.name)))

    def wait_for_request(self, stopping: Callable[[], bool] = lambda: False) -> None:
        """Wait for the subprocess that submits further jobs. It would be killed with this job."""
        for _ in range(round(LOCK_TIMEOUT_S)):
            if self._submitting is None or stopping():
                return
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._submitting.wait(1)
                self._submitting = None

    def _request_jobs(self, folder: SweepFolder, *, if_due: bool) -> None:
        """Submit jobs for waiting runs in a subprocess. If that fails, they wait for a free job or for `retry`."""
        line = [sys.executable, "-m", "structlearn.jobs.commands.promote", str(folder.path), self.cluster]
        if if_due:
            line.append("--if-due")
        try:
            self._submitting = subprocess.Popen(line, env=self.env, stdin=subprocess.DEVNULL)
        except OSError as error:
            print_notice(f"no jobs were submitted for waiting runs: {error}")


def _may_be_due(folder: SweepFolder, run: str) -> bool:
    """Return False if the plan is sure that a run must not train, as after a purge of its files or of its source's."""
    try:
        return Plan(folder).search.is_due(run)
    except ConfigError:  # the job reports the damaged file after this run
        return True
