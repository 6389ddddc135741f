"""A rank's state of GoSGD in a checkpoint."""

from collections.abc import Sequence


def upgrade_masses(masses: list[int], origins: Sequence[int], slices: int) -> list[int]:
    """Return the saved push-sum weights for each slice. If large ones were not yet split, their parts share it."""
    return [masses[origin] for origin in origins] if len(masses) < slices else masses
