"""Validation of arguments: names, numbers and intervals.

Every message gives the value that was passed, the values that are allowed, and the fix.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from difflib import get_close_matches
from math import isfinite
from numbers import Integral


def check_choice(what: str, given: str, allowed: Iterable[str]) -> None:
    """Raise ValueError, with the nearest name as a suggestion, unless `given` is among `allowed`."""
    names = list(allowed)
    if given in names:
        return
    raise ValueError(f"unknown {what} {_with_suggestion(given, names)}; use one of: {', '.join(names)}")


def _with_suggestion(given: str, names: Sequence[str]) -> str:
    near = get_close_matches(str(given), names, n=1)
    return f"{given!r} (did you mean {near[0]!r}?)" if near else repr(given)


def check_count(what: str, given: int) -> int:
    """Return `given`; raise ValueError unless it is an integer of at least 1."""
    # Integral and not int: sizes also come from numpy.
    if not isinstance(given, Integral) or isinstance(given, bool) or given < 1:
        raise ValueError(f"{what} must be a whole number of at least 1, got {given!r}")
    return int(given)


def check_share(what: str, given: float, *, zero: bool = False) -> float:
    """Return `given`; raise ValueError unless it is above 0 (with `zero`, at least 0) and below 1."""
    if not (0 < given < 1 or (zero and given == 0)):
        least = "at least 0" if zero else "above 0"
        raise ValueError(f"{what} must be {least} and below 1, got {given!r}")
    return float(given)


def check_positive(what: str, given: float, *, zero: bool = False) -> float:
    """Return `given`; raise ValueError unless it is finite and above 0 (with `zero`, at least 0)."""
    if not (isfinite(given) and (given > 0 or (zero and given == 0))):
        raise ValueError(f"{what} must be {'at least' if zero else 'above'} 0, got {given!r}")
    return float(given)


def check_layer_factors(
    factors: Mapping[str, float], layers: Sequence[str], *, if_empty: str, describe_unknown: Callable[[str], str]
) -> None:
    """Raise ValueError unless `factors` gives some of a method's `layers` a factor of at least 0.

    Args:
        factors: the option ``factors``.
        layers: the names that it may have.
        if_empty: what the method would do without any layer, for the error.
        describe_unknown: returns the error for another name, which it gets quoted and with a suggestion.
    """
    if not factors:
        raise ValueError(f"factors names no layer, so {if_empty}; name some of: {', '.join(layers)}")
    for layer, factor in factors.items():
        if layer not in layers:
            raise ValueError(describe_unknown(_with_suggestion(layer, layers)))
        check_positive(f"the factor of {layer!r}", factor, zero=True)


def check_interval(what: str, low: float, high: float) -> tuple[float, float]:
    """Return `(low, high)`; raise ValueError unless both are finite, above 0, and in this order. They may be equal."""
    if not (isfinite(low) and isfinite(high) and 0 < low <= high):
        raise ValueError(f"{what} must be an interval above 0 with its lower end first, got [{low!r}, {high!r}]")
    return float(low), float(high)
