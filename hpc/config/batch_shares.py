"""The shares of ``exchange.balance``: how many of a step's batches each rank takes. Nothing here needs torch."""

import heapq
from collections.abc import Sequence


def shares_for(seconds_per_batch: Sequence[float], batches: int) -> tuple[int, ...]:
    """Return each rank's number of batches, at least one, such that the last rank finishes as early as possible.

    Each further batch goes to the rank that would finish it first. A tie goes to the rank with fewer batches, and then
    to the lower one.

    >>> from structlearn.hpc.config.batch_shares import shares_for
    >>> shares_for([1.0, 1.0, 1.0, 4.0], 16)
    (5, 5, 5, 1)
    """
    assert batches >= len(seconds_per_batch), "every rank takes a batch"
    shares = [1] * len(seconds_per_batch)
    offers = [(2 * seconds, 2, rank) for rank, seconds in enumerate(seconds_per_batch)]
    heapq.heapify(offers)
    for _ in range(batches - len(shares)):
        _, share, rank = offers[0]
        shares[rank] = share
        heapq.heapreplace(offers, ((share + 1) * seconds_per_batch[rank], share + 1, rank))
    return tuple(shares)


def declared_shares(proportions: Sequence[float], batches: int) -> tuple[int, ...]:
    """Round proportions to whole batches, by taking them as the ranks' speeds."""
    return shares_for([1 / proportion for proportion in proportions], batches)


def slowest_seconds(seconds_per_batch: Sequence[float], shares: Sequence[int]) -> float:
    """Return the time after which the last rank has finished its share."""
    return max(seconds * share for seconds, share in zip(seconds_per_batch, shares, strict=True))
