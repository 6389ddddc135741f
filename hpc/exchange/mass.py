"""Push-sum weights: how much a rank's model, or a message, counts in a mean (lambda in Blot 2018, algorithms 3 and 4).

They are integers, because repeatedly halving and adding floats drifts. So the weights of all ranks and of all messages
in flight add up to exactly the initial total, however long the run. Records and checkpoints call them ``mass``.
"""

from collections.abc import Sequence
from typing import Final

UNITS: Final = 1 << 40
"""Initial weight of each rank. It allows 40 halvings in a row, and the total of under 2^23 ranks fits into 63 bits."""

LEAST: Final = 2
"""Smallest weight that can be split: neither half may be zero."""


def halve(mass: int) -> tuple[int, int]:
    """Split a weight into (kept, sent). The sender keeps the odd unit.

    Raises:
        ValueError: the weight is less than :data:`MIN_SPLIT_WEIGHT`.
    """
    if mass < LEAST:
        raise ValueError(f"a mass of {mass} cannot be halved; it must be at least {LEAST}")
    given = mass // 2
    return mass - given, given


def share(own: int, received: int) -> float:
    """Return c in ``w <- (1 - c) w + c w_s``, for two push-sum weights (Blot 2018, algorithm 4)."""
    return received / (own + received)


def renormalise(masses: Sequence[int], whole: int) -> list[int]:
    """Rescale weights so that they add up to exactly ``target``, by the largest remainder method.

    Ties go to the lower index. The arithmetic is in integers, so all ranks get the same result.

    Raises:
        ValueError: the weights add up to zero or less.
    """
    total = sum(masses)
    if total <= 0:
        raise ValueError(f"masses of {total} together have no proportions")
    shares = [mass * whole // total for mass in masses]
    by_remainder = sorted(range(len(masses)), key=lambda place: -(masses[place] * whole % total))
    for place in by_remainder[: whole - sum(shares)]:
        shares[place] += 1
    return shares
