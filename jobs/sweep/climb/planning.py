"""Replay the climbs of one cell over the results that are known, and say what they want and how they ended."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from structlearn.arguments.tuning_messages import Edge, FlatRange
from structlearn.jobs.sweep.climb.axis import STEP, Axis
from structlearn.jobs.sweep.climb.climber import SIDES
from structlearn.jobs.sweep.climb.rounds import (
    Outcome,
    Point,
    Refusal,
    RoundOpenError,
    Rounds,
    Score,
    TrialLimitError,
    Tried,
)
from structlearn.jobs.sweep.climb.strategy import PatternSearch
from structlearn.jobs.sweep.trial_ranking import best_trial

_BASE_TRIALS: Final = 5
_TRIALS_PER_KEY: Final = 25


class ClimbTrial(NamedTuple):
    """The values of all tuned keys in one trial, and its round, from 1."""

    values: dict[str, Any]
    round: int


@dataclass(frozen=True)
class Climb:
    """The state of a search.

    Attributes:
        trials: all that it has wanted so far, by round and then by listed setting. The open ones can train side by
            side. A listed setting does not wait for the others, so a later call may insert trials before the end.
        is_ended: whether all trials have a result, and no further one will follow.
        winner: once it has ended, the values of the best trial; None if no trial has a score.
        edges: once it has ended, one if it ended at the limit, one if nothing has learned, and one for each key whose
            winner lies at a bound, unless the key has no effect there.
        flat_ranges: once it has ended, where the keys have no effect.
    """

    trials: tuple[ClimbTrial, ...]
    is_ended: bool
    winner: dict[str, Any] | None = None
    edges: tuple[Edge, ...] = ()
    flat_ranges: tuple[FlatRange, ...] = ()


def trial_limit(keys: int, listed_count: int) -> int:
    """Return the most trials that a search can have, with this many keys that climb."""
    return listed_count * (_BASE_TRIALS + _TRIALS_PER_KEY * keys if keys else 1)


def plan_climb(
    axes: Sequence[Axis],
    listed: Sequence[dict[str, Any]],
    outcome: Callable[[dict[str, Any]], Outcome],
    is_valid: Callable[[dict[str, Any]], bool],
) -> Climb:
    """Replay a search up to its first open trials, or to its end.

    Each listed setting has a climb of its own, as the best rate of one optimizer or schedule says little about that
    of another. So a longer list keeps all earlier trials.

    Args:
        axes: the keys that climb.
        listed: the distinct combinations of the other tuned keys; ``[{}]`` without any.
        outcome: returns the result of a trial's values.
        is_valid: returns whether a trial may have these values. Others cost no trial, and act as bounds.
    """
    limit = trial_limit(len(axes), 1)
    climbs = [Rounds(axes, fixed, outcome, is_valid, limit) for fixed in listed]
    climbers = {rounds: PatternSearch(rounds) for rounds in climbs}
    is_ended, at_limit = True, 0
    for climber in climbers.values():
        try:
            climber.climb()
        except RoundOpenError:
            is_ended = False
        except TrialLimitError:
            at_limit += 1
    tried = [(rounds, trial) for rounds in climbs for trial in rounds.trials]
    tried.sort(key=lambda pair: pair[1].round)
    trials = tuple(ClimbTrial(rounds.values(trial.point), trial.round) for rounds, trial in tried)
    if not is_ended:
        return Climb(trials, is_ended=False)

    edges = [Edge("limit", numbers=[limit, at_limit, len(listed)])] if at_limit else []
    scored = {(rounds, trial.point): trial.outcome for rounds, trial in tried if isinstance(trial.outcome, Score)}
    if not scored:
        return Climb(trials, is_ended=True, edges=tuple(edges))
    rounds, point = best_trial({key: score.value for key, score in scored.items()}, lambda key: scored[key].tie_break)
    if all(score.at_chance for score in scored.values()):
        edges.append(Edge("chance"))
    point, flats = climbers[rounds].conclude(point)
    edges += [edge for edge in _find_bounds(rounds, point) if not any(flat.covers(edge) for flat in flats)]
    return Climb(trials, is_ended=True, winner=rounds.values(point), edges=tuple(edges), flat_ranges=tuple(flats))


def _find_bounds(rounds: Rounds, winner: Point) -> Iterator[Edge]:
    """Yield an edge for each key in which the search could not go beyond the winner."""
    for index, axis in enumerate(rounds.axes):
        value = axis.value_at(winner[index])
        for side in SIDES:
            in_line = [(axis.value_at(trial.point[index]), trial.outcome) for trial in _in_line(rounds, winner, index)]
            beyond = [(other, outcome) for other, outcome in in_line if side * (other - value) > 0]
            refused = {other: outcome.error for other, outcome in beyond if isinstance(outcome, Refusal)}
            if not all(isinstance(outcome, Refusal) for _, outcome in beyond):
                continue
            position, is_low = axis.clamp(winner[index] + side * STEP), side < 0
            if axis.scale == "integer" and value == 1 and is_low:
                continue
            if refused:
                nearest = max(refused) if is_low else min(refused)
                yield Edge("refused", axis.key, value, is_low, [nearest], error=refused[nearest])
            elif value == (axis.low if is_low else axis.high):
                yield Edge("bound", axis.key, value, is_low)
            elif axis.value_at(position) == value:
                yield Edge("fraction" if axis.scale == "fraction" else "reach", axis.key, value, is_low)
            elif not rounds.allows((*winner[:index], position, *winner[index + 1 :])):
                yield Edge("invalid", axis.key, value, is_low, [axis.value_at(position)])


def _in_line(rounds: Rounds, winner: Point, index: int) -> Iterator[Tried]:
    """Yield the trials that lie within half a step of the winner in all keys but one."""
    for trial in rounds.trials:
        if all(abs(trial.point[other] - winner[other]) < STEP for other in range(len(winner)) if other != index):
            yield trial
