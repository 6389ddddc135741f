"""Theorem 1 (Wolinski 2020, section 4.4.1): the prior, if any, from which a penalty is the KL divergence.

Misprints in the source, which the code corrects:

- (4.17) lacks the factor 1/2 before ln(2 pi e sigma^2), and (4.13), where it is announced, a minus before the entropy.
- The last penalty in the proof of corollary 7 has 1 / (2 sigma_0) for 1 / (2 sigma_0^2) before mu^2.
- The transform of the absolute value in remark 4 is -2 / t^2, not 2 / t^2.
- The proof of uniqueness has 2 pi for (2 pi)^N, and ends with ln(alpha) - n K for ln(alpha) - K.
- The proof of corollary 6 divides by F beta_0 and not by F beta_0(-.). For a skewed posterior, odd terms would have the
  wrong sign.
"""

from collections.abc import Callable, Sequence
from functools import partial
from math import isfinite, sqrt
from typing import Final

import numpy as np
from numpy.polynomial import polynomial

from structlearn.arguments.checks import check_positive
from structlearn.priors.band_limited import BandLimitedPenalty
from structlearn.priors.density import Prior
from structlearn.priors.kl_check import check_prior
from structlearn.priors.polynomials import Polynomial, deconvolve_polynomial, format_polynomial, recognize_polynomial
from structlearn.priors.posteriors import LEARNED_VARIANCE_GRID, Dirac, Gaussian, Smooth
from structlearn.priors.prior_result import Answer
from structlearn.priors.quadrature import Array

type Penalty = Callable[..., Array]

COEFFICIENT_RTOL: Final = 1e-9
"""Coefficients of A that differ by less than this, relative to the terms they consist of, are the same."""


def prior_of(
    penalty: Penalty,
    posterior: Dirac | Smooth,
    *,
    cutoff: float | None = None,
    variances: Sequence[float] = LEARNED_VARIANCE_GRID,
) -> Answer:
    """Find the prior alpha with r = KL(posterior || alpha) + constant, or say why there is none.

    Whether an integral is finite is judged from two distant points, and the zeros and tails of a characteristic
    function from a grid. Anything between or beyond these points is missed.

    Args:
        penalty: r: a :class:`Polynomial`, or a function of an array of means; of means and the variance where the
            variance is learned, of norms where the posterior is on R^d. A function that is a polynomial of degree at
            most 8 is recognised, and then all is exact.
        posterior: The family of posteriors.
        cutoff: For a penalty that is no polynomial: the highest frequency that the regularised candidate keeps.
            None: where dividing by the posterior's characteristic function enlarges it 100 times.
        variances: The variances to check, if the variance is learned. By default 25, log-spaced from 1e-4 to 100.

    Example:
        With a learned variance, one prior must fit all variances. So L2 alone is not a divergence:

        >>> import numpy as np
        >>> from structlearn.priors import Gaussian, prior_of
        >>> print(prior_of(lambda mu, nu: mu**2, Gaussian()))
        penalty      polynomial of degree 2 in mu
        posterior    Gaussian of learned variance
        prior        does not exist
        because      A depends on the variance (in the constant), and one prior must do for all; with mu^2 only
                     (mu^2 + nu) - ln(2 pi e nu) / 2 + constant is a KL divergence, that from N(0, 0.5) (corollary 7)
        spread of A  9.3e-01 over the variances
        >>> print(prior_of(lambda mu, nu: ((nu + mu**2) / 0.5 + np.log(0.5 / nu) - 1) / 2, Gaussian()))
        penalty      polynomial of degree 2 in mu
        posterior    Gaussian of learned variance
        prior        exists
        because      the penalty is KL(N(mu, nu) || N(0, 0.5)) (corollary 7)
        quotient     theta^2 + 0.572365
        spread of A  3.2e-15 over the variances
        mean         0
        variance     0.5
        ln kappa     -7.43849e-15
        residual     8.5e-14 = max |KL - penalty - ln kappa| for means from -2.83 to 2.83
        mass         0.0e+00 from 1

        A penalty with a kink is never a divergence. Removing its frequencies above `cutoff` gives a candidate (appendix
        4.8.5, but with a smooth edge, so that growing penalties work). For L1 the residual is 1.06 / `cutoff`. A higher
        cutoff makes the candidate's density oscillate more.

        >>> print(prior_of(np.abs, Gaussian(variance=0.01)))
        penalty      absolute
        posterior    Gaussian of variance 0.01
        prior        does not exist
        because      the KL divergence is a smooth function of mu, and the penalty has a kink at 0
        outside      the penalty's Fourier transform must have a compact support, as that of a polynomial has and that
                     of |mu| has not (remark 4); this penalty is not recognised as a polynomial
        candidate    regularised, frequencies up to 30.34
        mean         0
        variance     1.9896
        ln kappa     1.582
        residual     3.5e-02 = max |KL - penalty - ln kappa| for means from -5.64 to 5.64
        mass         9.5e-13 from 1
    """
    if isinstance(posterior, Dirac):
        return _solve_dirac(penalty, posterior)
    if not isinstance(posterior, Smooth):
        raise TypeError(
            "posterior must be Dirac(), Gaussian(variance), Gaussian() or ByCharacteristicFunction(...), "
            f"got {posterior!r}"
        )
    if isinstance(posterior, Gaussian) and posterior.variance is None:
        return _solve_learned_variance(penalty, posterior, variances)
    coefficients = penalty.at() if isinstance(penalty, Polynomial) else recognize_polynomial(_check_penalty(penalty))
    if coefficients is None:
        return _solve_band_limited(penalty, posterior, cutoff)
    return _solve_polynomial(coefficients, posterior)


