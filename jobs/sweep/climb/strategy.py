"""Choose the trials of a climb: a pattern search (Hooke and Jeeves 1961) on the logarithms of the values.

1. Try the start and its neighbors. If they diverge or the start stays at chance, scout further and further away.
2. Ascend: move to the best neighbor until none is better. Moves in one direction get longer. A key that has next
   to no effect, such as a small weight decay, is idle: it stays where it is.
3. Refine: try half a step toward each key's better neighbor, alone and in pairs. The pairs show whether two keys
   form a diagonal valley, along which the climb then continues.
4. Look out: where no trial on one side of the best is clearly worse, that may be a plateau. Try values far along it.

A move changes one key. Two keys often help for the same reason, as a higher rate and a higher momentum both lengthen
the steps. Moving both then leads onto a ridge, whose slope is lost in the noise: on the digits, such a climb from a
rate 1,000 times too low ends near a momentum of 0.999, and two points of accuracy behind.

This is version 1 of the climb, and must not change: see `CLIMBERS` in ``planning.py``.
"""

import itertools
import math
import statistics
from collections.abc import Sequence
from typing import Final

from structlearn.jobs.sweep.climb.axis import STEP
from structlearn.jobs.sweep.climb.rounds import Point, Rounds, Score
from structlearn.jobs.sweep.trial_ranking import best_trial

SIDES: Final = (-1, 1)
_FIRST_STRIDES: Final = (1, 3)
_LATER_STRIDES: Final = (2, 4, 6)
"""The multiples of a repeated move that one round tries."""
_HOP_RATIO: Final = 8
"""The ratio of two probes on a plateau. The range of values that learn is seldom narrower."""
_SCOUT_HOPS: Final = ((1, 2), (3, 4), (5, 6))
_LOOKOUT_HOPS: Final = ((1,), (2, 3))
"""The distances of the probes in each round."""
_CLEAR_MARGIN: Final = 3
"""Two scores differ clearly at this multiple of the typical difference between the best trial and the nearest ones."""
_IDLE_SHARE: Final = 0.05
"""A key is idle if its steps change the score by less than this share of what those of another key do."""


