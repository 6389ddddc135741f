"""Shares of equal size: random ones, and ones with skewed labels (Hsu et al. 2019)."""

import numpy as np
import numpy.typing as npt

from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.migrations.dirichlet_shares import Filling


def random_ranks(samples: int, ranks: int, generator: np.random.Generator) -> Indices:
    """Return each sample's rank, (samples,). The sizes of the shares differ by at most one."""
    return generator.permutation(np.repeat(np.arange(ranks), _share_sizes(samples, ranks)))


def dirichlet_ranks(
    labels: Indices, ranks: int, alpha: float, generator: np.random.Generator, fill: Filling | None = None
) -> Indices:
    """Return each sample's rank, (samples,), in shares of the sizes of `random_ranks`.

    Each rank's class proportions follow Dir(alpha p), where p are those of `labels`, as far as the classes last.
    `fill` replaces the way in which the ranks draw their classes, for a run that began with another.
    """
    class_sizes = np.unique(labels, return_counts=True)[1]
    log_weights = _log_gamma_draws(alpha * (class_sizes / len(labels)), ranks, generator)
    counts = (fill or _fill_shares)(log_weights, class_sizes, _share_sizes(len(labels), ranks), generator)
    shuffled = generator.permutation(len(labels))
    by_class = shuffled[np.argsort(labels[shuffled], kind="stable")]
    sample_ranks = np.empty(len(labels), np.int64)
    sample_ranks[by_class] = np.repeat(np.tile(np.arange(ranks), len(class_sizes)), counts.T.reshape(-1))
    return sample_ranks


def _share_sizes(samples: int, ranks: int) -> Indices:
    sizes = np.full(ranks, samples // ranks)
    sizes[: samples % ranks] += 1
    return sizes


def _log_gamma_draws(
    shapes: npt.NDArray[np.float64], ranks: int, generator: np.random.Generator
) -> npt.NDArray[np.float64]:
    """Return the logarithms of gamma variates, (ranks, classes). A row of variates, normalized, is a Dirichlet draw.

    With 1,000 classes most variates would underflow to 0, and a rank would have no preference once its first classes
    have run out. So this uses that Gamma(a) is distributed as Gamma(a + 1) U^(1/a).
    """
    size = (ranks, len(shapes))
    shapes = np.maximum(shapes, 1e-300)  # the quotient must stay finite
    return np.log(generator.standard_gamma(shapes + 1, size)) - generator.standard_exponential(size) / shapes


def _fill_shares(
    log_weights: npt.NDArray[np.float64], class_sizes: Indices, share_sizes: Indices, generator: np.random.Generator
) -> Indices:
    """Return how many samples of each class each rank gets, (ranks, classes), with these sums of columns and rows.

    The ranks fill their shares one after the other, in a drawn order, so the last one takes what remains. A rank's
    draws of a class that has run out are repeated among the other classes.
    """
    counts = np.zeros(log_weights.shape, np.int64)
    left = class_sizes.copy()
    for rank in generator.permutation(len(share_sizes)):
        while lacking := share_sizes[rank] - counts[rank].sum():
            classes = np.flatnonzero(left)
            logits = log_weights[rank, classes]
            weights = np.exp(logits - logits.max())
            taken = np.minimum(generator.multinomial(lacking, weights / weights.sum()), left[classes])
            counts[rank, classes] += taken
            left[classes] -= taken
    return counts
