"""The climb's strategy: a pattern search (Hooke and Jeeves 1961) whose rounds also try what the next may need.

1. Try the start, and two steps to each side in each key. A single key tries its neighbors too. Scout if need be.
2. Around the best trial, the *center*, try the neighbors, multiples of the last move, and the other keys' best values.
3. Try half steps, and the diagonals that they promise. With one or two keys, they can share the neighbors' round.
4. Where no trial on one side is clearly worse, try values far along that plateau, and further while gains grow.
5. If nothing says that a trial has learned, look far down before the end.

An integer may set a run's memory, so it never lies more than two steps above a value that was the start or the best.

A key that is far off travels alone. Otherwise another makes up for it, and the climb ends on a ridge. With a momentum
in the joint moves, climbs on the digits from a rate 500 times too low ended at 8.0 % error, against 6.1 % without.
So if the last move was longer than a step and changed one key, the climb keeps its direction even when the next center
differs in several keys.

Above some rate, a network dies and guesses. Its scores still differ, and the luckiest looks like a peak. Only a verdict
of `chance` tells the two apart, and scripts and most monitors have none. That is the reason for the last step.

The package's docstring, in ``__init__.py``, defines the words: scout, lookout, hop, rim, ray and others.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from structlearn.arguments.tuning_messages import FlatRange
from structlearn.jobs.sweep.climb.axis import STEP
from structlearn.jobs.sweep.climb.climber import LOOKOUT_HOPS, SCOUT_HOPS, SIDES, Climber, difference
from structlearn.jobs.sweep.climb.differences import clear_margin, find_ties, noisy_tie_margin
from structlearn.jobs.sweep.climb.rounds import Point, Rounds

_FIRST_RATIO: Final = 4
_MAX_STRIDE_RATIO: Final = 16
"""With a large factor, the first round and the strides take fewer steps, so as to stay near these ratios."""
_MAX_PAIRED_KEYS: Final = 4
"""Only the keys with the largest effects are tried in pairs, so that a round grows linearly with the number of keys."""
_LOPSIDED: Final = 3
"""On a parabola, a half step gains if one neighbor falls behind the center by this multiple of what the other does."""
_GROWING_GAIN: Final = 2
"""A plateau is about to end if its last gain, however small, exceeds this multiple of the one before."""
_MIN_NOISY_RANGE: Final = 64
"""The ratio of values that noisy trials must span to show that a key has no effect."""
_PLATEAU_DROP: Final = 4
"""A far probe lies on the center's plateau if it falls behind by at most this multiple of what nearer trials do."""


