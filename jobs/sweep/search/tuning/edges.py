"""Find the values of a winner that lie at the edge of their range, and the values to try beyond it."""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from structlearn.jobs.sweep.random_search import parse_distribution
from structlearn.jobs.sweep.search.tuning.cell import Cell, Trial

EDGE_FRACTION: Final = 0.1
"""The part of a distribution's range, at each end, that counts as its edge."""
_CLOSE_TO_ONE: Final = 0.75
"""Values that rise to between this and 1, as momentums do, continue toward 1 and not beyond."""


def describe_edges(cell: Cell, winner: Trial, is_valid: Callable[[str, float], bool]) -> Iterator[str]:
    """Yield a sentence for each such value. A range that ends at 0, or where valid values end, has no edge there.

    Args:
        cell: a cell whose trials have ended.
        winner: its best trial.
        is_valid: returns whether the winner could train with another value for a key.
    """
    for key, space in cell.space.items():
        value = winner.values[key]
        numeric = [trial for trial in cell.trials if _is_number(trial.values[key])]
        tried = sorted({trial.values[key] for trial in numeric if trial.is_finished})
        if not _is_number(value) or value == 0 or len(tried) < 2:
            continue
        kind, bounds = parse_distribution(space) or ("choice", space)
        for side, outward in (("smallest", tried[::-1]), ("largest", tried)):
            if kind != "choice":
                inner, outer = bounds if side == "largest" else bounds[::-1]
                advice = _advise_range(kind, (inner, outer), value, outward[-1], partial(is_valid, key))
            elif value == outward[-1]:
                advice = _advise_list(outward, [trial.values[key] for trial in numeric], partial(is_valid, key))
            else:
                continue
            if advice:
                place = f"as the {side} value that was tried" if value == outward[-1] else f"among the {side} draws"
                yield f"{key}={value:g} is at the edge, {place}; {advice}"


def _advise_list(outward: Sequence[float], listed: Sequence[float], is_valid: Callable[[float], bool]) -> str:
    """Return what to try beyond the last of the finished values; empty if there is nothing."""
    cancelled = [value for value in listed if (value - outward[-1]) * (outward[-1] - outward[0]) > 0]
    if cancelled:
        return f"the trial of {cancelled[0]:g} was cancelled"
    further = [f"{value:g}" for value in _continue_values(outward) if is_valid(value)]
    return f"add {' and '.join(further)}" if further else ""


def _advise_range(
    kind: str, bounds: tuple[float, float], value: float, outermost: float, is_valid: Callable[[float], bool]
) -> str:
    """Return what to do about a drawn winner toward the second bound; empty if it is not at that edge."""
    inner, outer = bounds
    if _position(kind, inner, outer, value) < 1 - EDGE_FRACTION:
        return f"add draws toward {outer:g} with more sweep.tuning.trials" if value == outermost else ""
    wider = _widen(kind, inner, outer)
    if outer in {0, wider} or not is_valid(wider):
        return ""
    return f"widen its range to [{min(inner, wider):g}, {max(inner, wider):g}]"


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
