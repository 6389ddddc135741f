"""Find the values of a winner that lie at the edge of their range, and the values to try beyond it."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import copy
from functools import partial
from typing import Any, Final

from structlearn.arguments.tuning_file import Trial
from structlearn.arguments.tuning_messages import Edge, EdgeKind
from structlearn.jobs.sweep.file.random_search import has_distribution, parse_distribution
from structlearn.jobs.sweep.search.tuning.cell import Cell

EDGE_FRACTION: Final = 0.1
"""The part of a distribution's range, at each end, that counts as its edge."""
_CLOSE_TO_ONE: Final = 0.75
"""Values that rise to between this and 1, as momentums do, continue toward 1 and not beyond."""


def find_edges(cell: Cell, winner: Trial, is_valid: Callable[[str, Any], bool]) -> Iterator[Edge]:
    """Yield the edge of each such value. A range that ends at 0, or where valid values end, has no edge there.

    Args:
        cell: a cell whose trials have ended.
        winner: its best trial.
        is_valid: returns whether the winner could train with another value for a key.
    """
    for key, space in cell.space.items():
        trials = [(trial.values[key], trial.is_finished) for trial in cell.trials]
        yield from _edges_of_value(key, space, winner.values[key], trials, partial(is_valid, key))


def _edges_of_value(
    key: str, space: Any, value: Any, trials: Sequence[tuple[Any, bool]], is_valid: Callable[[Any], bool]
) -> Iterator[Edge]:
    """Yield the edges of a winner's value and those inside it. `trials` has (value, whether it has finished)."""
    kind, options = parse_distribution(space) or ("", ())
    if kind == "choice" and value not in options:
        # Only the trials that have drawn the winner's option say something about the ranges in it.
        option = next((option for option in options if _can_give(option, value)), None)
        if option is not None:
            alike = [trial for trial in trials if _can_give(option, trial[0])]
            if sum(is_finished for _, is_finished in alike) == 1 < len(trials):
                yield Edge("only_draw", key)
            yield from _edges_of_value(key, option, value, alike, is_valid)
    elif not kind and has_distribution(space):
        for name, inner in _items(space).items():
            inner_trials = [(whole[name], is_finished) for whole, is_finished in trials]
            if has_distribution(inner):
                is_inner_valid = partial(_is_valid_inside, is_valid, value, name)
                yield from _edges_of_value(f"{key}.{name}", inner, value[name], inner_trials, is_inner_valid)
    elif _is_number(value) and value != 0:
        yield from _edges_of_number(key, space, value, trials, is_valid)


def _items(section: Any) -> Mapping[Any, Any]:
    return section if isinstance(section, Mapping) else dict(enumerate(section))


def _can_give(space: Any, value: Any) -> bool:
    """Return whether a value can be a draw from a part of a search space."""
    kind, given = parse_distribution(space) or ("", ())
    if kind == "choice":
        return any(_can_give(option, value) for option in given)
    if kind:
        return _is_number(value) and bool(min(given) <= value <= max(given))
    if not has_distribution(space):
        return bool(space == value)
    if not isinstance(value, Mapping | list) or _items(value).keys() != _items(space).keys():
        return False
    return all(_can_give(inner, value[name]) for name, inner in _items(space).items())


def _is_valid_inside(is_valid: Callable[[Any], bool], section: Any, name: Any, value: Any) -> bool:
    changed = copy(section)
    changed[name] = value
    return is_valid(changed)


def _edges_of_number(
    key: str, space: Any, value: float, trials: Sequence[tuple[Any, bool]], is_valid: Callable[[float], bool]
) -> Iterator[Edge]:
    listed = [number for number, _ in trials if _is_number(number)]
    tried = sorted({number for number, is_finished in trials if is_finished and _is_number(number)})
    kind, bounds = parse_distribution(space) or ("choice", space)
    if len(tried) < 2:
        return
    for is_low, outward in ((True, tried[::-1]), (False, tried)):
        if kind != "choice":
            inner, outer = bounds[::-1] if is_low else bounds
            edge, beyond = _beyond_range(kind, (inner, outer), value, outward[-1], is_valid)
        elif value == outward[-1]:
            edge, beyond = _beyond_list(outward, listed, is_valid)
        else:
            continue
        if beyond:
            yield Edge(edge, key, value, is_low, beyond)