def _solve_dirac(penalty: Penalty, posterior: Dirac) -> Answer:
    """Solve for a Dirac posterior: A = -r (Wolinski 2020, section 4.4.3)."""
    r = _check_penalty(penalty)
    coefficients = penalty.at() if isinstance(penalty, Polynomial) else recognize_polynomial(r)
    name = _describe_penalty(penalty, coefficients)
    outside = ("a Dirac is no function: the formula is used formally, without its infinite entropy",)
    prior = Prior(lambda theta: -r(theta), posterior.dimension)
    if not isfinite(prior.log_kappa):
        return Answer(
            name, repr(posterior), False, _explain_not_integrable("exp(-penalty)", coefficients), outside, coefficients
        )
    checked = check_prior(prior, [posterior], [r], **_check_range(prior, 1.0))
    why = (
        "A = -penalty, and exp(A) can be integrated: the posterior's mode under this prior is what training finds (MAP)"
    )
    return Answer(name, repr(posterior), True, why, outside, coefficients, prior, checked)


def _solve_polynomial(coefficients: Array, posterior: Smooth) -> Answer:
    """Solve for a polynomial r. F r is supported at 0, so A is a polynomial that depends on the posterior's moments."""
    answer = partial(Answer, format_polynomial(coefficients, "mu"), repr(posterior), outside=posterior.outside)
    degree = len(coefficients) - 1
    if not isfinite(posterior.moment(degree + degree % 2)):
        why = f"the posterior has no moment of order {degree}, so the KL divergence from exp(-polynomial) is infinite"
        return answer(exists=None, why=why)
    quotient, _ = deconvolve_polynomial(coefficients, posterior)
    if not _is_integrable(quotient):
        # Without the conditions there might be another prior, which is no exp(-polynomial).
        why = _explain_not_integrable(f"exp(-({format_polynomial(quotient, 'theta')}))", quotient)
        return answer(exists=None if posterior.outside else False, why=why, quotient=quotient)
    prior = _polynomial_prior(quotient, posterior.entropy)
    checked = check_prior(
        prior, [posterior], [partial(_evaluate_polynomial, coefficients)], **_check_range(prior, posterior.scale)
    )
    exponent = -quotient
    exponent[0] -= posterior.entropy
    why = f"A = {format_polynomial(exponent, 'theta')}, and exp(A) can be integrated"
    if posterior.outside:
        why += "; the KL divergence is the penalty, but the theorem does not say that no other prior does it, too"
    return answer(exists=True, why=why, quotient=quotient, prior=prior, check=checked)


