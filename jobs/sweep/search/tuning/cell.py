"""A cell of a study: its trials, their results, and the rule by which one of them wins."""

import json
import math
import statistics
from collections.abc import Mapping
from typing import Any, Final

from structlearn.arguments.tuning_file import StoredCell, Trial
from structlearn.jobs.sweep.climb import Outcome, Score
from structlearn.jobs.sweep.search.results import Objective, Progress, ReadRun, Result
from structlearn.jobs.sweep.trial_ranking import State, best_trial

_BY_PRECEDENCE: Final[tuple[State, ...]] = ("cancelled", "open", "failed", "diverged", "done")
"""A trial has the first of these states that one of its runs has. A run in any other state counts as open."""
_TIE_TOLERANCE: Final = 1e-12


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

    @property
    def chosen_values(self) -> dict[str, Any]:
        """The values that tuning has chosen for it, here or in the variants that it extends."""
        return self.inherited | ({} if self.winner is None else self.trials[self.winner].values)

    def builds_on(self, other: "Cell") -> bool:
        """Return whether it may take values or models from another cell."""
        is_named = other.variant in {self.extends, self.starts_from}
        return is_named and not self.is_frozen and points_agree(self.point, other.point)

    @property
    def is_due(self) -> bool:
        """Whether the trials have ended, but the winner has not been chosen."""
        return not self.decided and not any(trial.holds_cell for trial in self.trials)

    def read_trial(self, trial: Trial, read: ReadRun) -> None:
        """Update a trial from its runs."""
        before = trial.state, trial.score
        results = [self._read_result(read(run)) for run in trial.runs]
        states = {result.state if result.state in _BY_PRECEDENCE else "open" for result in results}
        trial.state = next(state for state in _BY_PRECEDENCE if state in states)
        scores = [self._signed(result.score) for result in results if result.score is not None]
        trial.score = statistics.fmean(scores) if trial.state == "done" else None
        if (trial.state, trial.score) != before:
            self.decided = False

    def best_trial(self, read: ReadRun) -> int | None:
        """Return the position of the best trial; None if none has a score."""
        scores = {
            index: self._signed(trial.score) for index, trial in enumerate(self.trials) if trial.score is not None
        }
        if not scores:
            return None
        return best_trial(scores, lambda index: self._tie_break(self.trials[index], read), _TIE_TOLERANCE)

    def outcome(self, trial: Trial, read: ReadRun) -> Outcome:
        """Return what a climb learns from a trial."""
        if trial.holds_cell:
            return "open"
        if trial.score is None:
            return "cancelled" if trial.state == "cancelled" else "diverged"
        at_chance = all(read(run).status.get("failed") == "chance" for run in trial.runs)
        return Score(self._signed(trial.score), self._tie_break(trial, read), at_chance)

    def _read_result(self, run: Progress) -> Result:
        objective = Objective(self.objective, self.mode)
        result = objective.read_result(run)
        self.objective, self.mode = objective.name, objective.mode  # the record knows the task and the direction
        return result

    def _signed(self, score: float) -> float:
        return Objective(self.objective, self.mode).signed(score)

    def _tie_break(self, trial: Trial, read: ReadRun) -> float:
        """Return a trial's mean validation loss; 0 if the losses of the trials cannot be compared."""
        if not self.has_one_loss:
            return 0.0
        losses = [Objective("valid_loss", "min").read_result(read(run)).score for run in trial.runs]
        return statistics.fmean(math.inf if loss is None else loss for loss in losses)


def cell_key(variant: str, point: object) -> str:
    """Return a text that is equal for the same cell."""
    return stored_text([variant, point])


def points_agree(point: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    """Return whether two points have equal values in the keys that both have."""
    return all(stored_text(point[key]) == stored_text(other[key]) for key in point.keys() & other.keys())


def stored_text(values: object) -> str:
    """Return a text that is equal for equal values, also after they were stored."""
    return json.dumps(json.loads(json.dumps(values)), sort_keys=True)
