"""A cell of a study: its trials, their results, and the rule by which one of them wins."""

import json
import math
from collections.abc import Mapping
from copy import copy
from dataclasses import fields, replace
from typing import Any, Final

from structlearn.arguments.tuning_file import CellDefinition, RunScore, StoredCell, Trial
from structlearn.jobs.scripts.launch_file import is_script_run
from structlearn.jobs.sweep.climb import Outcome, Refusal, Score
from structlearn.jobs.sweep.search.results import Objective, Progress, ReadRun
from structlearn.jobs.sweep.state.attempts import count_own_errors, read_attempts
from structlearn.jobs.sweep.trial_ranking import State, best_trial

_BY_PRECEDENCE: Final[tuple[State, ...]] = ("cancelled", "open", "failed")
"""An unfinished trial has the first of these states that one of its runs has. Any other state counts as open."""
_TIE_TOLERANCE: Final = 1e-12
ERRORS_PER_REFUSAL: Final = 2
"""How often a run's own code must have failed. A single error may be an accident."""


class Cell(StoredCell):
    """A cell that can read the results of its trials."""

    @property
    def key(self) -> str:
        """What tells it from the study's other cells."""
        return cell_key(self.variant, self.point)

    @property
    def trial_runs(self) -> list[str]:
        """The ids of the runs of all trials."""
        return [run for trial in self.trials for run in trial.runs]

    @property
    def runs(self) -> list[str]:
        """The ids of all its runs."""
        return [*self.trial_runs, *self.final]

    @property
    def runs_to_come(self) -> int:
        """The number of final runs that do not exist yet. Those of an earlier winner count until it is replaced."""
        return 0 if self.decided else max(0, self.seeds - len(self.final))

    @property
    def is_complete(self) -> bool:
        """Whether it is decided, and has a winner if it is tuned."""
        return self.decided and (self.winner is not None or not self.space)

    def can_lend(self, *, earlier_winner: bool) -> bool:
        """Return whether others can build on it: it is complete, or it still shows an `earlier_winner`."""
        return self.is_complete or (earlier_winner and self.winner is not None and bool(self.final))

    @property
    def chosen_values(self) -> dict[str, Any]:
        """The values that tuning has chosen for it, here or in the variants that it extends."""
        return self.inherited | ({} if self.winner is None else self.trials[self.winner].values)

    def builds_on(self, other: Cell) -> bool:
        """Return whether it may take values or models from another cell."""
        is_named = other.variant in {self.extends, self.starts_from}
        return is_named and not self.is_frozen and points_agree(self.point, other.point)

    @property
    def is_due(self) -> bool:
        """Whether the trials have ended, but the winner has not been chosen."""
        return not self.decided and not any(trial.holds_cell for trial in self.trials)

    @property
    def inputs(self) -> tuple[object, ...]:
        """What its runs follow from, beside the scores of its trials: its file, and the cells that it builds on."""
        own_starts = {key: start for key, start in self.starts.items() if key not in self.inherited}
        listed = self.trial_runs if self.combination is None else []
        given = self.definition, self.rule, self.seeds, self.only_seeds, own_starts, listed
        return *given, stored_text(self.inherited), self.models

    def with_results(self, stored: Cell) -> Cell:
        """Return a copy with all that has followed from results in a cell with the same `inputs`."""
        from_file = {each.name for each in fields(CellDefinition)} - {"objective", "mode", "starts"}
        results = {name: value for name, value in vars(stored).items() if name not in from_file}
        results |= {"trials": list(map(copy, stored.trials)), "waits_for": self.waits_for}
        return replace(self, **results)

    def recall(self, run: str, scores: Mapping[str, RunScore]) -> RunScore | None:
        """Return the remembered score of a run, if it was read under this cell's rule."""
        known = scores.get(run)
        return known if known and (known.rule == self.rule or known.error) else None

    def is_invented(self, trial: Trial) -> bool:
        """Return whether a trial has a value that the climb has chosen, and not the user."""
        return any(trial.values.get(key) != start for key, start in self.starts.items())

    @property
    def has_trained(self) -> bool:
        """Whether a trial has finished. Until then, an error may be that of all values."""
        return any(trial.is_finished for trial in self.trials)

    def read_run(self, run: str, progress: Progress, scores: dict[str, RunScore]) -> RunScore | State:
        """Return the score of a trial's run and remember it in `scores`; or else return the run's state."""
        status, known = progress.status, self.recall(run, scores)
        objective = Objective(self.objective, self.mode)
        result = objective.read_result(progress)
        lacks_answer = "logged" in status and not is_script_run(progress.run_dir)  # that is in its launch file
        if result.state in {"done", "diverged"} and not (known and not known.error and lacks_answer):
            score = loss = None if result.score is None else objective.signed(result.score)
            if score is not None and (objective.name, objective.mode) != ("valid_loss", "min"):
                loss = Objective("valid_loss", "min").read_result(progress).score
            known = scores[run] = RunScore(
                run, self.rule, objective.name, objective.mode, score, loss, status.get("failed") == "chance",
                status.get("seconds"), status.get("code_checksum", ""),
            )  # fmt: skip
        if known is None:
            return result.state if result.state in _BY_PRECEDENCE else "open"
        if known.mode and not self.mode:  # the record knows the task and the direction
            self.objective, self.mode = known.objective, known.mode
        return known

    def read_trial(self, trial: Trial, read: ReadRun, scores: dict[str, RunScore]) -> None:
        """Update a trial from its runs, or from the `scores` of those whose files are gone."""
        before = copy(trial)
        results, is_invented = list[RunScore | State](), self.is_invented(trial)
        for run in trial.runs:
            progress = read(run)
            if is_invented and progress.state == "failed" and not self.recall(run, scores):
                self._remember_refusal(run, progress, scores)
            results.append(self.read_run(run, progress, scores))
        ended = [result for result in results if isinstance(result, RunScore)]
        error = next((result.error for result in ended if result.error), "")
        if len(ended) == len(results) and not error:
            trial.sum_up(ended)
        else:
            trial.state = next((state for state in _BY_PRECEDENCE if state in results), "failed")
            trial.score, trial.loss, trial.at_chance = None, None, False
            # The run may be shared with a cell in which its values are the user's own.
            trial.refusal = error if is_invented and len(ended) == len(results) else ""
        if trial != before:
            self.decided = False

    def _remember_refusal(self, run: str, progress: Progress, scores: dict[str, RunScore]) -> None:
        """Remember the error of a failed run, if its own code has raised it repeatedly."""
        attempts = read_attempts(progress.run_dir)
        if count_own_errors(attempts) >= ERRORS_PER_REFUSAL:
            error = str(progress.status.get("error") or attempts[-1].reason).partition("\n")[0]
            error = error.replace(f"{progress.run_dir.parent}/", "")  # tables show it
            code = progress.status.get("code_checksum", "")
            scores[run] = RunScore(run, self.rule, "", "", None, None, code_checksum=code, error=error)

    def best_trial(self) -> int | None:
        """Return the position of the best trial; None if none has a score."""
        scores = {
            index: self._signed(trial.score) for index, trial in enumerate(self.trials) if trial.score is not None
        }
        if not scores:
            return None
        return best_trial(scores, lambda index: self._tie_break(self.trials[index]), _TIE_TOLERANCE)

    def outcome(self, trial: Trial) -> Outcome:
        """Return what a climb learns from a trial."""
        if trial.holds_cell:
            return "open"
        if trial.refusal:
            return Refusal(trial.refusal)
        if trial.score is None:
            return "cancelled" if trial.state == "cancelled" else "diverged"
        return Score(self._signed(trial.score), self._tie_break(trial), trial.at_chance)

    def _signed(self, score: float) -> float:
        return Objective(self.objective, self.mode).signed(score)

    def _tie_break(self, trial: Trial) -> float:
        """Return a trial's mean validation loss; 0 if the losses of the trials cannot be compared."""
        if not self.has_one_loss:
            return 0.0
        return math.inf if trial.loss is None else trial.loss


def cell_key(variant: str, point: object) -> str:
    """Return a text that is equal for the same cell."""
    return stored_text([variant, point])


def points_agree(point: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    """Return whether two points have equal values in the keys that both have."""
    return all(stored_text(point[key]) == stored_text(other[key]) for key in point.keys() & other.keys())


def stored_text(values: object) -> str:
    """Return a text that is equal for equal values, also after they were stored."""
    return json.dumps(json.loads(json.dumps(values)), sort_keys=True)
