"""When measured speeds justify other shares. All ranks feed this the same numbers, and so decide alike."""

import math
from collections.abc import Sequence
from typing import Final

from structlearn.hpc.balance.work_clock import Pace
from structlearn.hpc.config.batch_shares import shares_for, slowest_seconds

MIN_GAIN: Final = 0.05
"""The fraction of the slowest rank's time that a change must save, even if all errors of measurement are against it."""
_MAX_PATIENCE: Final = 128


class SharePolicy:
    """Changes the shares at the first clear gain. Each further change needs twice as many measurements in a row.

    Only a change that has made the steps slower is corrected at once. That happens to a rank with a slow input
    pipeline: it looks fast while its share is small, because it then reads ahead while it waits for the others.
    """

    def __init__(self) -> None:
        self._patience, self._streak = 1, 0
        self._seconds_before_change = math.inf
        """The slowest rank's time before a change, until the first measurement after it."""

    def decide(self, paces: Sequence[Pace], shares: tuple[int, ...]) -> tuple[int, ...]:
        """Return the shares to continue with, given the ranks' paces under the present ones."""
        seconds = [pace.seconds for pace in paces]
        best = shares_for(seconds, sum(shares))
        now_at_least = slowest_seconds([pace.seconds - pace.error for pace in paces], shares)
        then_at_most = slowest_seconds([pace.seconds + pace.error for pace in paces], best)
        has_backfired = now_at_least > self._seconds_before_change
        self._seconds_before_change = math.inf
        if then_at_most >= (1 - MIN_GAIN) * now_at_least:
            self._streak = 0
            return shares
        self._streak += 1
        if self._streak < self._patience and not has_backfired:
            return shares
        self._patience, self._streak = min(2 * self._patience, _MAX_PATIENCE), 0
        self._seconds_before_change = slowest_seconds(seconds, shares)
        return best