class Climber:
    """The decisions of one climb. They depend on nothing but the results in `rounds`."""

    def __init__(self, rounds: Rounds) -> None:
        self._rounds, self._axes = rounds, rounds.axes
        self._start: Point = (0,) * len(self._axes)

    def climb(self) -> None:
        """Run rounds until the climb has ended. Raises RoundOpenError and TrialLimitError."""
        self._rounds.run([self._start, *self._neighbors(self._start)])
        outcomes = [trial.outcome for trial in self._rounds.trials]
        if outcomes and not any(isinstance(outcome, Score) or outcome == "diverged" for outcome in outcomes):
            return
        self._scout()
        if self._score(self._best()) is None:
            return
        while True:
            center, negligible = self._settle()
            best_before = self._value(self._best())
            if not self._look_out(center, negligible):
                break
        # A gain that may be noise is followed once, and must not start a walk across the plateau.
        if best_before - self._value(self._best()) > negligible:
            self._settle()

    def _scout(self) -> None:
        """Probe at growing distances from the start, until a trial has learned."""
        has_diverged = self._rounds.outcome(self._start) == "diverged"
        start = self._score(self._start)
        is_at_chance = start is not None and start.at_chance
        # Lower values cure most divergence. A run at chance may have a rate that is too low, or too high.
        for sides in [(-1,), (1,)] if has_diverged else [SIDES]:
            for hops in _SCOUT_HOPS:
                # Beside a start at chance, a trial may pass for better by luck. So the first probes are always tried.
                if self._has_learned() and not (is_at_chance and hops == _SCOUT_HOPS[0]):
                    return
                probes = []
                for index, side in itertools.product(range(len(self._axes)), sides):
                    if has_diverged or not self._diverges_toward(index, side):
                        probes += self._probes(self._start, index, side, hops)
                if has_diverged and sides == (-1,):  # each of two keys may be too high by itself
                    probes.append(self._shift(self._start, [-hops[-1] * hop for hop in self._hops()]))
                self._rounds.run(probes)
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

    def _settle(self) -> tuple[Point, float]:
        """Ascend and refine, and do so again as long as a diagonal leads further.

        Returns:
            The point at which that ends, and the difference of scores that is negligible there.
        """
        while True:
            center = self._ascend()
            active = self._active_keys(center)
            refined = self._refine(center, active)
            diagonals = self._promising_diagonals(center, active)
            self._rounds.run(diagonals)
            if self._best() not in diagonals or self._best() in (center, refined):
                return refined, self._negligible_difference(center)
            self._stride(self._best(), _difference(self._best(), center))

    def _ascend(self) -> Point:
        """Move until no neighbor is better, except in idle keys. Return where that ends."""
        center = self._best()
        # The first round is already that of the start's neighbors, unless scouts or earlier moves have followed it.
        if self._rounds.trials[-1].round == 1:
            center = self._start
        previous: list[int] = []
        hopeful: list[Point] = []
        while True:
            # The sides that were worse a step ago are tried only once the others have failed.
            self._rounds.run(hopeful)
            if self._best_move(center) == center or not hopeful:
                self._rounds.run(self._neighbors(center))
            best = self._best_move(center)
            if best == center:
                return center
            move = _difference(best, center)
            sides = {index: self._better_side(center, index) for index in self._active_keys(center)}
            if move == previous:
                center, previous = self._stride(best, move), []
            else:
                center, previous = best, move
            hopeful = [self._along(best, index, side * STEP) for index, side in sides.items()] if center == best else []

    def _best_move(self, center: Point) -> Point:
        """Return the best of a point and its tried neighbors, without those in idle keys."""
        return self._best_of([center, *self._neighbors(center, self._active_keys(center))])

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

    def _stride(self, origin: Point, move: Sequence[int]) -> Point:
        """Try multiples of a move, and longer ones as long as the longest wins. Return the best point on the way."""
        # A batch size or a width sets the memory of a run, so an integer moves by single steps.
        has_integer = any(step and axis.scale == "integer" for step, axis in zip(move, self._axes, strict=True))
        multiples: Sequence[int] = (1,) if has_integer else _FIRST_STRIDES
        while True:
            points = [self._shift(origin, [multiple * step for step in move]) for multiple in multiples]
            self._rounds.run(points)
            best = self._best_of([origin, *points])
            if best != points[-1] or best == origin:
                return best
            origin = best
            if not has_integer:
                multiples = _LATER_STRIDES

    def _refine(self, center: Point, indices: Sequence[int]) -> Point:
        """Try half steps toward the better neighbors: in each key, in each pair, and in all. Return the best point."""
        groups = [*itertools.combinations(indices, 1), *itertools.combinations(indices, 2), tuple(indices)]
        points = [self._half_step(center, group) for group in groups]
        self._rounds.run(points)
        return self._best_of([center, *points])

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

    def _look_out(self, center: Point, negligible: float) -> bool:
        """Probe the sides on which nothing is clearly worse. Return whether that found a clearly better trial."""
        margin = max(_CLEAR_MARGIN * self._local_difference(center), negligible)
        best_before = self._value(self._best())
        for hops in _LOOKOUT_HOPS:
            probes = []
            for index, side in itertools.product(range(len(self._axes)), SIDES):
                if self._axes[index].scale == "plain" and not self._falls_off(center, index, side, margin):
                    probes += self._probes(center, index, side, hops)
            self._rounds.run(probes)
            if self._value(self._best()) < best_before - margin:
                return True
        return False

    def _local_difference(self, center: Point) -> float:
        """Return the median by which the nearest trials are worse. On a plateau, this measures the noise."""
        others = [trial.point for trial in self._rounds.trials if trial.point != center and self._score(trial.point)]
        nearest = sorted(others, key=lambda point: math.dist(point, center))[: len(self._axes) + 2]
        return statistics.median([abs(self._value(point) - self._value(center)) for point in nearest] or [0])

    def _falls_off(self, center: Point, index: int, side: int, margin: float) -> bool:
        """Return whether a trial on one side is clearly worse, and within half a step in the other keys."""
        for trial in self._rounds.trials:
            offsets = [position - middle for position, middle in zip(trial.point, center, strict=True)]
            is_on_side = side * offsets.pop(index) > 0 and all(abs(offset) < STEP for offset in offsets)
            if is_on_side and self._value(trial.point) > self._value(center) + margin:
                return True
        return False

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
        """Return the side of the better neighbor. At the end of an axis, there is only one."""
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
        """Return the best of some points. One at chance wins only if none has learned."""
        scores = {point: self._score(point) or Score(math.inf, at_chance=True) for point in points}
        rivals = [point for point in points if not scores[point].at_chance] or points
        return best_trial({point: scores[point].value for point in rivals}, lambda point: scores[point].tie_break)


def _difference(point: Point, origin: Point) -> list[int]:
    return [position - first for position, first in zip(point, origin, strict=True)]
