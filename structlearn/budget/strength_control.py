"""The feedback controller that steers a penalty's strength, so that a model shrinks to a size in time."""

from __future__ import annotations

from functools import cached_property
from math import log
from typing import Final, NamedTuple

from structlearn.budget.cut_schedule import MIN_INTERVAL, CutSchedule

PENALTY_SHARE: Final = 0.5
"""The fraction of the steps after which the size is reached by default. A penalty needs time to take effect."""
EVEN_UPDATES: Final = 40
"""The number of evenly spaced updates, if there are enough steps."""
RANGE: Final = 1e3
"""The factor by which half of the updates together can raise the strength."""
MAX_DECREASE: Final = 4.0
"""One update divides the strength by at most this, or by the factor by which it can raise it."""
MAX_FADING: Final = 4.0
"""The summed scores of a set may fall as fast as this power of the remaining steps. Scores fall long before any unit is
negligible, so this keeps all of them from collapsing at once."""
LEAD: Final = 1.5
"""The controller asks for this times the rate that would just suffice, because the last units are the hardest."""
FORCED_SHARE: Final = 0.5
"""In this last fraction of the pruning steps, a model that is far behind is cut whatever its scores are."""


class SteeringSchedule(CutSchedule):
    """Evenly spaced updates of the strength, and more at the start, before a strength that is too high does harm."""

    @cached_property
    def cuts(self) -> list[int]:
        """The steps after which the strength is updated and units may be removed."""
        count = max(1, min(EVEN_UPDATES, self.until_step // MIN_INTERVAL))
        even = [round(self.until_step * number / count) for number in range(1, count + 1)]
        return [2**power for power in range(even[0].bit_length() - 1)] + even


class Reading(NamedTuple):
    """What the controller sees of the model at one update, as plain data."""

    step: int
    excess: float
    """The size without the negligible units, over the target."""
    totals: list[float]
    """For each set, the sum of its units' scores."""


def strength_factor(before: Reading, now: Reading, schedule: CutSchedule) -> float:
    """Return the factor on the strength: above 1 if the model shrinks too slowly to reach its size, else below.

    The controller compares rates and not sizes, because units keep shrinking for a while after the strength has fallen.

    Args:
        before: The reading of the last update.
        now: The present one, before the last step of the schedule and with an excess above 1.
        schedule: The updates.
    """
    if now.step <= before.step:  # a resumed run has fewer steps in an epoch
        return 1.0
    elapsed = (now.step - before.step) / (schedule.until_step - now.step)
    shrinking = log(before.excess / now.excess) / (LEAD * elapsed * log(now.excess))
    totals = zip(before.totals, now.totals, strict=True)
    fading = max((log(old / new) for old, new in totals if old > 0 and new > 0), default=0.0) / (elapsed * MAX_FADING)
    most = float(RANGE ** (2 / len(schedule.cuts)))
    by_size = float(most ** min(1.0, max(-1.0, 1 - shrinking)))
    return min(by_size, 1 / min(fading, max(most, MAX_DECREASE))) if fading > 0 else by_size


def allowed_excess(initial: float, step: int, schedule: CutSchedule) -> float:
    """Return the largest size after a step, over the target. Many small forced cuts do less harm than a last big one.

    Args:
        initial: The size of the uncut model, over the target.
        step: The step.
        schedule: The updates.
    """
    return float(initial ** ((1 - step / schedule.until_step) / FORCED_SHARE))
