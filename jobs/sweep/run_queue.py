"""Choose the next run for a job: those it was submitted with, then promoted or added runs that no job has.

Halving has no process of its own. A job that brings a run to a rung becomes free just when another run may be promoted,
so promotions do not wait in the scheduler's queue. Between two runs, a job:

1. locks the sweep, and copies the scores of the run it has just trained into the halving state;
2. applies the rule, takes the run that goes to the highest rung, and logs this as a submission;
3. saves the state and unlocks;
4. starts ``commands/promote.py`` if promoted runs remain that no job is about to take.

A search with TPE draws its next settings between steps 1 and 2 (see ``search/drawing.py``). In a study, a job
chooses the winner if it has ended a cell's last trial, and then takes runs of winners (see ``tuning/``).

Ranks learn their rung from an environment variable, so it is not part of a run's identity.
"""

import contextlib
import subprocess
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import Final

from structlearn.hpc.config.halving_rung import paused_epoch
from structlearn.hpc.config.rehearsal_log import RESUME_EPOCH, is_rehearsal
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.console import print_notice
from structlearn.jobs.sweep.halving_state import HalvingState, resources_key
from structlearn.jobs.sweep.resources import Resources
from structlearn.jobs.sweep.search.drawing import advance_search, open_runs, runs_needing_workers
from structlearn.jobs.sweep.search.state import SearchState
from structlearn.jobs.sweep.sweep_folder import Submission, SweepFolder
from structlearn.jobs.sweep.tuning.state import Study
from structlearn.jobs.sweep.tuning.winners import advance_study

LOCK_TIMEOUT_S: Final = 1800.0
"""Seconds that a job waits for the sweep's lock: a thousand jobs may start together."""

