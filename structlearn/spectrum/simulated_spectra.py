"""Simulated spectra: populations of many shapes, and the sample eigenvalues that normal samples of them have."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from structlearn.spectrum.eigenvalue_checks import Values


def draw_population_spectrum(p: int, chance: np.random.Generator) -> Values:
    """Draw p eigenvalues of mean 1, the largest first.

    The shape is one of four: a power law (exponent up to 2.5) with an exponential tail; two to four levels within a
    factor of 30; an even spread within that factor; log-normal. One in three also gets up to five spikes.
    """
    index = np.arange(1, p + 1)
    match chance.integers(4):
        case 0:
            values = index ** -chance.uniform(0, 2.5) * np.exp(-8 * chance.uniform() ** 2 * index / p)
        case 1:
            levels = chance.integers(2, 5)
            values = (30 ** chance.uniform(size=levels))[
                np.searchsorted(np.sort(chance.uniform(0, p, levels - 1)), index)
            ]
        case 2:
            values = np.linspace(30 ** chance.uniform(-0.2, 1), 1, p)
        case _:
            values = chance.lognormal(0, chance.uniform(0, 2), p)
    values = -np.sort(-values)
    if chance.integers(3) == 0:
        spikes = min(p, int(chance.integers(1, 6)))
        values[:spikes] *= 30 ** chance.uniform(size=spikes)
    return np.asarray(-np.sort(-values) / values.mean())


def draw_sample_spectrum(eigenvalues: Values, n: int, chance: np.random.Generator) -> Values:
    """Draw the min(p, n) largest sample eigenvalues of normal samples with n degrees of freedom, the largest first.

    Bartlett's triangular factor of a Wishart matrix stands for the samples, so the time does not grow with n beyond p.
    """
    p, rank = len(eigenvalues), min(len(eigenvalues), n)
    factor = np.tril(chance.standard_normal((p, rank)), -1)
    np.fill_diagonal(factor[:rank], np.sqrt(chance.chisquare(n - np.arange(rank))))
    factor *= np.sqrt(eigenvalues / n)[:, None]
    return np.asarray(np.linalg.eigvalsh(factor.T @ factor)[::-1].clip(0))
