"""A check by quadrature that KL(posterior || prior) is the penalty up to a constant, wherever the prior comes from."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import isfinite, pi, sqrt
from typing import TYPE_CHECKING

import numpy as np

from structlearn.priors.posteriors import Dirac, Smooth
from structlearn.priors.quadrature import Array

if TYPE_CHECKING:
    from structlearn.priors.density import Prior

NUM_CHECKED_MEANS = 41


@dataclass(frozen=True)
class Check:
    """Results of the check of a prior; the arrays are the data for a plot of it.

    Attributes:
        mu: The means that were checked, evenly spaced.
        kl: KL(posterior || prior) at each mean; a row for each variance, if that is learned. For a Dirac posterior,
            whose entropy is an infinite constant, it is -ln prior(mu).
        penalty: r + ln kappa, of the same shape: what `kl` should be.
        residual: The largest difference of the two.
        mass: Difference between the integral of the prior and 1, by the double exponential rule.
    """

    mu: Array
    kl: Array
    penalty: Array
    residual: float
    mass: float


def check_prior(
    prior: "Prior",
    members: Sequence[Dirac | Smooth],
    penalties: Sequence[Callable[[Array], Array]],
    *,
    centre: float,
    around: float,
) -> Check:
    """Compare both sides of r = KL(beta_mu || prior) - ln kappa; no constant is fitted (Wolinski 2020, equation 4.14).

    Args:
        prior: See above.
        members: The posterior; one for each variance, if that is learned.
        penalties: The penalty for each of them.
        centre: The middle of the means that are checked.
        around: The distance from there to the outermost means.
    """
    mu = centre + around * np.linspace(0 if prior.dimension > 1 else -1, 1, NUM_CHECKED_MEANS)
    kl = np.array([_kl_divergence(prior, member, mu) for member in members])
    wanted = np.array([np.broadcast_to(penalty(mu), mu.shape) for penalty in penalties]) + prior.log_kappa
    with np.errstate(invalid="ignore"):  # both are infinite where the penalty is
        residual = float(np.abs(np.where(kl == wanted, 0.0, kl - wanted)).max())
    one = len(members) == 1
    return Check(mu, kl[0] if one else kl, wanted[0] if one else wanted, residual, abs(total_mass(prior) - 1))


def _kl_divergence(prior: "Prior", member: Dirac | Smooth, mu: Array) -> Array:
    """Return E ln beta_mu - E ln prior, both under beta_mu."""
    if isinstance(member, Dirac):
        return -prior.log_density(mu)
    x, weights = member.nodes
    some = weights > 0
    x, weights = x[some], weights[some]
    own = float(weights @ member.log_density(x))
    return np.array([own - float(weights @ prior.log_density(mean + x)) for mean in mu])


def total_mass(prior: "Prior") -> float:
    """Integrate the density by the trapezoidal rule in t, with x = s exp(t - exp(-t)) on either side of the mean."""
    if prior.dimension > 1:
        d = prior.dimension
        middle = sqrt(prior.second_moment) if isfinite(prior.second_moment) else 1.0
        t, step = np.linspace(-40, 300, 1 + round(340 * 20 * sqrt(d)), retstep=True)
        # The sphere's surface comes from a recursion, not from the gamma function, which the prior has used.
        volume = d * np.log(middle) + d * t
        with np.errstate(all="ignore"):
            return float(np.exp(_log_sphere(d) + volume + prior.log_density(middle * np.exp(t))).sum() * step)
    mean = prior.mean
    about = mean if isfinite(mean) else 0.0
    variance = prior.variance
    scale = sqrt(variance) if isfinite(variance) else 1.0

    def half(t: Array) -> float:
        x = scale * np.exp(t - np.exp(-t))
        both = prior.density(about + x) + prior.density(about - x)
        return float((both * x * (1 + np.exp(-t))).sum())

    t, step = np.linspace(-5, 300, 1 + 305 * 64, retstep=True)
    with np.errstate(all="ignore"):
        found, before = half(t), 0.0
        while abs(found * step - before) > 1e-12 and step > 1e-3:  # the points between, until they change nothing
            before = found * step
            found, step = found + half(np.arange(-5 + step / 2, 300, step)), step / 2
    return float(found * step)


def _log_sphere(d: int) -> float:
    """Return ln of the unit sphere's surface: S_d = 2 pi S_(d-2) / (d - 2), starting from two points or a circle."""
    steps = np.arange(4 - d % 2, d + 1, 2)
    return float(np.log([2 * pi, 2.0][d % 2]) + np.log(2 * pi / (steps - 2)).sum())
