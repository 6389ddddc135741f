"""A numerical search for kinks of a function."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable

    from structlearn.priors.quadrature import Array


def find_kink(f: Callable[[Array], Array], centre: float, around: float) -> float | None:
    """Return a point within `around` of `centre` where the slope of `f` jumps; None if none is found.

    (f(x + h) - 2 f(x) + f(x - h)) / h is proportional to h where f is smooth, and constant where the slope jumps. The
    search follows it through 20 halvings of h, starting from its largest values and from the center.
    """
    x, h = np.linspace(centre - around, centre + around, 2001, retstep=True)
    best = x[np.argsort(-_slope_change(f, x, h))[:8]]
    slope, size = float(np.abs(np.diff(f(x))).max()) / h, float(np.abs(f(x)).max())
    rounding = 1e-14 * size / (h * 2.0**-20)
    for start in (centre, *best):
        at, width, first = float(start), float(h), float(_slope_change(f, np.array([start]), h)[0])
        for _ in range(20):
            width /= 2
            near = at + width * np.linspace(-2, 2, 33)
            at = float(near[_slope_change(f, near, width).argmax()])
        if _slope_change(f, np.array([at]), width)[0] > max(0.25 * first, 1e-3 * slope, rounding):
            return 0.0 if abs(at) < 2 * h * 2.0**-20 else at
    return None


def _slope_change(f: Callable[[Array], Array], x: Array, h: float) -> Array:
    """Return the change of the slope within h."""
    return np.asarray(np.abs(f(x + h) - 2 * f(x) + f(x - h)) / h)
