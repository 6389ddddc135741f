"""A prior exp(A) / kappa: its normaliser, density and moments."""

from collections.abc import Callable
from functools import cached_property
from math import exp, inf, isfinite, lgamma, log, nan, pi
from typing import Final

import numpy as np
from numpy.typing import ArrayLike

from structlearn.arguments.checks import check_count
from structlearn.priors.polynomials import recognize_polynomial
from structlearn.priors.quadrature import Array, log_integral

TOLERANCE: Final = 1e-3
"""The largest error of the interpolated log density, in nats, in the middle between two points."""

DEPTH: Final = 30.0
"""The table ends where the log density is this far below its peak, or 10,000 standard deviations from the mean."""

MAX_POINTS: Final = 5000


class Prior:
    """The density exp(A) / kappa, on the line or, where A is a function of the 2-norm, on R^d.

    Args:
        log_weight: A up to a constant. On R^d with d > 1 a function of the norm.
        dimension: d.
        constant: The constant part of A; it is separate so that a large one costs no precision.

    Attributes:
        log_kappa: ln of the integral of exp(A); inf where that diverges, and no prior exists.
    """

    def __init__(self, log_weight: Callable[[Array], Array], dimension: int = 1, constant: float = 0.0) -> None:
        self.log_weight = log_weight
        self.dimension = check_count("dimension", dimension)
        self._log_total = self._log_moment(0, 0.0)[0]
        self.log_kappa = self._log_total + constant

    def log_density(self, theta: ArrayLike) -> Array:
        """Return the density's logarithm; on R^d with d > 1 `theta` is the norm of a point."""
        return np.asarray(self.log_weight(np.asarray(theta, dtype=np.float64)) - self._log_total)

    def density(self, theta: ArrayLike) -> Array:
        """Return the density; on R^d with d > 1 `theta` is the norm of a point, and the density is per volume."""
        return np.asarray(np.exp(self.log_density(theta)))

    def moment(self, order: int, about: float = 0.0) -> float:
        """Return E[(theta - about)^order], on R^d with d > 1 E[||theta||^order]; inf or nan if there is none."""
        if self.dimension > 1 and about:
            raise ValueError(f"moments of a prior on R^{self.dimension} are those of the norm, about 0; got {about!r}")
        size, balance = self._log_moment(order, about)
        if size == inf:
            return inf if balance == 1 else nan
        return balance * exp(size - self._log_total)

    @cached_property
    def mean(self) -> float:
        """E[theta]; 0 on R^d with d > 1, if the norm has a mean."""
        first = self.moment(1)
        return first if self.dimension == 1 else 0.0 * first

    @cached_property
    def second_moment(self) -> float:
        """E[theta^2], on R^d with d > 1 E[||theta||^2]; Glorot's condition fixes it."""
        return self.moment(2)

    @cached_property
    def variance(self) -> float:
        """Variance of theta, or of each coordinate."""
        if self.dimension > 1:
            return self.second_moment / self.dimension
        mean = self.mean
        return self.moment(2, about=mean) if isfinite(mean) else inf

    def to_dict(self) -> dict[str, list[float]]:
        """Return the prior as plain data, for the option `prior` of `variational` in a run's configuration.

        A polynomial log density of degree up to 8 is kept exactly; `variational` takes even degrees up to 16, and
        computes their divergence in closed form. Any other prior becomes a table of some hundred points, for which it
        uses an unbiased estimate. The table is linear between and beyond its points. It is within about 1e-3 of the
        log density down to 30 below the peak, for up to 10,000 standard deviations. So it has too small a variance if
        the tails fall barely faster than the inverse cube.

        Raises:
            ValueError: the prior is on several weights, has no variance, or is 0 somewhere.
        """
        if self.dimension > 1:
            raise ValueError(
                f"this prior is on groups of {self.dimension} weights, and variational takes one on single weights; "
                "find it with Dirac() or a Gaussian"
            )
        if not (isfinite(self.log_kappa) and isfinite(self.variance)):
            raise ValueError(
                "this prior has no finite variance, by which variational scales it; use a penalty that grows faster"
            )
        if (coefficients := recognize_polynomial(lambda theta: -self.log_weight(theta))) is not None:
            return {"polynomial": [0.0, *coefficients[1:].tolist()]}
        points, heights = tabulate(self.log_density, self.mean, self.variance**0.5)
        return {"points": points.tolist(), "log_density": heights.tolist()}

    def _log_moment(self, order: int, about: float) -> tuple[float, float]:
        """Integrate exp(log_weight) (theta - about)^order.

        Return ln of the sum of both sides' sizes, and the share of that sum that is left when an odd order subtracts
        one side.
        """
        d = self.dimension
        if d > 1:  # in polar coordinates; Wolinski 2020, section 4.5.2, writes S_{d-1} for the sphere's surface
            sphere = log(2) + d / 2 * log(pi) - lgamma(d / 2)
            return sphere + log_integral(lambda x: self.log_weight(x) + (d - 1 + order) * np.log(x)), 1.0
        above = log_integral(lambda x: self.log_weight(about + x) + order * np.log(x))
        below = log_integral(lambda x: self.log_weight(about - x) + order * np.log(x))
        both = float(np.logaddexp(above, below))
        if order % 2 == 0 or not isfinite(both):
            return both, 1.0 if order % 2 == 0 else 0.0
        return both, exp(above - both) - exp(below - both)


def tabulate(log_density: Callable[[Array], Array], mean: float, deviation: float) -> tuple[Array, Array]:
    """Return points and the log density there, as a table for linear interpolation.

    Intervals are halved until a line is within `TOLERANCE` of it.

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
