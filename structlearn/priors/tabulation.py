"""A prior's log density as a table, for linear interpolation."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable

    from structlearn.priors.quadrature import Array

TOLERANCE: Final = 1e-3
"""The largest error of the interpolated log density, in nats, in the middle between two points."""

DEPTH: Final = 30.0
"""The table ends where the log density is this far below its peak, or 10,000 standard deviations from the mean."""

MAX_POINTS: Final = 5000


def tabulate(log_density: Callable[[Array], Array], mean: float, deviation: float) -> tuple[Array, Array]:
    """Return points and the log density there. Intervals are halved until a line is within `TOLERANCE` of it.

    Raises:
        ValueError: the density is 0 somewhere, or too rough for `MAX_POINTS`.
    """
    centre = 0.0 if abs(mean) < 1e-6 * deviation else mean  # so that a kink at 0 is a point
    offsets = deviation * np.geomspace(1e-2, 1e4, 121)
    points = centre + np.concatenate([-offsets[::-1], [0.0], offsets])
    with np.errstate(all="ignore"):
        heights = log_density(points)
    high = np.flatnonzero(heights > np.nanmax(heights) - DEPTH)
    points = points[max(high[0] - 1, 0) : high[-1] + 2]
    while len(points) <= MAX_POINTS:
        middles = (points[:-1] + points[1:]) / 2
        heights, between = log_density(points), log_density(middles)
        if not (np.isfinite(heights).all() and np.isfinite(between).all()):
            raise ValueError(
                "this prior's density is 0 for some weights, so the divergence of a Gaussian from it is infinite; "
                "use a penalty that is finite everywhere"
            )
        coarse = np.abs((heights[:-1] + heights[1:]) / 2 - between) > TOLERANCE
        if not coarse.any():
            return points, heights
        points = np.sort(np.concatenate([points, middles[coarse]]))
    raise ValueError(
        f"this prior's density is too rough for {MAX_POINTS} points; use a smoother penalty, or a lower cutoff"
    )
