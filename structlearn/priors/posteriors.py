"""Variational posteriors moved by their mean: beta_mu(theta) = beta_0(theta - mu) (Wolinski 2020, section 4.4.1)."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import cached_property
from math import e, exp, factorial, inf, isfinite, log, nan, pi
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from structlearn.arguments.checks import check_count, check_positive
from structlearn.priors.quadrature import Array, log_integral, panel_nodes

NOISE_FLOOR: Final = 1e-14
"""A density below this, relative to its peak, is noise when it comes from its characteristic function."""

LEARNED_VARIANCE_GRID: Final = tuple(float(variance) for variance in np.geomspace(1e-4, 1e2, 25))
"""The variances that are checked if the variance is learned."""


class Dirac:
    """Deterministic weights: all of beta_mu is at mu (Wolinski 2020, section 4.4.3).

    Args:
        dimension: d. Above 1 the penalty is a function of the 2-norm of d weights, as a group Lasso is.
    """

    def __init__(self, dimension: int = 1) -> None:
        self.dimension = check_count("dimension", dimension)

    def __repr__(self) -> str:
        return "Dirac" if self.dimension == 1 else f"Dirac on R^{self.dimension}"


class Smooth(ABC):
    """A posterior of one weight with a density, moved by its mean alone."""

    @abstractmethod
    def log_density(self, x: Array) -> Array:
        """Return the logarithm of beta_0(x)."""

    @abstractmethod
    def characteristic(self, xi: Array) -> NDArray[np.complex128]:
        """Return E exp(i xi x) under beta_0: the Fourier transform of beta_0(-x), by which the theorem divides."""

    @property
    @abstractmethod
    def entropy(self) -> float:
        """-E ln beta_0."""

    @abstractmethod
    def moment(self, order: int) -> float:
        """Return E x^order under beta_0; inf or nan if there is none."""

    @property
    @abstractmethod
    def outside(self) -> tuple[str, ...]:
        """Violated conditions of theorem 1: smooth with light tails (Schwartz class), phi nowhere 0."""

    @cached_property
    def scale(self) -> float:
        """Distance from 0 at which most of the mass is."""
        x = np.geomspace(1e-30, 1e30, 4001)
        return float(x[(np.logaddexp(self.log_density(x), self.log_density(-x)) + np.log(x)).argmax()])

    @cached_property
    def nodes(self) -> tuple[Array, Array]:
        """Points x and weights beta_0(x) dx for expectations of functions that grow no faster than x^6.

        They are Gauss's rule on panels that grow away from 0, four per octave.
        """
        edges = self.scale * 2.0 ** (np.arange(-160, 400) / 4)
        size = np.logaddexp(self.log_density(edges), self.log_density(-edges)) + 7 * np.log(edges / self.scale)
        edges = np.append(0.0, edges[: int(np.flatnonzero(size > size.max() - 80)[-1]) + 2])
        x, weights = panel_nodes(np.concatenate([-edges[:0:-1], edges]))
        return x, weights * np.exp(self.log_density(x))


class Gaussian(Smooth):
    """N(mu, variance).

    Args:
        variance: The fixed variance. None: it is learned with the mean, and the penalty is a function of both.
    """

    def __init__(self, variance: float | None = None) -> None:
        self.variance = None if variance is None else check_positive("variance", variance)

    def __repr__(self) -> str:
        return "Gaussian of learned variance" if self.variance is None else f"Gaussian of variance {self.variance:g}"

    @property
    def fixed(self) -> float:
        """The variance, if it is fixed."""
        if self.variance is None:
            raise ValueError("the variance is learned: ask a Gaussian of one variance, Gaussian(variance)")
        return self.variance

    def log_density(self, x: Array) -> Array:
        """Return -x^2 / (2 s^2) - ln(2 pi s^2) / 2."""
        return -(x**2) / (2 * self.fixed) - log(2 * pi * self.fixed) / 2

    def characteristic(self, xi: Array) -> NDArray[np.complex128]:
        """Return exp(-s^2 xi^2 / 2)."""
        return np.asarray(np.exp(-self.fixed * xi**2 / 2), dtype=np.complex128)

    @property
    def entropy(self) -> float:
        """ln(2 pi e s^2) / 2. Wolinski 2020 prints equation 4.17 without the half; its proof has it."""
        return log(2 * pi * e * self.fixed) / 2

    def moment(self, order: int) -> float:
        """Return s^order (order - 1)!!, 0 for an odd order."""
        half = order // 2
        return 0.0 if order % 2 else self.fixed**half * factorial(order) / (2**half * factorial(half))

    @property
    def outside(self) -> tuple[str, ...]:
        """Nothing: all conditions hold."""
        return ()


class ByCharacteristicFunction(Smooth):
    """Any posterior of one weight, given by the characteristic function of beta_0.

    Entropy and moments come by quadrature from the density, which is found by Fourier inversion where it is not given.
    Give it where you can: an inverted density is cut off where it falls below 1e-14 of its peak.

    Args:
        characteristic: phi(xi) = E exp(i xi x), of an array; phi(0) = 1.
        log_density: ln beta_0, of an array.
        name: Its name in results.
    """

    def __init__(
        self,
        characteristic: Callable[[Array], NDArray[Any]],
        log_density: Callable[[Array], Array] | None = None,
        name: str = "posterior by its characteristic function",
    ) -> None:
        self._characteristic = characteristic
        self._log_density = log_density
        self.name = name
        one = complex(self.characteristic(np.zeros(1))[0])
        if not abs(one - 1) < 1e-10:
            raise ValueError(f"a characteristic function is 1 at 0, got {one:.6g} from that of {name}")
        if log_density is None and self.band == self._frequencies[-1]:
            raise ValueError(
                f"the characteristic function of {name} falls too slowly to be inverted "
                f"(above 1e-14 up to xi = {self.band:.3g}): give log_density, too"
            )
        x, weights = self.nodes
        for xi in (0.0, 0.3 / self.scale, 1 / self.scale):
            stated, found = (
                complex(self.characteristic(np.array([xi]))[0]),
                complex((weights * np.exp(1j * xi * x)).sum()),
            )
            if not abs(stated - found) < (1e-2 if log_density else 1e-6):  # a jump costs Gauss's rule some digits
                raise ValueError(
                    f"density and characteristic function of {name} do not belong together: at xi = {xi:.4g} "
                    f"the density gives {found:.6g}, the function is {stated:.6g}; "
                    + ("check both" if log_density else "give log_density: the tails are too heavy for an inversion")
                )

    def __repr__(self) -> str:
        return self.name

    def log_density(self, x: Array) -> Array:
        """Return the given log density, or that found by Fourier inversion."""
        with np.errstate(all="ignore"):
            if self._log_density is not None:
                return np.asarray(self._log_density(x), dtype=np.float64)
            return np.log(self._invert(np.asarray(x, dtype=np.float64)))

    def characteristic(self, xi: Array) -> NDArray[np.complex128]:
        """Return the given characteristic function's values."""
        with np.errstate(all="ignore"):
            return np.asarray(self._characteristic(xi), dtype=np.complex128)

    @cached_property
    def entropy(self) -> float:
        """-E ln beta_0, by quadrature."""
        x, weights = self.nodes
        some = weights > 0
        return -float(weights[some] @ self.log_density(x[some]))

    def moment(self, order: int) -> float:
        """Return E x^order by quadrature; inf or nan if the tails are too heavy."""
        if self._log_density is None:
            x, weights = self.nodes
            return float((weights * x**order).sum())
        above = log_integral(lambda x: self.log_density(x) + order * np.log(x))
        below = log_integral(lambda x: self.log_density(-x) + order * np.log(x))
        if isfinite(above) and isfinite(below):
            return exp(above) + (-exp(below) if order % 2 else exp(below))
        return nan if order % 2 else inf

    @cached_property
    def outside(self) -> tuple[str, ...]:
        """Violated conditions that a grid shows. Violations between or beyond its points are not found."""
        found = []
        if (zero := self._find_zero()) is not None:
            found.append(f"the posterior's characteristic function is 0 at xi = {zero:.6g}")
        if self.band == self._frequencies[-1]:
            found.append("the posterior's characteristic function falls like a power: its density is not smooth")
        x = 1e6 * self.scale * np.array([-2.0, -1.0, 1.0, 2.0])
        heights = self.log_density(x)
        with np.errstate(all="ignore"):
            powers = np.array([heights[1] - heights[0], heights[2] - heights[3]]) / log(2)
        if (np.isfinite(powers) & (powers < 50)).any():
            found.append(
                f"the posterior's density falls like |x|^-{powers[powers < 50].min():.3g}, not faster than any power"
            )
        return tuple(found)

    @cached_property
    def _frequencies(self) -> Array:
        """Frequencies at which phi is evaluated, up to where it must have vanished if the density is smooth."""
        if self._log_density is None:
            return np.geomspace(1e-30, 1e30, 12001)
        return np.geomspace(1e-3, 1e4, 14001) / self.scale

    @cached_property
    def band(self) -> float:
        """The xi beyond which abs(phi) is below 1e-14, as far as evaluated; the largest xi if it never is."""
        xi = self._frequencies
        some = np.flatnonzero(np.abs(self.characteristic(xi)) > NOISE_FLOOR)
        return float(xi[min(int(some[-1]) + 1, len(xi) - 1)])

    def _find_zero(self) -> float | None:
        """Return the first xi at which phi is 0, if one is found."""
        xi = self._frequencies
        size = np.abs(self.characteristic(xi))
        low = 1 + np.flatnonzero((size[1:-1] < size[:-2]) & (size[1:-1] < size[2:]) & (size[1:-1] > NOISE_FLOOR))
        for index in low[:32]:
            at, width = xi[index], xi[index + 1] - xi[index - 1]
            for _ in range(30):
                near = at + width * np.linspace(-1, 1, 21)
                at = near[np.abs(self.characteristic(near)).argmin()]
                width *= 0.2
            if abs(complex(self.characteristic(np.array([at]))[0])) < 1e-9 * size[index + 1]:
                return float(at)
        return None

    @cached_property
    def _fourier_terms(self) -> tuple[Array, NDArray[np.complex128], float]:
        """Frequencies, amplitudes and half the period of the Fourier sum for the density."""
        xi, step = np.linspace(0, self.band, 2049, retstep=True)
        amplitudes = self.characteristic(xi) * step / pi
        amplitudes[0] /= 2
        return xi, amplitudes, pi / step

    def _invert(self, x: Array) -> Array:
        """Return the density by the trapezoidal rule, which is as good as exact here; 0 below the noise floor."""
        xi, amplitudes, half_period = self._fourier_terms
        density = np.zeros(x.size)
        inside = np.flatnonzero(np.abs(x.ravel()) < half_period)
        for part in np.array_split(inside, 1 + len(inside) // 1000):
            density[part] = (np.exp(-1j * np.outer(x.ravel()[part], xi)) @ amplitudes).real
        density[density < NOISE_FLOOR * np.abs(amplitudes).sum()] = 0.0
        return density.reshape(x.shape)
