"""The plan of a sweep: which runs are wanted, which wait for others, and which are obsolete.

Every command and every job asks the plan which runs to train. A few commands also read a search directly, to describe
or check a study. A contract in ``.importlinter`` lists them.

- A run is **wanted** if the submitted file lists it, or if the file's search has chosen it by the results on disk.
  Wanted runs without a job are in the backlog, or in the hands of the search, or they wait for ``retry``.
- What **waits for others** is no run yet, or a paused one: the seeds of a cell without a winner, the settings that TPE
  has yet to draw, and the runs at a rung. A run can also wait for a shorter one with the same beginning.
- A run is **obsolete** if it was wanted once. Its folder stays, but nothing starts it, advises it or waits for it.

``submit`` revises the plan for a file (``revision.py``). In between, the results advance it. There is no daemon:
whoever has news locks the sweep, reads the plan, tells it, and saves it.
"""

import contextlib
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.sweep.file.resources import Resources, group_by_resources
from structlearn.jobs.sweep.planning.shared_beginnings import SharedBeginnings
from structlearn.jobs.sweep.search.interface import Outstanding, Room
from structlearn.jobs.sweep.search.results import read_progress
from structlearn.jobs.sweep.search.stored import has_search, open_search
from structlearn.jobs.sweep.state.backlog import Backlog
from structlearn.jobs.sweep.state.run_states import SUBMITTABLE_STATES, RunStatus, newest_jobs
from structlearn.jobs.sweep.state.sweep_folder import Submission, SweepFolder


