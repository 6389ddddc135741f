"""Which differences between scores count: those beyond a tie, and those beyond the noise."""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from structlearn.jobs.sweep.climb.rounds import Point, Score

_TIE: Final = 1e-4
"""Scores tie within this share of their size."""
_MAX_NOISY_TIE: Final = 1e-3
"""However noisy scores are, a difference beyond this share of their size may matter."""
_CLEAR_MARGIN: Final = 3
"""Two scores differ clearly at this multiple of the noise."""
_PLATEAU_SPREAD: Final = 10
"""No scores differ clearly while all lie within this multiple of the noise, which few trials often underestimate."""
_MAX_BUMP_LEVEL: Final = 4
"""A bump is noise only within this multiple of its height from the best score. Far worse trials are often erratic."""


def find_ties(scores: Mapping[Point, Score | None]) -> list[Point]:
    """Return the points that tie with the best one. One at chance is among them only if none has learned."""
    known = {point: score or Score(math.inf, at_chance=True) for point, score in scores.items()}
    rivals = [point for point in known if not known[point].at_chance] or list(known)
    lowest = min(known[point].value for point in rivals)
    rivals = [point for point in rivals if math.isclose(known[point].value, lowest, rel_tol=_TIE)]
    lowest = min(known[point].tie_break for point in rivals)
    return [point for point in rivals if math.isclose(known[point].tie_break, lowest, rel_tol=_TIE)]


def clear_margin(values: Mapping[Point, float]) -> float:
    """Return the difference that is neither a tie nor noise. A trial without a score has the value infinity."""
    lowest, noise = min(values.values()), _estimate_noise(values)
    is_plateau = max(values.values()) - lowest < _PLATEAU_SPREAD * noise
    return max(noise * (_PLATEAU_SPREAD if is_plateau else _CLEAR_MARGIN), _TIE * abs(lowest))


def noisy_tie_margin(values: Mapping[Point, float]) -> float:
    """Return the difference that is both within the noise and too small to matter; 0 without noise."""
    return min(_CLEAR_MARGIN * _estimate_noise(values), _MAX_NOISY_TIE * abs(min(values.values())))


def _estimate_noise(values: Mapping[Point, float]) -> float:
    """Return the highest *bump*: the amount by which a trial is worse than others on both of its sides.

    Without noise, scores rise on both sides of a minimum, however sharp or lopsided it is.
    """
    lowest, noise = min(values.values()), 0.0
    for line in _list_lines({point: value for point, value in values.items() if math.isfinite(value)}):
        for middle in range(1, len(line) - 1):
            bump = line[middle] - max(min(line[:middle]), min(line[middle + 1 :]))
            if line[middle] - lowest < _MAX_BUMP_LEVEL * bump:
                noise = max(noise, bump)
    return noise


def _list_lines(values: Mapping[Point, float]) -> Iterator[Sequence[float]]:
    """Yield the values of each set of points that differ in one key, in the order of that key."""
    lines: dict[tuple[Point, Point], list[float]] = {}
    for point in sorted(values):
        for index in range(len(point)):
            lines.setdefault((point[:index], point[index + 1 :]), []).append(values[point])
    yield from lines.values()
