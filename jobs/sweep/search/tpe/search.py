"""TPE behind the interface of a search. Halving, if the folder has it, keeps deciding about the rungs.

Whatever changes ``search.json`` writes it at once.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from structlearn.hpc.run_folder import CONFIG_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.sweep.file.halving_rule import Halving
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.search.halving.search import HalvingSearch
from structlearn.jobs.sweep.search.halving.state import HalvingState
from structlearn.jobs.sweep.search.halving.summary import shared_label
from structlearn.jobs.sweep.search.interface import Outstanding, Room
from structlearn.jobs.sweep.search.results import read_progress
from structlearn.jobs.sweep.search.tpe.drawing import advance_search, open_runs, runs_needing_workers
from structlearn.jobs.sweep.search.tpe.sampler import check_optuna_installed
from structlearn.jobs.sweep.search.tpe.state import SearchState
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.selection_rule import script_answer

_UNSCORED: Final = ("failed", "diverged", "unread")


class TpeSearch(HalvingSearch):
    """Draws settings until all jobs of its pool have a run."""

    def __init__(self, search: SearchState, halving: HalvingState | None) -> None:
        super().__init__(halving or HalvingState(search.folder, Halving()))
        self._search, self._halving = search, halving

    def advance(self, ended: str, stopping: Callable[[], bool]) -> None:
        """Read new results, and draw the next settings."""
        super().advance(ended, stopping)
        if ended and read_progress(self._search.folder.run_dir(ended)).state == "done":
            self._search.results.pop(ended, None)  # the best run trains again if it loses its record
        advance_search(self._search, self._halving, ended, stopping)

    def is_due(self, run: str) -> bool:
        """Return whether a run has yet to train, and has not only lost its files."""
        return super().is_due(run) and run not in self._search.remembered

    def take_waiting(self, resources: Resources | None, own_rung: int | None) -> str | None:
        """Return a run that halving has promoted, or else the first drawn one that has had no job."""
        promoted = super().take_waiting(resources, own_rung)
        if promoted or own_rung is not None or self._search.halved or self._search.folder.is_halted:
            return promoted
        waiting = [run for run, waits in open_runs(self._search, None).items() if waits]
        planned = self._search.folder.runs() if waiting else {}
        return next((run for run in waiting if run in planned and resources in (None, planned[run].resources)), None)

    def needing_jobs(self) -> list[str]:
        """Return the waiting runs for which the pool has too few jobs. A purged one waits for `submit`."""
        runs = runs_needing_workers(self._search, self._halving)
        return [run for run in runs if path_exists(self._search.folder.run_dir(run) / CONFIG_FILE)]

    @property
    def can_advance(self) -> bool:
        """Whether settings are left to draw."""
        return bool(self._search.remaining)

    def resume(self, states: Sequence[RunStatus], runs: Sequence[str], room: Room, *, only_these: bool) -> list[str]:
        """Draw settings until all workers have a run.

        Raises:
            ConfigError: Optuna is missing, or no setting can be drawn and there is nothing else to do.
        """
        if not only_these:
            check_optuna_installed()
            if self._halving:
                self._halving.refresh_changed(states)
            self._search.fit_workers(room)
            advance_search(self._search, self._halving)
            runs = list(dict.fromkeys([*runs, *self.needing_jobs()]))
            if self._search.error and not runs:
                raise ConfigError(self._search.error)
        return super().resume(states, runs, room, only_these=only_these)

    def follow_move(self, new_directory: Callable[[str], str]) -> None:
        """Let the stored file refer to the project's new place."""
        self._search.directory = new_directory(self._search.directory)
        self._search.save()

    def adjust_states(self, states: list[RunStatus], *, live: bool) -> list[RunStatus]:
        """Return the states in which drawn runs are pending if a job will take them."""
        states = self._search.mark_purged(super().adjust_states(states, live=live))
        if not live or self._search.folder.is_halted:
            return states
        drawn = {run for setting in self._search.settings for run in setting.runs}
        waiting = {state.id for state in states if state.kind == "new" and not (state.job or state.cancelled)} & drawn
        return [replace(state, kind="pending") if state.id in waiting else state for state in states]

    def outstanding(self) -> Outstanding:
        """Return the number of settings to come."""
        return Outstanding(undrawn=self._search.remaining)

    def summarize(self, states: Sequence[RunStatus]) -> Mapping[str, Any]:
        """Return the section `search`, after that of halving."""
        return {**super().summarize(states), "search": _summarize_search(self._search, states)}


def _summarize_search(search: SearchState, states: Sequence[RunStatus]) -> dict[str, Any]:
    """Return the progress of a search, and its best setting that is done, as plain values."""
    labels = {state.id: state.label.removeprefix(state.variant) for state in states}  # a draw counts for all variants
    done = {state.id for state in states if state.kind == "done"}
    best = None
    if found := search.find_best():
        runs, score = found
        label = shared_label([labels.get(run, "") for run in runs])
        best = {"label": label, "runs": list(runs), "score": search.objective.signed(score)}
        if search.script:
            best["answer"] = script_answer(search.folder.run_dir(runs[0]), search.objective.name)
    unscored = [run for run, result in search.results.items() if run in done and result.state in _UNSCORED]
    return search.describe() | {
        "exhausted": search.exhausted,
        "error": search.error,
        "unscored": len(unscored),
        "best": best,
    }
