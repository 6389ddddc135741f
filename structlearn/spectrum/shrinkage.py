"""Two estimators of the oracle: the true variance u'Cu along each eigenvector u of a sample covariance.

Both are one formula, and differ in how they smooth the sample's eigenvalues. With r eigenvalues
above 0 and n degrees of freedom it is

    l / |1 - r / n + sum_j l / (l - l_j) / n|^2

for p <= n and for p > n alike. Their arguments are those of :func:`check_eigenvalues`.
"""

from collections.abc import Callable
from functools import partial
from math import pi, sqrt
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from structlearn.arguments.checks import check_positive
from structlearn.spectrum.eigenvalue_checks import Values, check_eigenvalues

type _Numbers = npt.NDArray[Any]  # real or complex

_BLOCK: Final = 256
"""Eigenvalues that are compared with all others at once."""
_SERIES_THRESHOLD: Final = 10.0
_SERIES_COEFFICIENTS: Final = tuple(2 / ((2 * k + 1) * (2 * k + 3)) for k in range(8))
"""Coefficients of t^-(2k + 1) in :func:`_hilbert_transform`; accurate to all digits beyond the threshold."""


def analytical(eigenvalues: npt.ArrayLike, n: int) -> Values:
    """Return the analytical nonlinear shrinkage of sample eigenvalues (Ledoit and Wolf 2020).

    Each eigenvalue is smoothed by Epanechnikov's kernel, of a width in proportion to itself. So small eigenvalues are
    resolved as well as large ones. The sum is not forced to be the sample's.

    Args:
        eigenvalues: All p eigenvalues of a sample covariance, the largest first, computed in float64.
        n: The number of samples, minus 1 if their mean was subtracted.
    """
    return _apply_shrinkage(eigenvalues, n, _analytical_rule)


def invariant(eigenvalues: npt.ArrayLike, n: int, *, step: float | None = None) -> Values:
    """Return the rotationally invariant estimate (Bun, Bouchaud and Potters 2017), scaled to the sample's trace.

    All eigenvalues are smoothed alike, by one step into the complex plane. Each is left out of its own sum: otherwise
    the largest of a steep spectrum shrink to a fraction. This is the plain estimator, without a correction of the
    smallest eigenvalues.

    Args:
        eigenvalues: All p eigenvalues of a sample covariance, the largest first.
        n: Its degrees of freedom.
        step: In the units of the eigenvalues. By default it is the mean of those above 0, over the root of their
            number. For a correlation matrix with p <= n that is the published 1 / sqrt(p).
    """
    if step is not None:
        step = check_positive("step", step) / (check_eigenvalues(eigenvalues, n).values[0] or 1.0)
    return _apply_shrinkage(eigenvalues, n, partial(_invariant_rule, step=step))


def _apply_shrinkage(eigenvalues: npt.ArrayLike, n: int, rule: Callable[[Values, int, int], Values]) -> Values:
    values, rank, p = check_eigenvalues(eigenvalues, n)
    found = np.zeros_like(values)
    if rank:
        found[:p] = rule(values[:rank] / values[0], p, n) * values[0]
    return found


def _analytical_rule(values: Values, p: int, n: int) -> Values:
    widths = sqrt(5) * n ** (-1 / 3) * values

    def sums(at: _Numbers) -> _Numbers:
        t = (at[:, None] - values) / widths
        kernel = 0.75 * (1 - t.clip(-1, 1) ** 2)
        return np.asarray((1.5 * _hilbert_transform(t) + 1j * pi * kernel) @ (1 / widths))

    return _oracle_formula(values, p, n, values, sums, -sums(np.zeros(1))[0].real)


def _invariant_rule(values: Values, p: int, n: int, step: float | None) -> Values:
    shift = -1j * (step or values.sum() / len(values) ** 1.5)

    def sums(at: _Numbers) -> _Numbers:
        return np.asarray((1 / (at[:, None] - values)).sum(1) - 1 / shift)

    found = _oracle_formula(values, p, n, values + shift, sums, (1 / values).sum())
    return np.asarray(found * (values.sum() / found.sum()))


def _oracle_formula(
    values: Values, p: int, n: int, points: _Numbers, sums: Callable[[_Numbers], _Numbers], null: float
) -> Values:
    """Return the p estimates. Those of the sample's null space are equal.

    Args:
        values: The eigenvalues above 0.
        p: Number of features.
        n: Degrees of freedom.
        points: Where the formula is evaluated, for each eigenvalue.
        sums: The smoothed sum of 1 / (l - l_j), for each l.
        null: The smoothed sum of 1 / l_j.
    """
    rank = len(values)
    smooth = np.concatenate([sums(points[start : start + _BLOCK]) for start in range(0, rank, _BLOCK)])
    found = values / np.abs(1 - rank / n + points * smooth / n) ** 2
    return np.concatenate([found, np.full(p - rank, n * n / ((p - n) * null))]) if p > rank else found


def _hilbert_transform(t: Values) -> Values:
    """Return t + (1 - t^2) log|(1 + t) / (1 - t)| / 2: up to a factor, the Hilbert transform of the kernel.

    Far from the kernel its two terms cancel, and no digit is left at t = 1e6, which eigenvalues of activations exceed.
    So it is a series there.
    """
    found, near = np.empty_like(t), np.abs(t) < _SERIES_THRESHOLD
    close, inverse = t[near], 1 / t[~near]
    off = np.where(np.abs(close) == 1, 0.0, close)  # the logarithm is infinite at 1, and its factor 0
    found[near] = close + (1 - off**2) * np.log(np.abs((1 + off) / (1 - off))) / 2
    found[~near] = inverse * np.polynomial.polynomial.polyval(inverse**2, _SERIES_COEFFICIENTS)
    return found
