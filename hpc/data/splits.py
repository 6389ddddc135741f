"""Splits and subsets, drawn from the seed: stratified, so that classes have the same shares in every part."""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

Indices = npt.NDArray[np.int64]


class Split(NamedTuple):
    """How a source was divided into training, validation and test samples."""

    indices: tuple[Indices, Indices, Indices]
    """The samples of each part, numbered through the published training, validation and test samples."""
    samples: int
    """Number of samples of the source."""
    seed: int
    """Seed from which the split was drawn."""
    data_seed: int
    """Seed with which the source was read."""
    inherited: bool
    """Whether the run started from the weights of another, whose data it follows."""

    def about(self) -> dict[str, int | bool]:
        """Return all but the indices as plain values."""
        return {key: value for key, value in self._asdict().items() if key != "indices"}


def hold_out(strata: Indices, count: int, generator: np.random.Generator) -> tuple[Indices, Indices]:
    """Divide samples into those that are kept and those that are held out.

    Each stratum gives its share of ``count``, rounded so that the sum is exact, and keeps at least one sample
    where that is possible at all (``count`` leaves as many samples as there are strata).

    Args:
        strata: (N,) int64, the class of each sample; all equal for a plain random split.
        count: how many to hold out, 0 to N.
        generator: source of the random numbers.

    Returns:
        Indices kept and indices held out, int64, each in increasing order: disjoint, and together all.
    """
    samples = len(strata)
    assert 0 <= count <= samples, f"{count} of {samples} samples"
    shuffled = generator.permutation(samples)
    small = strata.astype(np.uint16)  # this type is sorted in linear time
    places = small if np.array_equal(small, strata) else np.unique(strata, return_inverse=True)[1]
    by_stratum = shuffled[np.argsort(places[shuffled], kind="stable")]
    sizes = np.bincount(places)
    sizes = sizes[sizes > 0]
    rank = np.arange(samples) - np.repeat(np.cumsum(sizes) - sizes, sizes)  # place within its stratum
    held = np.zeros(samples, np.bool_)
    held[by_stratum[rank < np.repeat(shares(sizes, count), sizes)]] = True
    return np.flatnonzero(~held), np.flatnonzero(held)


def shares(sizes: Indices, count: int) -> Indices:
    """Return how many of ``count`` each stratum gives: by largest remainders, sparing each one's last sample.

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
