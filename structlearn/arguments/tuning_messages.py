"""Sentences on a study's tuning that both `status` and the analysis use."""

from typing import Final

ENDED_AT_LIMIT: Final = "the search ended at its limit"
ALL_AT_CHANCE: Final = "no trial did better than chance"
"""These two begin those of a cell's stored `edges` that are about no single value. The analysis knows them by that."""


def advise_on_diverged_seeds(*, is_tuned: bool) -> str:
    """Return what follows a count of final seeds that diverged, with a winner or else with inherited values."""
    if not is_tuned:
        return "diverged with these values; let this variant tune them itself"
    remedy = "give the key a max below its value, or try each value with more sweep.tuning.seeds and for longer"
    return f"diverged with the winner; {remedy}"