Assignment = tuple[Path, int]
"""A run's folder, and the epoch at which it pauses; 0 trains it to the end."""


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
    """

    run_dirs: Sequence[Path]
    cluster: str
    job: str
    resources: Resources | None
    owns_run: Callable[[Path], bool] = lambda _: True
    env: Mapping[str, str] | None = None
    _submitting: "subprocess.Popen[bytes] | None" = field(default=None, init=False)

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
        if self._submitting:  # the subprocess would be killed with the job
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._submitting.wait(LOCK_TIMEOUT_S)

    def _next_assignment(
        self, folder: SweepFolder, assigned: deque[Path], last: Assignment | None, stopping: Callable[[], bool]
    ) -> Assignment | None:
        """Record the result of the last assignment, and return the next; None if the job has nothing left to do."""
        if folder.tuning_file.exists() and last:
            return self._next_in_study(folder, assigned, last[0].name, stopping)
        halving = folder.halving_file.exists() or (last is not None and last[1])
        searching = folder.search_file.exists()
        if not halving and (assigned or not searching):
            return (assigned.popleft(), 0) if assigned else None
        for module in ("h5py", "optuna")[: 1 + searching] if last else ():
            with contextlib.suppress(ImportError):  # the search reports it
                import_module(module)  # on a network file system, too slow to do under the lock
        with folder.locked(LOCK_TIMEOUT_S, stopping) if self.resources else contextlib.nullcontext():
            state, search = HalvingState.read(folder), SearchState.read(folder)
            assignment, due, last_id = None, dict[str, int](), last[0].name if last else ""
            if state:
                self._record_result(state, assigned, last_id)
            if search:
                advance_search(search, state, last_id, stopping)
            if state:
                assignment, due = self._take_most_urgent(state, assigned)
                state.save()
            elif assigned:
                assignment = assigned.popleft(), 0
            if search and not (assignment or search.halved):
                waiting = [run for run, waits in open_runs(search, None).items() if waits]
                run_dir = self.take_waiting_run(folder, waiting)
                assignment = (run_dir, 0) if run_dir else None
            needing_jobs = runs_needing_workers(search, state) if search else state and runs_needing_jobs(state, due)
        if self.resources and needing_jobs:
            self._request_jobs(folder)
        return assignment

    def _next_in_study(
        self, folder: SweepFolder, assigned: deque[Path], last_id: str, stopping: Callable[[], bool]
    ) -> Assignment | None:
        """Record the result of a trial, and return the job's next own run, or else a waiting run of a winner."""
        import_module("h5py")  # on a network file system, too slow to do under the lock
        run_dir = assigned.popleft() if assigned else None
        with folder.locked(LOCK_TIMEOUT_S, stopping) if self.resources else contextlib.nullcontext():
            study = Study.read(folder)
            has_decided = study is not None and advance_study(study, last_id)
            waiting = study.waiting_runs() if study else []
            run_dir = run_dir or self.take_waiting_run(folder, waiting)
        is_any_left = any(folder.run_dir(run) != run_dir for run in waiting)
        if self.resources and is_any_left and (has_decided or run_dir is None):
            self._request_jobs(folder)
        return (run_dir, 0) if run_dir else None

    def take_waiting_run(self, folder: SweepFolder, waiting: Sequence[str]) -> Path | None:
        """Assign the first of these runs that has this job's resources to it; return its folder, or None."""
        planned = folder.runs() if waiting and not folder.halted_file.exists() else {}
        for run in waiting:
            if run in planned and (self.resources is None or planned[run].resources == self.resources):
                self._log_assignment(folder, run)
                return folder.run_dir(run)
        return None

    def _log_assignment(self, folder: SweepFolder, run: str) -> None:
        folder.append_submission(Submission(time.time(), self.cluster, {self.job: [run]}, {"folder": str(Path.cwd())}))

    def _record_result(self, state: HalvingState, assigned: deque[Path], last_id: str) -> None:
        """Copy the scores of the last assignment into the halving state, and drop own runs that are no longer due."""
        for trial in state.trials.values():
            if trial.unread or trial.id == last_id:
                state.refresh_trial(trial)
        while assigned and not self._is_still_due(state, assigned[0]):
            assigned.popleft()

    def _is_still_due(self, state: HalvingState, run_dir: Path) -> bool:
        """Return whether this job still has to train one of the runs it was submitted with."""
        if (trial := state.trials.get(run_dir.name)) is None:
            return True
        state.refresh_trial(trial)
        return bool(trial.until) and self.owns_run(run_dir)

    def _take_most_urgent(self, state: HalvingState, assigned: deque[Path]) -> tuple[Assignment | None, dict[str, int]]:
        """Take the run that goes to the highest rung, on ties the job's own; return it and all runs that are due."""
        folder, needs = state.folder, self.resources and resources_key(self.resources)
        while True:
            due = state.decide().due
            rung = due.get(assigned[0].name, 0) if assigned else 0
            higher = (state.trials[run] for run in due if due[run] > rung)
            trial = next((each for each in higher if not each.until and needs in {None, each.needs}), None)
            if trial is None or folder.halted_file.exists():
                break
            state.refresh_trial(trial)  # the user may have cancelled it, or trained it by hand
            if not (trial.out or trial.done):
                self._log_assignment(folder, trial.id)
                trial.until = due[trial.id]
                return (folder.run_dir(trial.id), trial.until), due
        if rung:
            state.trials[assigned[0].name].until = rung
        return ((assigned.popleft(), rung) if assigned else None), due

    def _request_jobs(self, folder: SweepFolder) -> None:
        """Submit jobs for waiting runs in a subprocess. If that fails, they wait for a free job or for `retry`."""
        line = [sys.executable, "-m", "structlearn.jobs.commands.promote", str(folder.path), self.cluster]
        try:
            if self._submitting:
                self._submitting.wait(LOCK_TIMEOUT_S)
            self._submitting = subprocess.Popen(line, env=self.env, stdin=subprocess.DEVNULL)
        except (OSError, subprocess.TimeoutExpired) as error:
            print_notice(f"no jobs were submitted for waiting runs: {error}")


def runs_needing_jobs(state: HalvingState, due: Mapping[str, int]) -> list[str]:
    """Return the promoted runs that need new jobs, as far as `resources.parallel` allows.

    No job is needed while runs with the same resources are training toward the first rung: theirs will be free soon.
    """
    trials, found = [state.trials[run] for run in due], []
    taken = Counter(trial.needs for trial in trials if trial.until)
    soon = {trial.needs for trial in trials if 0 < trial.until <= state.rule.from_epochs}
    for trial in trials:
        if not trial.until and trial.needs not in soon and taken[trial.needs] < state.parallel[trial.needs]:
            taken[trial.needs] += 1
            found.append(trial.id)
    return [] if state.folder.halted_file.exists() else found
