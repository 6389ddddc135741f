"""What the climb's strategy builds on: scouting from a bad start, the points around a trial, and their scores.

The package's docstring, in ``__init__.py``, defines the words.
"""

import itertools
import math
from collections.abc import Iterable, Sequence
from typing import Final

from structlearn.jobs.sweep.climb.axis import STEP
from structlearn.jobs.sweep.climb.differences import find_ties
from structlearn.jobs.sweep.climb.rounds import Point, Rounds, Score

SIDES: Final = (-1, 1)
LOOKOUT_HOPS: Final = ((1,), (2, 3))
SCOUT_HOPS: Final = ((1, 2), (3, 4), (5, 6))
"""The distances of the probes in each round."""
_HOP_RATIO: Final = 8
"""The ratio of two probes on a plateau. The range of values that learn is seldom narrower."""
_IDLE_SHARE: Final = 0.05
"""A key is idle if its steps change the score by less than this share of what those of another key do."""


class Climber:
    """What one climb knows of its points. That depends on nothing but the results in `rounds`."""

    def __init__(self, rounds: Rounds) -> None:
        self._rounds, self._axes = rounds, rounds.axes
        self._start: Point = (0,) * len(self._axes)

    def _begin(self, points: Sequence[Point]) -> bool:
        """Try the start with these points, and scout if none has learned. Return whether a trial has a score."""
        self._rounds.run([self._start, *points])
        outcomes = [trial.outcome for trial in self._rounds.trials]
        if outcomes and not any(isinstance(outcome, Score) or outcome == "diverged" for outcome in outcomes):
            return False
        self._scout()
        return self._score(self._best()) is not None

    def _scout(self) -> None:
        """Probe at growing distances from the start, until a trial has learned."""
        has_diverged = self._rounds.outcome(self._start) == "diverged"
        start = self._score(self._start)
        is_at_chance = start is not None and start.at_chance
        joint: list[Point] = []
        # Lower values cure most divergence. A run at chance may have a rate that is too low, or too high.
        for sides in [(-1,), (1,)] if has_diverged else [SIDES]:
            for hops in SCOUT_HOPS:
                # Beside a start at chance, a trial may pass for better by luck. So the first probes are always tried.
                if self._has_learned() and not (is_at_chance and hops == SCOUT_HOPS[0]):
                    return
                probes = []
                for index, side in itertools.product(range(len(self._axes)), sides):
                    if has_diverged or not self._diverges_toward(index, side):
                        probes += self._probes(self._start, index, side, hops)
                # All keys are lowered a round later, if no single one will do. Else a high rate takes a momentum to 0.
                self._rounds.run([*probes, *joint])
                joint = []
                if has_diverged and sides == (-1,):  # each of two keys may be too high by itself
                    joint.append(self._shift(self._start, [-hops[-1] * hop for hop in self._hops()]))
                while not self._has_learned() and (middles := self._before_cliffs()):
                    self._rounds.run(middles)

    def _diverges_toward(self, index: int, side: int) -> bool:
        return any(self._rounds.outcome(point) == "diverged" for point in self._ray(self._start, index, side))

    def _before_cliffs(self) -> list[Point]:
        """Return the untried points halfway between a probe at chance and the next one, if that has diverged."""
        middles = []
        for index, side in itertools.product(range(len(self._axes)), SIDES):
            for inner, outer in itertools.pairwise([self._start, *self._ray(self._start, index, side)]):
                if (self._score(inner) is None) != (self._score(outer) is None):
                    steps = abs(outer[index] - inner[index]) // STEP
                    middles.append(self._along(inner, index, side * STEP * (steps // 2)))
        return [point for point in middles if self._rounds.outcome(point) is None and self._rounds.allows(point)]

    def _active_keys(self, center: Point) -> list[int]:
        """Return the keys that are not idle. One with a neighbor that has no score is not known to be."""
        negligible = self._negligible_difference(center)
        indices = range(len(self._axes))
        return [index for index in indices if max(self._differences(center, index), default=math.inf) >= negligible]

    def _negligible_difference(self, center: Point) -> float:
        """Return a share of the largest effect of a key, on its gentler side, as the other may be a cliff."""
        effects = [min(self._differences(center, index), default=0) for index in range(len(self._axes))]
        return _IDLE_SHARE * max(filter(math.isfinite, effects), default=0)

    def _differences(self, center: Point, index: int) -> list[float]:
        """Return by how much the neighbors in one key differ from a point; infinity for one without a score."""
        neighbors = [point for point in self._neighbors(center, [index]) if point != center]
        value = self._value(center)
        return [abs(self._value(point) - value) if self._score(point) else math.inf for point in neighbors]

    def _half_steps(self, center: Point, indices: Sequence[int], paired: Sequence[int]) -> list[Point]:
        """Return half steps toward the better neighbors: in each key, in each pair of `paired` keys, and in all."""
        groups = [*itertools.combinations(indices, 1), *itertools.combinations(paired, 2), tuple(indices)]
        return [self._half_step(center, group) for group in groups]

    def _half_step(self, center: Point, group: Sequence[int]) -> Point:
        move = [self._better_side(center, index) if index in group else 0 for index in range(len(self._axes))]
        return self._shift(center, move)

    def _promising_diagonals(self, center: Point, indices: Sequence[int]) -> list[Point]:
        """Return for each pair of keys the diagonal neighbor that would be the best trial, if scores were quadratic."""
        points = []
        for first, second in itertools.combinations(indices, 2):
            halves = [self._half_step(center, group) for group in ((first, second), (first,), (second,))]
            both, one, other = (self._value(point) for point in halves)
            interaction = STEP**2 * (both - one - other + self._value(center))
            interaction *= self._better_side(center, first) * self._better_side(center, second)
            predicted = {}
            for first_side, second_side in itertools.product(SIDES, SIDES):
                beside = self._along(center, first, first_side * STEP)
                value = self._value(beside) + self._value(self._along(center, second, second_side * STEP))
                value += first_side * second_side * interaction - self._value(center)
                if math.isfinite(value) and value < self._value(self._best()):
                    predicted[self._along(beside, second, second_side * STEP)] = value
            if predicted:
                points.append(min(predicted, key=predicted.__getitem__))
        return points

    def _hops(self) -> list[int]:
        """Return the distance between two probes on each axis; 0 for integers, which must not leap."""
        return [0 if axis.scale == "integer" else axis.positions_for(_HOP_RATIO) for axis in self._axes]

    def _probes(self, origin: Point, index: int, side: int, hops: Sequence[int]) -> list[Point]:
        """Return far points along an axis. One that is invalid gives way to the last valid one before it."""
        hop = self._hops()[index]
        distances = [count * hop for count in hops] if hop else [2 * STEP]
        probes = []
        for distance in distances:
            probe = self._along(origin, index, side * distance)
            while side * (probe[index] - origin[index]) > STEP and not self._rounds.allows(probe):
                probe = self._along(probe, index, -side * STEP)
            probes.append(probe)
        return probes

    def _ray(self, origin: Point, index: int, side: int) -> list[Point]:
        """Return the trials that differ from a point only along one side of an axis, the nearest first."""
        points = []
        for trial in self._rounds.trials:
            distance = trial.point[index] - origin[index]
            if side * distance > 0 and trial.point == self._along(origin, index, distance):
                points.append(trial.point)
        return sorted(points, key=lambda point: side * point[index])

    def _better_side(self, center: Point, index: int) -> int:
        """Return the side of the better neighbor or, until both are known, of the best trial with another value."""
        others = [trial.point for trial in self._rounds.trials if trial.point[index] != center[index]]
        if others and self._untried(self._neighbors(center, [index])):
            return 1 if self._best_of(others)[index] > center[index] else -1
        # At the end of an axis, there is only one neighbor.
        sides = [side for side in SIDES if self._along(center, index, side * STEP) != center] or list(SIDES)
        neighbors = [self._along(center, index, side * STEP) for side in sides]
        return sides[neighbors.index(self._best_of(neighbors))]

    def _neighbors(self, center: Point, indices: Sequence[int] | None = None) -> list[Point]:
        if indices is None:
            indices = range(len(self._axes))
        return [self._along(center, index, side * STEP) for index in indices for side in SIDES]

    def _along(self, point: Point, index: int, distance: int) -> Point:
        return self._shift(point, [distance if other == index else 0 for other in range(len(point))])

    def _shift(self, point: Point, move: Sequence[int]) -> Point:
        return tuple(axis.clamp(position + step) for axis, position, step in zip(self._axes, point, move, strict=True))

    def _best(self) -> Point:
        """Return the best trial, and of equal ones the first."""
        return self._best_of([trial.point for trial in self._rounds.trials] or [self._start])

    def _has_learned(self) -> bool:
        score = self._score(self._best())
        return score is not None and not score.at_chance

    def _score(self, point: Point) -> Score | None:
        outcome = self._rounds.outcome(point)
        return outcome if isinstance(outcome, Score) else None

    def _value(self, point: Point) -> float:
        score = self._score(point)
        return math.inf if score is None else score.value

    def _best_of(self, points: Sequence[Point]) -> Point:
        """Return the first of the points that tie with the best one. One at chance wins only if none has learned."""
        return find_ties({point: self._score(point) for point in points})[0]

    def _untried(self, points: Iterable[Point]) -> list[Point]:
        return [point for point in points if self._rounds.outcome(point) is None and self._rounds.allows(point)]


def difference(point: Point, origin: Point) -> list[int]:
    """Return the move that leads from `origin` to a point."""
    return [position - first for position, first in zip(point, origin, strict=True)]
