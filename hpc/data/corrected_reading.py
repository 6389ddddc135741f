"""A run whose checkpoint has `samples_may_differ` takes other samples, if they have the same classes, and says so."""

from collections.abc import Sequence
from typing import Final

CORRECTED_READING: Final = (
    "now reads these data otherwise than when the run began, or they have changed, so the held-out samples may "
    "include some that it has trained on; for scores that you can trust, train it again in a new run_dir"
)
"""What it says. This follows the word "structlearn"."""


def are_same_classes(found: Sequence[str], known: Sequence[str]) -> bool:
    """Return whether data have a model's classes in its order, so that their targets fit its outputs."""
    from structlearn.hpc.data.tables.target_classes import spell_as_trained  # it loads pandas

    return tuple(known) in {tuple(found), spell_as_trained(found, known)}
