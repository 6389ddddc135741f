"""Successive halving behind the interface of a search."""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from structlearn.hpc.run_folder import CONFIG_FILE
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.search.halving.state import HalvingState, resources_key
from structlearn.jobs.sweep.search.halving.summary import summarize_halving
from structlearn.jobs.sweep.search.interface import Room, Search
from structlearn.jobs.sweep.state.run_states import RunStatus


class HalvingSearch(Search):
    """Promotes the best runs from rung to rung. Without trials, it leaves all runs alone."""

    def __init__(self, state: HalvingState) -> None:
        self._state = state
        self._due: dict[str, int] | None = None
        """The rule's last result, until a trial is read again. Applying the rule scans all runs."""

    def _due_rungs(self) -> dict[str, int]:
        if self._due is None:
            # A promoted run whose folder is gone waits for `submit`, which alone can write its configuration.
            trials, due = self._state.trials, self._state.decide().due
            at_rest = (run for run in due if trials[run].is_at_rest)
            gone = {run for run in at_rest if not path_exists(self._state.folder.run_dir(run) / CONFIG_FILE)}
            self._due = {run: rung for run, rung in due.items() if run not in gone}
        return self._due

    def _refresh(self, runs: Collection[str]) -> None:
        for run in self._state.trials.keys() & runs:
            self._state.refresh_trial(self._state.trials[run])
            self._due = None

    def advance(self, ended: str, stopping: Callable[[], bool]) -> None:
        """Copy the scores of the run, and of those whose records could not be read before."""
        self._refresh([ended, *(run for run, trial in self._state.trials.items() if trial.unread)])

    def is_due(self, run: str) -> bool:
        """Return whether the run has yet to reach the rung for which it was given to a job."""
        self._refresh([run])
        return run not in self._state.trials or bool(self._state.trials[run].until)

    def rung(self, run: str) -> int:
        """Return the rung to which the run is promoted."""
        return self._due_rungs().get(run, 0)

    def take_waiting(self, resources: Resources | None, own_rung: int | None) -> str | None:
        """Return the promoted run that goes to the highest rung. On a tie, the job's own comes first."""
        needs = resources and resources_key(resources)
        while not self._state.folder.is_halted:
            due = self._due_rungs()
            higher = (self._state.trials[run] for run in due if due[run] > (own_rung or 0))
            trial = next((trial for trial in higher if not trial.until and needs in {None, trial.needs}), None)
            if trial is None:
                break
            self._state.refresh_trial(trial)  # the user may have cancelled it, or trained it by hand
            if trial.can_continue:
                return trial.id
            self._due = None
        return None

    def assign(self, runs: Collection[str]) -> None:
        """Note the rung up to which each run trains."""
        due = self._due_rungs()
        for run in due.keys() & runs:
            self._state.trials[run].until = due[run]

    def needing_jobs(self) -> list[str]:
        """Return the promoted runs that need new jobs, as far as `resources.parallel` allows.

        No job is needed while runs with the same resources train toward the first rung: theirs will be free soon.
        """
        state = self._state
        trials, found = [state.trials[run] for run in self._due_rungs()], []
        taken = Counter(trial.needs for trial in trials if trial.until)
        soon = {trial.needs for trial in trials if 0 < trial.until <= state.rule.from_epochs}
        for trial in trials:
            if not trial.until and trial.needs not in soon and taken[trial.needs] < state.parallel[trial.needs]:
                taken[trial.needs] += 1
                found.append(trial.id)
        return [] if state.folder.is_halted else found

    def save(self) -> None:
        """Write ``halving.json``."""
        if self._state.trials:
            self._state.save()

    def resume(self, states: Sequence[RunStatus], runs: Sequence[str], room: Room, *, only_these: bool) -> list[str]:
        """Return those of the runs that are due, and the other promoted runs that no job has taken."""
        self._due = None
        return self._state.claim_runs(states, runs, promote=not self._state.folder.is_halted)

    def note_cancelled(self, runs: Collection[str]) -> None:
        """Let no other run wait for these."""
        self._refresh(runs)

    def adjust_states(self, states: list[RunStatus], *, live: bool) -> list[RunStatus]:
        """Return the states in which the runs at a rung are paused or promoted."""
        return self._state.adjust_states(states, live=live)

    def summarize(self, states: Sequence[RunStatus]) -> Mapping[str, Any]:
        """Return the section `halving`."""
        return {"halving": summarize_halving(self._state, states)} if self._state.trials else {}