class PatternSearch(Climber):
    """The decisions of one climb."""

    def __init__(self, rounds: Rounds) -> None:
        super().__init__(rounds)
        self._keys = range(len(self._axes))
        self._center, self._may_look_out = self._start, True
        self._has_looked_down = False

    def climb(self) -> None:
        """Run rounds until the climb has ended. Raises RoundOpenError and TrialLimitError."""
        first = self._neighbors(self._start) if len(self._keys) == 1 else []
        for index, side in itertools.product(self._keys, SIDES):
            distance = min(2 * STEP, self._axes[index].positions_for(_FIRST_RATIO))
            first.append(self._along(self._start, index, side * distance))
        if not self._begin(first) or not self._axes:
            return
        previous, self._center = self._start, self._best()
        move = difference(self._center, previous)
        while better := self._find_better(previous, move):
            previous, self._center = self._center, better
            latest = difference(better, previous)
            # If other keys have joined a long move, only its own key travels on.
            if not (_length(move) > STEP and len(_moved(move)) == 1 < len(_moved(latest))):
                move = latest

    def conclude(self, best: Point) -> tuple[Point, list[FlatRange]]:
        """Return the winner and the flat ranges. Along such a range, the earliest trial wins, and not a rounding."""
        found = [self._find_flat_range(index) or self._find_noisy_flat_range(index) for index in self._keys]
        flat_ranges = [flat for flat in found if flat]
        winner = self._best() if flat_ranges else best
        # Trials that have learned nothing tie whatever their values are.
        return winner, flat_ranges if self._has_learned() else []

    def _find_better(self, previous: Point, move: Sequence[int]) -> Point | None:
        """Run the rounds around the center until one gives a better center; return None if none does."""
        center, has_probed = self._center, False
        for points, probes in self._plan_rounds(previous, move):
            self._rounds.run([*points, *probes])
            has_probed = has_probed or bool(probes)
            best = self._best_of(_whole_steps(trial.point for trial in self._rounds.trials))
            if self._best_of([center, best]) == center or _length(difference(self._best(), center)) < STEP:
                continue
            gain = self._value(center) - self._value(best)
            is_idle = all(best[index] == center[index] for index in self._active_keys(center))
            if is_idle and gain < self._negligible_difference(center):
                continue
            # A gain that may be noise waits for the last probes, and must not start a walk across the plateau.
            is_clear = gain > self._margin()
            if is_clear or not (has_probed and self._lookouts()):
                self._may_look_out = is_clear or (self._may_look_out and not has_probed)
                return best
        return None

    def _plan_rounds(self, previous: Point, move: Sequence[int]) -> Iterator[tuple[list[Point], list[Point]]]:
        """Yield the near points and the far probes of each round around the center, once the last round has ended."""
        center, keys = self._center, self._keys
        if _length(move) > STEP and self._is_at_rim(move) and self._rounds.trials[-1].round > 1:
            yield self._strides(move, 1), []
        points = [*self._neighbors(center), *self._strides(move, 1), *self._strides(move, -1)]
        is_near = not any(self._is_at_rim([side] * len(keys)) for side in SIDES)
        if len(keys) > 1:
            is_near = is_near and len(keys) == 2 and _length(move) <= 2 * STEP
            halves = self._half_steps(center, keys, keys) if is_near else []
            yield [*points, *self._joint_moves(previous), *halves], []
        elif is_near:
            halves = [] if self._find_flat_range(0) else [self._along(center, 0, side) for side in SIDES]
            yield [*points, *halves], self._lookouts()
        else:
            yield points, []
        while True:
            rises = {index: self._differences(center, index) or [0] for index in self._active_keys(center)}
            active = [index for index in rises if not self._find_flat_range(index)]
            paired = sorted(sorted(active, key=lambda index: -min(rises[index]))[:_MAX_PAIRED_KEYS])
            points = self._promising_diagonals(center, paired)
            # The half steps of the neighbors' round had to guess the better sides.
            missed = [index for index in active if self._untried([self._half_step(center, [index])])]
            if not is_near or any(max(rises[index]) > _LOPSIDED * min(rises[index]) for index in missed):
                points += self._half_steps(center, active, paired)
            probes = self._lookouts()
            if not self._untried([*points, *probes]):
                break
            yield points, probes
        score = self._score(self._center)
        if score is not None and not score.is_judged and not self._has_looked_down:
            self._has_looked_down = True
            self._look_down()
            yield [], []  # a better probe becomes the center

    def _look_down(self) -> None:
        """Probe further and further below the center in each key with an effect, until its plateau has ended."""
        keys = [index for index in self._active_keys(self._center) if self._axes[index].scale == "plain"]
        for hops in SCOUT_HOPS:
            keys = [index for index in keys if not self._has_left_plateau(index)]
            self._rounds.run(point for index in keys for point in self._probes(self._center, index, -1, hops))

    def _has_left_plateau(self, index: int) -> bool:
        """Return whether a trial below the center in one key is much better, or one far below it is much worse."""
        center, level = self._center, _PLATEAU_DROP * self._largest_drop(index)
        far = self._probes(center, index, -1, SCOUT_HOPS[0])[-1][index]
        points = [trial.point for trial in self._rounds.trials]
        has_gained = any(self._value(point) < self._value(center) - level for point in self._ray(center, index, -1))
        return has_gained or any(self._value(at) > self._value(center) + level for at in points if at[index] <= far)

    def _largest_drop(self, index: int) -> float:
        """Return by how much the trials within one hop below the center differ from it at most."""
        center, hop = self._center, self._hops()[index]
        near = [point for point in self._ray(center, index, -1) if center[index] - point[index] < hop]
        return max((abs(self._value(point) - self._value(center)) for point in near if self._score(point)), default=0)

    def _is_at_rim(self, move: Sequence[int]) -> bool:
        """Return whether a key can continue in the direction of a move, and no trial lies further that way."""
        for index in _moved(move):
            side = 1 if move[index] > 0 else -1
            neighbor = self._along(self._center, index, side * STEP)
            is_passed = any(side * (trial.point[index] - self._center[index]) > 0 for trial in self._rounds.trials)
            if not is_passed and neighbor != self._center and self._rounds.allows(neighbor):
                return True
        return False

    def _strides(self, move: Sequence[int], side: int) -> list[Point]:
        """Return the points 1, 2, 4 and more steps further along a move (1) or back (-1), as far as they are new."""
        length = _length(move)
        reach = self._reach(move) if side > 0 else length - STEP
        points, distance = [], STEP
        while length and distance <= reach:
            points.append(self._shift(self._center, [side * distance * round(part / length) for part in move]))
            distance *= 2
        return list(itertools.takewhile(lambda point: self._rounds.outcome(point) is None, points))

    def _reach(self, move: Sequence[int]) -> int:
        """Return how far a round may continue a move."""
        moved = _moved(move)
        # A batch size or a width sets the memory of a run. Only a single key's three rounds need two steps.
        if len(self._keys) > 1 and any(self._axes[index].scale == "integer" and move[index] > 0 for index in moved):
            return STEP
        if not self._is_at_rim(move):
            return STEP if _length(move) == STEP and len(moved) == 1 else 2 * STEP
        if any(self._axes[index].scale != "plain" for index in moved):
            return 2 * STEP
        limits = [self._axes[index].positions_for(_MAX_STRIDE_RATIO) for index in moved]
        return max(2 * STEP, min(2 * _length(move), max(abs(self._center[index]) for index in moved), *limits))

    def _joint_moves(self, previous: Point) -> list[Point]:
        """Return the center with the values that the other keys preferred before it moved, and points beside that."""
        center, moved = self._center, _moved(difference(self._center, previous))
        joint = list(center)
        for index in self._keys:
            if index not in moved and self._axes[index].scale != "fraction":
                joint[index] = self._best_of(_whole_steps([previous, *self._line(previous, index)]))[index]
        if tuple(joint) == center:
            return [self._shift(center, [STEP * self._better_side(center, index) for index in self._keys])]
        return [tuple(joint), *self._neighbors(tuple(joint), moved if len(moved) == 1 else [])]

    def _lookouts(self) -> list[Point]:
        """Return the next probes on each side of the center whose trials are not clearly worse."""
        center, probes = self._center, []
        ceiling = self._value(center) + self._margin()
        for index, side in itertools.product(self._keys, SIDES):
            ray = self._ray(center, index, side)
            if self._axes[index].scale == "plain" and ray and max(map(self._value, ray)) <= ceiling:
                is_probed = abs(ray[-1][index] - center[index]) >= self._hops()[index]
                probes += self._probes(center, index, side, LOOKOUT_HOPS[1 if is_probed else 0])
        probes = self._untried(probes) if self._may_look_out else []
        return probes or self._follow_growing_gains()

    def _follow_growing_gains(self) -> list[Point]:
        """Return probes beyond each side's last trial, if that is its best one and the gains toward it grow."""
        probes = []
        for index, side in itertools.product(self._keys, SIDES):
            ray = [self._center, *self._ray(self._center, index, side)]
            values = [self._value(point) for point in ray]
            if self._axes[index].scale != "plain" or len(ray) < 3 or values[-1] > min(values):
                continue
            if values[-2] - values[-1] > _GROWING_GAIN * (values[-3] - values[-2]) > 0:
                probes += self._probes(ray[-1], index, side, (1, 2))
        return self._untried(probes)

    def _find_flat_range(self, index: int) -> FlatRange | None:
        """Return the values at one end of a key's line that tie with its best trial, if they span more than a step."""
        axis, line = self._axes[index], self._line(self._center, index)
        ties = [point for point in find_ties({point: self._score(point) for point in line}) if self._score(point)]
        for side, points in (("below", line), ("above", line[::-1])):
            flat = [point[index] for point in itertools.takewhile(ties.__contains__, points)]
            if flat and max(flat) - min(flat) > STEP:
                ends = axis.value_at(min(flat)), axis.value_at(max(flat))
                return FlatRange(axis.key, "both" if ties == line else side, *ends)
        return None

    def _find_noisy_flat_range(self, index: int) -> FlatRange | None:
        """Return the smallest values of a key's line, if its effect fades into the noise there.

        Noise also hides a slope toward a bound. When any end of a line could count, over more than a step and within
        `clear_margin`, a `max` beyond which each step gained the noise's standard deviation lost 30 of 44 warnings.
        """
        axis, line = self._axes[index], self._line(self._center, index)
        ceiling = min(map(self._value, line)) + noisy_tie_margin(self._values())
        flat = [
            axis.value_at(point[index]) for point in itertools.takewhile(lambda at: self._value(at) < ceiling, line)
        ]
        if 0 < len(flat) < len(line) and flat[-1] >= _MIN_NOISY_RANGE * flat[0]:
            return FlatRange(axis.key, "below", flat[0], flat[-1])
        return None

    def _margin(self) -> float:
        return max(clear_margin(self._values()), self._negligible_difference(self._center))

    def _values(self) -> dict[Point, float]:
        return {trial.point: self._value(trial.point) for trial in self._rounds.trials}

    def _line(self, point: Point, index: int) -> list[Point]:
        return [*reversed(self._ray(point, index, -1)), point, *self._ray(point, index, 1)]


def _whole_steps(points: Iterable[Point]) -> list[Point]:
    return [point for point in points if all(position % STEP == 0 for position in point)]


def _length(move: Sequence[int]) -> int:
    return max(map(abs, move))


def _moved(move: Sequence[int]) -> list[int]:
    return [index for index, distance in enumerate(move) if distance]
