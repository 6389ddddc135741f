"""Random search (Bergstra and Bengio 2012): parse a search space, and sample a reproducible sequence of settings.

Each value is derived from a hash of the seed, its key and the index of the draw. Run ids depend on it, so it must stay
the same for years, which numpy does not promise for its generators. Numbers are rounded, because machines differ in the
last bit of exp.
"""

import hashlib
import math
from collections.abc import Callable, Iterator, Mapping
from fractions import Fraction
from typing import Any, Final

from structlearn.hpc.config.dotted_keys import iter_dotted_items
from structlearn.hpc.config.user_input import fold_spelling, match_spelling, normalize_input
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError

DIGITS: Final = 4
"""Significant digits of a drawn number, not counting those that all numbers of its interval have in common."""
MAX_BOUND: Final = 1e15
MAX_DRAWS_PER_SETTING: Final = 20
"""Draws per requested setting after which a search space counts as exhausted."""


def round_draw(kind: str, low: float, high: float, value: float) -> float:
    """Round a number that was drawn from a distribution to `DIGITS` digits, and keep it within the bounds."""
    if kind == "uniform":
        value = round(value, _uniform_decimals(low, high))
    elif kind == "log_uniform":
        value = float(f"{value:.{_log_uniform_digits(low, high)}g}")
    return min(max(value, low), high)


def _uniform_decimals(low: float, high: float) -> int:
    return DIGITS - math.ceil(math.log10(high - low))


def _log_uniform_digits(low: float, high: float) -> int:
    common = max(0, -math.ceil(math.log10((high - low) / high)))
    return DIGITS + common


def _uniform_quantile(low: float, high: float, fraction: float) -> float:
    return low + fraction * (high - low)


def _log_uniform_quantile(low: float, high: float, fraction: float) -> float:
    return math.pow(low, 1 - fraction) * math.pow(high, fraction)


def _integer_quantile(low: float, high: float, fraction: float) -> float:
    return low + math.floor(fraction * (high + 1 - low))


def _log_integer_quantile(low: float, high: float, fraction: float) -> float:
    return math.floor(low * math.pow((high + 1) / low, fraction))


QUANTILES: Final[dict[str, Callable[[float, float, float], float]]] = {
    "log_uniform": _log_uniform_quantile, "uniform": _uniform_quantile,
    "integer": _integer_quantile, "log_integer": _log_integer_quantile,
}  # fmt: skip
DISTRIBUTIONS: Final = (*QUANTILES, "choice")

_Sampler = Callable[[str], Any]
"""Maps a string that identifies seed, draw and key to a value."""


def flatten_space(space: Mapping[str, Any]) -> dict[str, Any]:
    """Return a search space with dotted keys instead of sections, so that a draw keeps the file's other keys.

    Raises:
        ConfigError: a key is given both nested and dotted.
    """
    found = {}
    for section, whole in space.items():
        varies = has_distribution(whole)
        for key, value in iter_leaves(section, whole) if varies else [(section, whole)]:
            if key in found:
                raise ConfigError(f"sweep.random: {key} is given twice; keep one")
            found[key] = {"choice": [value]} if varies and not has_distribution(value) else value
    return found