class Plan:
    """The stored plan of a sweep. Changes stay in memory until :meth:`save`, and need the sweep's lock.

    Raises:
        ConfigError: the state of its search is damaged.
    """

    def __init__(self, folder: SweepFolder) -> None:
        self.folder = folder
        self.backlog = Backlog.read(folder)
        self.search = open_search(folder, self.backlog)

    @staticmethod
    def is_dynamic(folder: SweepFolder) -> bool:
        """Return whether a sweep's jobs may take other runs than those that they were submitted with."""
        return has_search(folder) or path_exists(folder.waiting_file)

    @staticmethod
    def version(folder: SweepFolder) -> object:
        """Return a value that changes whenever a sweep's plan is saved or halted."""
        stamps = []
        for file in (*folder.search_files, folder.waiting_file, folder.halted_file):
            with contextlib.suppress(OSError):
                info = file.stat()
                stamps.append((file.name, info.st_ino, info.st_mtime_ns, info.st_size))
        return stamps

    def save(self) -> None:
        """Write what has changed."""
        # The backlog comes first. If the process dies in between, a cell is decided again, and no run is forgotten.
        self.backlog.save()
        self.search.save()

    # What only reads.

    def adjust_states(self, states: list[RunStatus], *, live: bool) -> list[RunStatus]:
        """Return the states as commands show them. `live` is whether the sweep has a pending or running job.

        A waiting run is pending if a job will take it. An obsolete run is left out, unless it has a job or a result.
        """
        waiting, shown = set(self.backlog.pending if live else ()), []
        for state in self.search.adjust_states(states, live=live):
            if state.id in waiting and state.kind in {*SUBMITTABLE_STATES, "failed"} and not state.cancelled:
                shown.append(replace(state, kind="pending", job="", error=""))
            elif not state.obsolete or state.is_active or state.kind in {"done", "paused"}:
                shown.append(state)
        return shown

    def outstanding(self) -> Outstanding:
        """Return what waits for other runs, and is no run yet."""
        return self.search.outstanding()

    def summarize(self, states: Sequence[RunStatus]) -> Mapping[str, Any]:
        """Return the sections of ``status --json`` about the search: `halving`, `search` or `tuning`."""
        return self.search.summarize(states)

    # What a job does between two runs.

    def advance(self, ended: str, stopping: Callable[[], bool]) -> None:
        """Take note of the run that a job has `ended`, if any, and create the runs that follow from it."""
        waited = set(self.backlog.since)
        self.search.advance(ended, stopping)
        self._order_by_length([ended], added=self.backlog.since.keys() - waited)

    def _order_by_length(self, ended: Collection[str], added: Collection[str]) -> None:
        """Let the backlog's runs wait for their shorter ones, or release them, after some have ended or were added."""
        backlog = self.backlog
        if not (added or backlog.after):
            return
        listed = self.folder.runs()
        beginnings = SharedBeginnings(self.folder, listed)
        affected = {*added, *(longer for run in added for longer in beginnings.longer_runs(run))}
        for run, shorter in backlog.after.items():
            if shorter in ended or shorter not in listed or listed[shorter].obsolete:
                affected.add(run)
        jobs = cache(lambda: newest_jobs(self.folder.submissions()))

        def will_train(run: str) -> bool:
            if run in backlog.since:
                return True
            return run in jobs() and read_progress(self.folder.run_dir(run)).state == "open" and self.search.is_due(run)

        waiting = beginnings.find_waiting(affected & backlog.since.keys(), will_train)
        backlog.release(affected - waiting.keys())
        backlog.after |= waiting

    def take_backlog(self, cluster: str, job: str, resources: Resources | None, count: int) -> list[str]:
        """Give a job up to `count` runs of the backlog that need its resources; None stands for any."""
        waiting = self.backlog.runs
        planned = self.folder.runs() if waiting else {}
        self.backlog.discard(run for run in waiting if run not in planned)
        runs = [run for run in waiting if run in planned and resources in (None, planned[run].resources)][:count]
        if runs:
            self._log_assignment(cluster, job, runs)
            self.backlog.discard(runs)
        return runs

    def take_chosen(self, cluster: str, job: str, resources: Resources | None, own: str | None) -> str | None:
        """Give a job a run that the search has promoted or drawn, unless the job's `own` next run is as urgent."""
        run = self.search.take_waiting(resources, None if own is None else self.search.rung(own))
        if run:
            self._log_assignment(cluster, job, [run])
        return run

    def _log_assignment(self, cluster: str, job: str, runs: list[str]) -> None:
        self.folder.append_submission(Submission(time.time(), cluster, {job: runs}, {"folder": str(Path.cwd())}))

    def needs_jobs(self, *, is_leaving: bool) -> bool:
        """Return whether a job should ask for further jobs. One that `is_leaving` may be the last that can."""
        if self.backlog.runs:  # the cluster has taken no more at the last request, so a search's runs wait too
            return is_leaving or self.backlog.is_request_due
        return bool(self.search.needing_jobs())

    def runs_needing_jobs(self, live_jobs: Collection[str], runs_per_job: Callable[[Resources], int]) -> list[str]:
        """Return the waiting runs for which `resources.parallel` allows new jobs. Free jobs take the rest."""
        runs, waiting = self.search.needing_jobs(), self.backlog.runs
        if not waiting:
            return runs
        planned, newest = self.folder.runs(), newest_jobs(self.folder.submissions())
        needs = {job: planned[run].resources for run, (_, job) in newest.items() if job in live_jobs and run in planned}
        for resources, group in group_by_resources(
            [(run, planned[run].resources) for run in waiting if run in planned]
        ):
            busy = list(needs.values()).count(resources)
            runs += group[: max(0, resources.parallel - busy) * runs_per_job(resources)]
        return list(dict.fromkeys(runs))

    def note_submitted(self, runs: Collection[str]) -> None:
        """Note that waiting runs have got new jobs."""
        self.search.assign(runs)
        self.backlog.discard(runs)

    # What the user's commands do.

    def runs_to_retry(self, states: Sequence[RunStatus], *, failed: bool) -> list[RunStatus]:
        """Return the `failed` runs, or else the wanted ones that have no job."""
        if failed:
            return [state for state in states if state.kind == "failed"]
        waiting = set(self.backlog.pending)
        return [
            state for state in states if state.kind in SUBMITTABLE_STATES or (state.id in waiting and state.is_idle)
        ]

    def resume(self, states: Sequence[RunStatus], retried: Sequence[str], room: Room, *, failed: bool) -> list[str]:
        """Continue after the user has retried some runs, and return all that need a job now. Raises ConfigError.

        Unless only the `failed` runs are retried, a cancelled sweep resumes.
        """
        if not failed:
            self.folder.halted_file.unlink(missing_ok=True)
        waited = set(self.backlog.since)
        runs = self.search.resume(states, retried, room, only_these=failed)
        created = [run for run in self.backlog.runs if run not in waited]
        return list(dict.fromkeys([*runs, *created]))

    def note_cancelled(self, runs: Collection[str]) -> bool:
        """Go on without the runs that the user has cancelled by their ids. Return whether others now wait for jobs."""
        self.backlog.discard(runs)
        waited, held = set(self.backlog.since), set(self.backlog.after)
        self.search.note_cancelled(runs)
        self._order_by_length(runs, added=self.backlog.since.keys() - waited)
        return not (waited - held).issuperset(self.backlog.since.keys() - self.backlog.after.keys())