def _solve_learned_variance(penalty: Penalty, posterior: Gaussian, variances: Sequence[float]) -> Answer:
    """Solve for a learned variance: one A must suit all variances (degree 2: Wolinski 2020, corollary 7)."""
    values = [check_positive("variance", variance) for variance in variances]
    if len(set(values)) < 2:
        raise ValueError(f"variances must be at least two different ones, got {list(variances)!r}")
    members = [Gaussian(value) for value in values]
    rows = [_coefficients_at(penalty, value) for value in values]
    if any(row is None for row in rows):
        return _solve_learned_nonpolynomial(penalty, posterior, members)
    width = max(len(row) for row in rows if row is not None)
    padded = [np.pad(row, (0, width - len(row))) for row in rows if row is not None]
    found = [deconvolve_polynomial(row, member) for row, member in zip(padded, members, strict=True)]
    entropies = np.array([member.entropy for member in members])
    exponents = np.array([-quotient for quotient, _ in found])  # A's coefficients, a row for each variance
    exponents[:, 0] -= entropies
    sizes = np.array([size for _, size in found])
    sizes[:, 0] += np.abs(entropies)
    spreads = np.ptp(exponents, axis=0) / np.maximum(sizes.max(0), 1e-300)
    name = repr(penalty) if isinstance(penalty, Polynomial) else f"polynomial of degree {width - 1} in mu"
    answer = partial(Answer, name, repr(posterior), spread=float(spreads.max()))
    varying = np.flatnonzero(spreads > COEFFICIENT_RTOL)
    if len(varying):
        return answer(exists=False, why=_explain_variance_dependence(varying.tolist(), padded))
    exponent = np.trim_zeros(
        np.where(np.abs(exponents).max(0) <= COEFFICIENT_RTOL * sizes.max(0), 0.0, exponents.mean(0)), "b"
    )
    quotient = -exponent
    if not _is_integrable(quotient):
        return answer(
            exists=False, why=_explain_not_integrable(f"exp({format_polynomial(exponent, 'theta')})", quotient)
        )
    prior = _polynomial_prior(quotient, 0.0)
    parts = [partial(_evaluate_polynomial, row) for row in padded]
    why = f"A = {format_polynomial(exponent, 'theta')} for all variances, and exp(A) can be integrated"
    if len(exponent) == 3:
        mean, variance = exponent[1] / (-2 * exponent[2]), 1 / (-2 * exponent[2])
        why = f"the penalty is KL(N(mu, nu) || N({mean + 0.0:.6g}, {variance:.6g})) (corollary 7)"
    return answer(
        exists=True,
        why=why,
        quotient=quotient,
        prior=prior,
        check=check_prior(prior, members, parts, **_check_range(prior, 1.0)),
    )


def _explain_variance_dependence(varying: list[int], rows: list[Array]) -> str:
    """Say why A is not the same for all variances, and which penalty would have one A."""
    powers = ", ".join({0: "the constant", 1: "theta"}.get(k, f"theta^{k}") for k in varying)
    why = f"A depends on the variance (in {powers}), and one prior must do for all"
    second = np.array([row[2] if len(row) > 2 else 0.0 for row in rows])
    if len(rows[0]) == 3 and np.ptp(second) <= COEFFICIENT_RTOL * second.max() and not np.any([row[1] for row in rows]):
        b = float(second.mean())
        factor = f"{b:.6g} ".removeprefix("1 ")
        why += (
            f"; with {factor}mu^2 only {factor}(mu^2 + nu) - ln(2 pi e nu) / 2 + constant is a KL divergence, "
            f"that from N(0, {1 / (2 * b):.6g}) (corollary 7)"
        )
    return why


def _solve_learned_nonpolynomial(penalty: Penalty, posterior: Gaussian, members: list[Gaussian]) -> Answer:
    """Solve for a learned variance and a non-polynomial r. There is no candidate: each variance would have its own."""
    name = _describe_penalty(penalty, None)
    outside = (NO_COMPACT_SUPPORT,)
    location = next(
        (at for m in members if (at := find_kink(_at_variance(penalty, m.fixed), 0.0, 5 * m.scale + 5)) is not None),
        None,
    )
    hint = "; ask for a fixed variance, Gaussian(variance), to see a candidate"
    if location is not None:
        return Answer(name, repr(posterior), False, _explain_kink(location) + hint, outside)
    return Answer(name, repr(posterior), None, "the penalty is no polynomial in mu" + hint, outside)


def _solve_band_limited(penalty: Penalty, posterior: Smooth, cutoff: float | None) -> Answer:
    """Solve for a non-polynomial r, with a candidate that lacks its high frequencies."""
    r = _check_penalty(penalty)
    quotient = BandLimitedPenalty(r, posterior, cutoff)
    outside = (NO_COMPACT_SUPPORT, *posterior.outside)
    location = None if posterior.outside else find_kink(r, quotient.centre, 5 * posterior.scale + 5)
    why = (
        "the penalty is no polynomial; see how close the candidate comes"
        if location is None
        else _explain_kink(location)
    )
    exists = None if location is None else False
    answer = partial(
        Answer, _describe_penalty(penalty, None), repr(posterior), exists, outside=outside, cutoff=quotient.cutoff
    )
    prior = Prior(lambda theta: -quotient(theta), constant=-posterior.entropy)
    if not isfinite(prior.log_kappa):
        return answer(why=why + "; but not even the candidate is one: its exponential has no finite integral")
    return answer(
        why=why, prior=prior, check=check_prior(prior, [posterior], [r], **_check_range(prior, posterior.scale))
    )