def iter_leaves(key: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the values and distributions in a section by their dotted keys; any other value as it is."""
    return iter_dotted_items({key: value}, is_leaf=parse_distribution)


def sample_settings(space: Mapping[str, Any], runs: int, seed: int, *, where: str = "sweep") -> list[dict[str, Any]]:
    """Return the first `runs` distinct settings in a seed's sequence.

    Args:
        space: for each key a distribution, or a list or section that contains distributions.
        runs: the number of settings.
        seed: selects the sequence.
        where: the section with the keys `random` and `runs`, for messages.

    Raises:
        ConfigError: a distribution is invalid, or the space has too few settings.
    """
    check_space(space, f"{where}.random")
    most = math.prod(map(_count_values, space.values()))
    if most >= runs:  # else drawing would take long to find out that there are too few
        settings = draw_distinct(space, runs, seed)
        if len(settings) == runs:
            return settings
        most = len(settings)
    raise ConfigError(
        f"{where}.runs: got {runs:,}, but {where}.random gives only {format_count(most, 'different setting')}; ask "
        f"for fewer, widen the space, or repeat each with sweep.seeds"
    )


def check_space(space: Mapping[str, Any], where: str) -> None:
    """Raise ConfigError unless each key has valid distributions."""
    problems = [f"{where}: {key}: {each}" for key, value in space.items() for each in _distribution_problems(value)]
    if problems:
        raise ConfigError(problems)


def draw_distinct(space: Mapping[str, Any], runs: int, seed: int) -> list[dict[str, Any]]:
    """Return the first `runs` distinct settings from a valid space, or fewer if it has no more."""
    found: dict[str, dict[str, Any]] = {}
    for setting in iter_draws(space, runs, seed):
        found.setdefault(repr(setting), setting)
        if len(found) == runs:
            break
    return list(found.values())


def has_distribution(value: Any) -> bool:
    """Return whether a value is or contains a distribution."""
    return any(_iter_distributions(value))


def _count_values(value: Any) -> int:
    """Return an upper bound on the number of different draws from a valid value. Rounding makes it finite."""
    match parse_distribution(value):
        case ("choice", given):
            return sum(map(_count_values, {repr(option): option for option in given}.values()))
        case ("uniform", (low, high)):
            steps = Fraction(high - low) * Fraction(10) ** _uniform_decimals(low, high)
            return math.ceil(steps) + 2
        case ("log_uniform", (low, high)):
            digits = _log_uniform_digits(low, high)
            return math.ceil(_position_among_rounded(high, digits) - _position_among_rounded(low, digits)) + 2
        case (_, (low, high)):
            return int(high - low) + 1
    if isinstance(value, Mapping):
        return math.prod(map(_count_values, value.values()))
    return math.prod(map(_count_values, value)) if isinstance(value, list) else 1


def _position_among_rounded(number: float, digits: int) -> Fraction:
    """Return where a positive number lies if those with so many significant digits are numbered in their order."""
    decade = math.floor(math.log10(number))
    return (9 * decade + Fraction(number) / Fraction(10) ** decade) * Fraction(10) ** (digits - 1)


def longest_draw(value: Any) -> int:
    """Return about how many characters a draw from a value has at most. It need not be valid."""
    match parse_distribution(value):
        case ("choice", list(given)):
            return max(map(longest_draw, given), default=0)
    if isinstance(value, Mapping):
        return sum(len(str(key)) + longest_draw(inner) for key, inner in value.items())
    return sum(map(longest_draw, value)) if isinstance(value, list) else len(repr(value))


def iter_draws(space: Mapping[str, Any], runs: int, seed: int) -> Iterator[dict[str, Any]]:
    """Yield a seed's sequence of settings from a valid space, with repeats, as far as `runs` settings may need it."""
    draws = [(key, fold_spelling(key), _make_sampler(value)) for key, value in space.items()]
    for number in range(MAX_DRAWS_PER_SETTING * runs):
        yield {key: draw(f"{seed} {number} {name}") for key, name, draw in draws}


def parse_distribution(value: Any) -> tuple[str, Any] | None:
    """Return the kind and the arguments of a distribution; None for any other value."""
    if isinstance(value, Mapping) and len(value) == 1:
        ((word, given),) = value.items()
        if kind := match_spelling(str(word), DISTRIBUTIONS):
            return kind, given if kind == "choice" else normalize_input(given, list[float])
    return None


def _iter_distributions(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the distributions in a value, at any depth."""
    if found := parse_distribution(value):
        yield found
    for each in value.values() if isinstance(value, Mapping) else value if isinstance(value, list) else ():
        yield from _iter_distributions(each)


def _distribution_problems(value: Any) -> Iterator[str]:
    if not (distributions := list(_iter_distributions(value))):
        allowed = ", ".join(f"{{{kind}: [low, high]}}" for kind in QUANTILES)
        yield f"got {value!s:.80}, which is not a distribution; write one of {allowed}, {{choice: [a, b, ...]}}"
    for kind, given in distributions:
        if wanted := _expected_arguments(kind, given):
            yield f"{kind}: got {given!s:.80}; give {wanted}"


def _expected_arguments(kind: str, given: Any) -> str:
    """Return a description of valid arguments for a distribution; empty if `given` is valid."""
    if kind == "choice":
        return "" if isinstance(given, list) and given else "a list of one value or more"
    types, what = ({int}, "whole numbers") if kind.endswith("integer") else ({int, float}, "numbers")
    if not isinstance(given, list) or len(given) != 2 or not types.issuperset(map(type, given)):
        return f"two {what}, [low, high]"
    if not all(abs(each) <= MAX_BOUND for each in given):
        return f"numbers from {-MAX_BOUND:g} to {MAX_BOUND:g}"
    if kind.startswith("log") and min(given) <= 0:
        return "two numbers above 0: the bounds themselves, not their logarithms"
    return "" if given[0] < given[1] else "[low, high], the first below the second"


def _make_sampler(value: Any) -> _Sampler:
    """Return the function that replaces each distribution in a value by a draw from it."""
    match parse_distribution(value):
        case ("choice", given):
            options = [_make_sampler(each) for each in given]
            return lambda text: options[int(_hash_to_unit_interval(text) * len(options))](f"{text}.")
        case (kind, (low, high)):
            return lambda text: round_draw(kind, low, high, QUANTILES[kind](low, high, _hash_to_unit_interval(text)))
    if isinstance(value, Mapping):
        keys = [(key, fold_spelling(str(key)), _make_sampler(each)) for key, each in value.items()]
        return lambda text: {key: draw(f"{text}.{name}") for key, name, draw in keys}
    if isinstance(value, list):
        items = [_make_sampler(each) for each in value]
        return lambda text: [draw(f"{text}.{index}") for index, draw in enumerate(items)]
    return lambda _: value


def _hash_to_unit_interval(text: str) -> float:
    """Hash a string to a uniformly distributed number in [0, 1)."""
    return int.from_bytes(hashlib.blake2b(text.encode(errors="replace"), digest_size=6).digest()) / 2**48
