"""The trials of one climb, round by round, with their results as far as the replay has read them."""

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from structlearn.jobs.sweep.climb.axis import Axis
from structlearn.jobs.sweep.trial_ranking import State


class Score(NamedTuple):
    """The result of a trial that has trained to its end.

    Attributes:
        value: lower is better. A trial whose value is not finite counts as diverged.
        tie_break: decides between equal values; lower is better.
        at_chance: whether the model is known to have learned nothing.
        is_judged: whether that would be known.
    """

    value: float
    tie_break: float = 0.0
    at_chance: bool = False
    is_judged: bool = True


class Refusal(NamedTuple):
    """The result of a trial whose values have turned out to be invalid, because its code fails with this `error`."""

    error: str


Outcome = Score | Refusal | State
"""The score of a trial that is done, its refusal, or else its state: `open`, `cancelled` or `diverged`."""
Point = tuple[int, ...]
"""A position on each axis."""


class RoundOpenError(Exception):
    """The replay has reached a round with an open trial."""


class TrialLimitError(Exception):
    """The climb wants more trials than it may have."""


class Tried(NamedTuple):
    """A trial, with the number of its round."""

    point: Point
    round: int
    outcome: Outcome


class Rounds:
    """Hands results to a climb, and ends its replay with an exception where they are missing.

    Args:
        axes: the keys that climb.
        fixed: the values of the other tuned keys.
        outcome: returns the result of a trial's values.
        is_valid: returns whether a trial may have these values.
        limit: the most trials.
    """

    def __init__(
        self,
        axes: Sequence[Axis],
        fixed: dict[str, Any],
        outcome: Callable[[dict[str, Any]], Outcome],
        is_valid: Callable[[dict[str, Any]], bool],
        limit: int,
    ) -> None:
        self.axes = axes
        self._fixed, self._outcome, self._is_valid, self._limit = fixed, outcome, is_valid, limit
        self._count = 0
        # By values, since neighboring integers have no value between them, and so two points can be one trial.
        self._tried: dict[tuple[float, ...], Tried] = {}
        self._numbers_at: dict[Point, tuple[float, ...]] = {}
        self._validity: dict[tuple[float, ...], bool] = {}

    @property
    def trials(self) -> list[Tried]:
        """All trials so far, in order."""
        return list(self._tried.values())

    def values(self, point: Point) -> dict[str, Any]:
        """Return the values of all tuned keys at a point."""
        return self._fixed | {axis.key: value for axis, value in zip(self.axes, self._numbers(point), strict=True)}

    def allows(self, point: Point) -> bool:
        """Return whether a trial may have the values of a point."""
        numbers = self._numbers(point)
        if numbers not in self._validity:
            self._validity[numbers] = self._is_valid(self.values(point))
        return self._validity[numbers] and not isinstance(self.outcome(point), Refusal)

    def outcome(self, point: Point) -> Outcome | None:
        """Return the result at a point; None if it has no trial."""
        tried = self._tried.get(self._numbers(point))
        return None if tried is None else tried.outcome

    def run(self, points: Iterable[Point]) -> None:
        """Try the valid points that are new side by side. Without any, no round passes.

        Raises:
            RoundOpenError: one of them has no result yet.
            TrialLimitError: only some of them were within the limit.
        """
        new: dict[tuple[float, ...], Point] = {}
        for point in points:
            if self.outcome(point) is None and self.allows(point):
                new.setdefault(self._numbers(point), point)
        if not new:
            return
        self._count += 1
        room = self._limit - len(self._tried)
        for numbers, point in list(new.items())[:room]:
            self._tried[numbers] = Tried(point, self._count, _clean(self._outcome(self.values(point))))
        if any(tried.outcome == "open" for tried in self._tried.values()):
            raise RoundOpenError
        if len(new) > room:
            raise TrialLimitError

    def _numbers(self, point: Point) -> tuple[float, ...]:
        if point not in self._numbers_at:
            self._numbers_at[point] = tuple(map(Axis.value_at, self.axes, point, strict=True))
        return self._numbers_at[point]


def _clean(outcome: Outcome) -> Outcome:
    """Return an outcome without NaN, which has no order."""
    if not isinstance(outcome, Score):
        return outcome
    if not math.isfinite(outcome.value):
        return "diverged"
    return outcome._replace(tie_break=math.inf) if math.isnan(outcome.tie_break) else outcome
