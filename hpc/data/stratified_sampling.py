"""Stratified sampling, so that every part of a split has the same class proportions."""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

Indices = npt.NDArray[np.int64]

BLOCK_SAMPLES: Final = 1 << 16
"""Samples that are handled at once, where temporary arrays for all of them would set a rank's peak memory."""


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
    """Whether the run has another run's weights or teacher, and follows that run's split."""
    test_seed: int | None = None
    """Seed from which the test samples were drawn; None: `seed`."""

    def to_dict(self) -> dict[str, int | bool]:
        """Return all fields but the indices, if they have a value."""
        return {key: value for key, value in self._asdict().items() if key != "indices" and value is not None}


def compact_range(count: int) -> Indices:
    """Return the indices below a count, as int32 if they fit. Convert them before any arithmetic or checksum."""
    return np.arange(count, dtype=np.int32 if count < 2**31 else np.int64)


def hold_out(
    strata: Indices, count: int, generator: np.random.Generator, index: Indices | None = None
) -> tuple[Indices, Indices]:
    """Split samples into those that are kept and those that are held out.

    Each stratum contributes in proportion to its size, rounded so that the total is exactly ``count``. It keeps at
    least one sample if possible, that is, if at least as many samples remain as there are strata.

    Args:
        strata: (N,) integers, the class of each sample; all equal for an unstratified split.
        count: number of samples to hold out, 0 to N.
        generator: the random generator.
        index: (N,), the sorted indices of the samples; None: 0 to N - 1, as int64.

    Returns:
        The kept and the held-out indices, each sorted. They are disjoint and cover all samples.
    """
    assert 0 <= count <= len(strata), f"{count} of {len(strata)} samples"
    held = _held_out_mask(strata, count, generator)
    if index is None:
        return np.flatnonzero(~held), np.flatnonzero(held)
    return index[~held], index[held]


def hold_out_groups(
    strata: Indices, groups: Indices, count: int, spared: int, generator: np.random.Generator
) -> npt.NDArray[np.bool_]:
    """Return a mask of the samples of some whole groups, whose share of all groups is that of `count` of the samples.

    The groups are stratified by the rarest class that each has, so that a rare class reaches every part if it can.

    Args:
        strata: (N,), the class of each sample.
        groups: (N,), the group of each sample.
        count: number of samples that would be held out without groups, 1 to N.
        spared: number of groups that must remain, unless that leaves none to hold out.
        generator: the random generator.
    """
    names, members = np.unique(groups, return_inverse=True)
    _, classes, sizes = np.unique(strata, return_inverse=True, return_counts=True)
    rarity = sizes.argsort(kind="stable").argsort()
    rarest = np.full(len(names), len(sizes))
    np.minimum.at(rarest, members, rarity[classes])
    wanted = min(round(count * len(names) / len(groups)), len(names) - spared)
    return _held_out_mask(rarest, max(1, wanted), generator)[members]


def _held_out_mask(strata: Indices, count: int, generator: np.random.Generator) -> npt.NDArray[np.bool_]:
    """Shuffle the samples, and mark the first ones of each stratum until its quota is full."""
    values, sizes = np.unique(strata, return_counts=True)
    missing = stratum_quotas(sizes, count)
    shuffled = compact_range(len(strata))
    generator.shuffle(shuffled)
    held = np.zeros(len(strata), np.bool_)
    for start in range(0, len(strata), BLOCK_SAMPLES):
        block = shuffled[start : start + BLOCK_SAMPLES]
        block = block[np.argsort(strata[block], kind="stable")]
        codes = np.searchsorted(values, strata[block])
        sizes = np.bincount(codes, minlength=len(values))
        rank = np.arange(len(block)) - (np.cumsum(sizes) - sizes)[codes]  # position within its stratum
        held[block[rank < missing[codes]]] = True
        missing -= sizes
        if (missing <= 0).all():
            break
    return held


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