NO_COMPACT_SUPPORT: Final = (
    "the penalty's Fourier transform must have a compact support, as that of a polynomial has and that of |mu| has "
    "not (remark 4); this penalty is not recognised as a polynomial"
)


def _explain_kink(location: float) -> str:
    """Say why a penalty with a kink has no prior: a convolution with a Schwartz function is smooth."""
    return f"the KL divergence is a smooth function of mu, and the penalty has a kink at {location:.6g}"


def _explain_not_integrable(what: str, coefficients: Array | None) -> str:
    """Say why there is no kappa: the integral is not finite."""
    if coefficients is None:
        return f"{what} has no finite integral: the penalty grows too slowly, or is too low somewhere"
    degree = len(coefficients) - 1
    if degree == 0:
        return f"{what} has no finite integral: it is constant"
    if degree % 2:
        return f"{what} has no finite integral: the degree {degree} is odd, so it grows on one side"
    return f"{what} has no finite integral: the highest coefficient, {coefficients[-1]:.6g}, is not above 0"


def _is_integrable(quotient: Array) -> bool:
    """Return whether exp(-polynomial) is integrable; its highest coefficient is that of the penalty."""
    return len(quotient) % 2 == 1 and len(quotient) > 1 and bool(quotient[-1] > 0)


def _check_penalty(penalty: Penalty) -> Callable[[Array], Array]:
    """Return the penalty as a function of an array of means, or raise an error if it is none."""
    if isinstance(penalty, Polynomial):
        penalty.at()
        return penalty
    if not callable(penalty):
        raise TypeError(f"penalty must be a Polynomial or a function of an array, got {penalty!r}")
    x = np.linspace(0.5, 2.0, 4).reshape(2, 2)
    try:
        with np.errstate(all="ignore"):
            values = np.asarray(penalty(x))
    except TypeError as error:
        raise ValueError(
            f"penalty must be a function of one array, the means ({error}); one of means and variance belongs to the "
            "Gaussian posterior of learned variance, Gaussian()"
        ) from error
    if values.shape not in {x.shape, ()} or values.dtype.kind not in "fiu":
        raise ValueError(
            f"penalty must give one number for each mean, got {values.dtype} of shape {values.shape} for {x.shape}"
        )
    return lambda mu: np.broadcast_to(np.asarray(penalty(mu), dtype=np.float64), np.shape(mu))


def _coefficients_at(penalty: Penalty, variance: float) -> Array | None:
    """Return the coefficients of a penalty on mean and variance, at this variance; None if it is no polynomial."""
    return (
        penalty.at(variance)
        if isinstance(penalty, Polynomial)
        else recognize_polynomial(_at_variance(penalty, variance))
    )


def _at_variance(penalty: Penalty, variance: float) -> Callable[[Array], Array]:
    """Return a penalty on mean and variance as a function of the mean, at this variance."""
    try:
        penalty(np.ones(2), variance)
    except TypeError as error:
        raise ValueError(
            "where the variance is learned, penalty must be a Polynomial or a function of an array of means and the "
            f"variance, r(mu, nu) ({error})"
        ) from error
    return _check_penalty(lambda mu: penalty(mu, variance))


def _describe_penalty(penalty: Penalty, coefficients: Array | None) -> str:
    """Return the penalty in words."""
    if coefficients is not None:
        return format_polynomial(coefficients, "mu")
    return getattr(penalty, "__name__", repr(penalty)).replace("<lambda>", "a function of mu")


def _evaluate_polynomial(coefficients: Array, x: Array) -> Array:
    """Return the value of a polynomial at x."""
    return polynomial.polyval(x, coefficients)


def _polynomial_prior(quotient: Array, entropy: float) -> Prior:
    """Return the prior with A = -Ent - quotient."""
    powers = quotient.copy()
    powers[0] = 0.0
    return Prior(lambda theta: -polynomial.polyval(theta, powers), constant=-entropy - float(quotient[0]))


def _check_range(prior: Prior, scale: float) -> dict[str, float]:
    """Return the means to check: four standard deviations of the prior on either side of its mean.

    If it has none, the range is four times that in which the density is above 5 % of its peak.
    """
    if prior.dimension > 1 and isfinite(prior.second_moment):
        return {"centre": 0.0, "around": 4 * sqrt(prior.second_moment)}
    if isfinite(prior.variance):
        return {"centre": prior.mean, "around": 4 * sqrt(prior.variance)}
    x = scale * np.geomspace(1e-6, 1e6, 241)
    height = prior.log_density(x)
    if prior.dimension == 1:
        height = np.logaddexp(height, prior.log_density(-x))
    return {"centre": 0.0, "around": 4 * float(x[np.flatnonzero(height > height.max() - 3)[-1]])}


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