def _beyond_list(
    outward: Sequence[float], listed: Sequence[float], is_valid: Callable[[float], bool]
) -> tuple[EdgeKind, list[float]]:
    """Return what to try beyond the last of the finished values; no numbers if there is nothing."""
    cancelled = [value for value in listed if (value - outward[-1]) * (outward[-1] - outward[0]) > 0]
    if cancelled:
        return "cancelled", cancelled[:1]
    further = list(filter(is_valid, _continue_values(outward)))
    halfway = (outward[-1] + 1) / 2
    if not further and 0 <= outward[-2] < outward[-1] < 1 and is_valid(halfway):  # a rate whose next step passes 1
        further = [halfway]
    return "list", further


def _beyond_range(
    kind: str, bounds: tuple[float, float], value: float, outermost: float, is_valid: Callable[[float], bool]
) -> tuple[EdgeKind, list[float]]:
    """Return what to try for a drawn winner toward the second bound; no numbers if it is not at that edge."""
    inner, outer = bounds
    if _position(kind, inner, outer, value) < 1 - EDGE_FRACTION:
        return "draws", [outer] if value == outermost else []
    wider = _widen(kind, inner, outer)
    can_widen = outer not in {0, wider} and is_valid(wider)
    return "range" if value == outermost else "near_range", sorted([inner, wider]) if can_widen else []


def _is_number(value: Any) -> bool:
    return type(value) in {int, float} and math.isfinite(value)


def _continue_values(values: Sequence[float]) -> list[float]:
    """Return up to two values that continue a rising or falling sequence: 0.3 and 1 after 0.01, 0.03 and 0.1."""
    before, last = values[-2:]
    first = values[-3] if len(values) > 2 else math.nan
    step = last - before
    is_whole = all(isinstance(value, int) for value in values)
    if max(before, _CLOSE_TO_ONE) < last < 1:
        return [1 - (1 - last) / 2, 1 - (1 - last) / 10]
    if before * last <= 0 or (math.isclose(before - first, step) and last + step > 0):
        further = [last + step, last + 2 * step]
    else:
        ratio = last / before
        further = [last * ratio, last * ratio * ratio]
        factor = max(ratio, before / last)
        is_binary = is_whole and math.log2(factor).is_integer()  # as widths and batch sizes are
        if factor >= 2 and not is_binary:  # finer steps could be rounded back to the last value
            further = [_nearest_round_value(each) for each in further if 0 < abs(each) < math.inf]
    rounded = [round(each) if is_whole else float(f"{each:.3g}") for each in further if math.isfinite(each)]
    return [each for each in dict.fromkeys(rounded) if each * last > 0 and each != last]


def _nearest_round_value(value: float) -> float:
    """Return the nearest of 1, 2, 3 and 5 times a power of ten, on a logarithmic scale."""
    exponent, rest = divmod(math.log10(abs(value)), 1)
    leading = min((1, 2, 3, 5, 10), key=lambda each: abs(math.log10(each) - rest))
    return math.copysign(leading * 10**exponent, value)


def _position(kind: str, inner: float, outer: float, value: float) -> float:
    """Return where a value lies between two bounds, from 0 to 1, on the distribution's scale."""
    if kind.startswith("log"):
        return math.log(value / inner) / math.log(outer / inner)
    return (value - inner) / (outer - inner)


def _widen(kind: str, inner: float, outer: float) -> float:
    """Return the bound that replaces `outer`: a decade or half the range further out, but not across 0."""
    if kind.startswith("log"):
        wider = outer * 10 if outer > inner else outer / 10
    elif inner < outer < 1:
        wider = min(outer + (outer - inner) / 2, (outer + 1) / 2)
    else:
        wider = outer + (outer - inner) / 2
    if wider * outer <= 0:
        wider = outer / 10
    if kind.endswith("integer"):
        return math.ceil(wider)
    return float(f"{wider:.4g}")
