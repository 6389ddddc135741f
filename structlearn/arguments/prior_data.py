"""A prior over one weight as plain data, and its check. It needs neither numpy nor torch: configurations use it."""

import sys
from collections.abc import Mapping
from itertools import pairwise
from typing import Any, Final

MAX_PRIOR_DEGREE: Final = 16
"""The highest degree of a polynomial: higher moments of a weight overflow float32 too easily."""

_FORMS: Final = "{polynomial: [...]} or {points: [...], log_density: [...]}, which to_dict() of a found prior returns"


def prior_data(prior: Any) -> dict[str, list[float]]:
    """Return the checked plain data of a result of :mod:`structlearn.priors`, or of a mapping with such data.

    There are two forms, and neither needs to be normalized:

    - `{"polynomial": [c0, c1, ...]}`: the density exp(-(c0 + c1 w + ...));
    - `{"points": [...], "log_density": [...]}`: the logarithm of the density, linear between and beyond the points.

    Raises:
        ValueError: it has neither form, or the density has no finite integral.
    """
    given = prior.to_dict() if hasattr(prior, "to_dict") else prior
    if not isinstance(given, Mapping) or set(given) not in ({"polynomial"}, {"points", "log_density"}):
        raise ValueError(f"a prior is gaussian, laplace, a result of structlearn.priors, or {_FORMS}")
    data = {key: _finite_numbers(key, values) for key, values in given.items()}
    if "polynomial" in data:
        _check_polynomial(data["polynomial"])
    else:
        _check_table(data["points"], data["log_density"])
    return data


def _finite_numbers(key: str, values: Any) -> list[float]:
    if not isinstance(values, list | tuple) or not all(
        isinstance(each, int | float) and not isinstance(each, bool) and abs(each) <= sys.float_info.max
        for each in values
    ):
        raise ValueError(f"a prior's {key} must be a list of finite numbers")
    return [float(each) for each in values]


def _check_polynomial(coefficients: list[float]) -> None:
    degree = len(coefficients) - 1
    if degree not in range(2, MAX_PRIOR_DEGREE + 1, 2) or coefficients[-1] <= 0:
        raise ValueError(
            f"a prior's polynomial needs an even degree from 2 to {MAX_PRIOR_DEGREE} and a last coefficient above 0; "
            "begin with the constant, as in [0, 0, 1] for exp(-w^2)"
        )


def _check_table(points: list[float], heights: list[float]) -> None:
    if len(points) != len(heights) or len(points) < 3:
        raise ValueError(
            f"a prior's points and log_density need the same length, at least 3, not {len(points)} and {len(heights)}"
        )
    if any(left >= right for left, right in pairwise(points)):
        raise ValueError("a prior's points must increase; sort them, and give each once")
    if heights[0] >= heights[1] or heights[-1] >= heights[-2]:
        raise ValueError("a prior's log_density must fall towards both ends, to have a finite integral; add points")
