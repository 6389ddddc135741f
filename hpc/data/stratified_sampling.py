"""Stratified sampling, so that every part of a split has the same class proportions."""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

Indices = npt.NDArray[np.int64]


class Split(NamedTuple):
    """How a dataset was split into training, validation and test samples."""

    indices: tuple[Indices | range, ...]
    """Each part's indices into the concatenation of the published training, validation and test samples."""
    samples: int
    """Number of samples of the source."""
    seed: int
    """Seed from which the split was drawn."""
    data_seed: int
    """Seed with which the source was read."""
    inherited: bool
    """Whether the run started from another run's weights, and follows that run's split."""

    def to_dict(self) -> dict[str, int | bool]:
        """Return all fields but the indices."""
        return {key: value for key, value in self._asdict().items() if key != "indices"}


def hold_out(strata: Indices, count: int, generator: np.random.Generator) -> tuple[Indices, Indices]:
    """Split samples into those that are kept and those that are held out.

    Each stratum contributes in proportion to its size, rounded so that the total is exactly ``count``. It keeps at
    least one sample if possible, that is, if at least as many samples remain as there are strata.

    Args:
        strata: (N,) int64, the class of each sample; all equal for an unstratified split.
        count: number of samples to hold out, 0 to N.
        generator: the random generator.

    Returns:
        The kept and the held-out indices, int64, each sorted. They are disjoint and cover all samples.
    """
    samples = len(strata)
    assert 0 <= count <= samples, f"{count} of {samples} samples"
    shuffled = generator.permutation(samples)
    small = strata.astype(np.uint16)  # this type is sorted in linear time
    codes = small if np.array_equal(small, strata) else np.unique(strata, return_inverse=True)[1]
    by_stratum = shuffled[np.argsort(codes[shuffled], kind="stable")]
    sizes = np.bincount(codes)
    sizes = sizes[sizes > 0]
    rank = np.arange(samples) - np.repeat(np.cumsum(sizes) - sizes, sizes)  # position within its stratum
    held = np.zeros(samples, np.bool_)
    held[by_stratum[rank < np.repeat(stratum_quotas(sizes, count), sizes)]] = True
    return np.flatnonzero(~held), np.flatnonzero(held)


def stratum_quotas(sizes: Indices, count: int) -> Indices:
    """Distribute ``count`` over the strata by the largest remainder method, sparing the last sample of each.

    Args:
        sizes: (S,) int64, samples in each stratum, at least 1.
        count: the sum of the result, at most the sum of ``sizes``.
    """
    if count == 0:
        return np.zeros_like(sizes)
    limits = sizes - 1 if count <= (sizes - 1).sum() else sizes
    ideal = count * sizes / sizes.sum()
    given: Indices = np.minimum(np.floor(ideal).astype(np.int64), limits)
    while (missing := count - int(given.sum())) > 0:
        order = np.argsort(given - ideal, kind="stable")  # strata that lack most come first
        given[order[(given < limits)[order]][:missing]] += 1
    return given
