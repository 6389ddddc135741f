"""The samples of each step, as a pure function of seed, epoch, step, rank and world size.

An epoch is one permutation of all samples, cut into global batches of ``world_size * batch_size``. Rank r takes the
r-th slice of each. So W ranks with batches of B see the same global batches as one rank with batches of W * B, and a
resumed run needs no saved loader state.

An epoch has only whole global batches. The remaining samples, different ones in each epoch, are dropped: with a smaller
last batch, the mean over ranks would not be the mean over samples.
"""

from typing import Any, Final

import numpy as np
import numpy.typing as npt

from structlearn.hpc.config.data_files.split_sizes import steps_per_epoch
from structlearn.torch_utils.seeding import make_generator

MIN_STRETCH_SAMPLES: Final = 64
"""Minimum number of samples in a stretch of text during evaluation."""


def rank_batches(
    samples: int, batch_size: int, *, seed: int, epoch: int, rank: int, world_size: int
) -> npt.NDArray[np.int64]:
    """Return one rank's sample indices in one epoch: int64 (steps, batch_size), row s for step s."""
    permutation = make_generator(seed, "order", epoch).permutation(samples)
    return rank_shard(permutation, batch_size, rank, world_size)


def rank_shard(values: npt.NDArray[Any], batch_size: int, rank: int, world_size: int) -> npt.NDArray[Any]:
    """Return one rank's slices, (steps, batch_size, ...), of values (N, ...) in the epoch's global order."""
    steps = steps_per_epoch(len(values), batch_size, world_size)
    whole = values[: steps * world_size * batch_size]
    shape = (steps, world_size, batch_size, *values.shape[1:])
    return np.ascontiguousarray(whole.reshape(shape)[:, rank])


def rank_stretches(
    samples: int, batch_size: int, steps: int, *, seed: int, epoch: int, rank: int, world_size: int
) -> npt.NDArray[np.int64]:
    """Return one rank's sample indices in one epoch, such that each batch continues the text of the previous one.

    The global batch reads ``world_size * batch_size`` stretches of the text in parallel, each of ``steps`` consecutive
    samples. The samples before the first stretch and after the last are dropped, different ones in each epoch.

    Returns:
        int64 (steps, batch_size).
    """
    first = make_generator(seed, "order", epoch).integers(samples - world_size * batch_size * steps + 1)
    starts = first + steps * np.arange(rank * batch_size, (rank + 1) * batch_size)
    return np.asarray(starts + np.arange(steps)[:, None], np.int64)


def evaluation_stretches(samples: int, max_stretches: int, rank: int, world_size: int) -> list[npt.NDArray[np.int64]]:
    """Return one rank's evaluation batches, such that each batch continues the text of the previous one.

    Each sample is on exactly one rank. The stretches, and therefore the scores, do not depend on the world size. They
    are long because the zero state at their start costs accuracy. Only the last stretches may be shorter, so a batch
    that is smaller than its predecessor lacks samples only at its end.

    Args:
        samples: number of samples.
        max_stretches: the largest number of stretches.
        rank: this rank.
        world_size: number of ranks.
    """
    count = max(1, min(samples // MIN_STRETCH_SAMPLES, max_stretches))
    length = -(-samples // count)
    shard = evaluation_shard(count, rank, world_size)
    starts = length * np.arange(shard.start, shard.stop, dtype=np.int64)
    batches = (starts + step for step in range(length))
    return [batch for each in batches if len(batch := each[each < samples])]


def evaluation_shard(samples: int, rank: int, world_size: int) -> range:
    """Return one rank's evaluation shard. Shards are contiguous, disjoint, complete and of nearly equal size."""
    return range(rank * samples // world_size, (rank + 1) * samples // world_size)
