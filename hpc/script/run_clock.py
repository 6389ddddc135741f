"""The `seconds` of a script: the time from the start of its command, as if it had never been interrupted.

Each attempt has a clock of its own. It is set against the run's by the first of these that applies:

- `job.load` continues with the time at which its checkpoint was saved.
- A row that is logged again keeps the time that it had.
- Otherwise, the time since the last row includes another start-up, and perhaps lost work. It is replaced by the run's
  mean pace, within what was measured: it loses at most the time that the first attempt needed for its first row, and
  the end of an attempt that was killed.
- An attempt that logs only final scores counts without its start-up, which the pace of the epochs shows.
- Without a pace, all the time of the attempts counts, and the run gets a warning. That includes the attempts before the
  first row, unless `job.load` shows that they were lost.

Rejected: a clock that starts at `job()`. A script may train before that call, and start up after it.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from structlearn.hpc.script.segments import ENDED_SAVED, LoggedRow, Segment

_LEAST_SPAN: Final = 0.05
"""Rows that span less than this fraction of the time until the first one were logged together, after the training."""


class Interruption(NamedTuple):
    """What is known of the time after a run's last row, on the run's clock.

    Attributes:
        saved_until: the end of the work that the script has certainly kept.
        ran_until: the end of all its work.
        starts: the number of attempts since that row, with the next one.
    """

    saved_until: float = 0.0
    ran_until: float = 0.0
    starts: int = 0

    def after_silent_attempt(self, segment: Segment) -> Interruption:
        """Return the same after an attempt that has logged no progress."""
        is_saved = segment.ending == ENDED_SAVED and not segment.found_no_checkpoint
        saved_until = self.saved_until + (segment.duration if is_saved else 0.0)
        return Interruption(saved_until, self.ran_until + segment.duration, self.starts + 1)


def estimate_final_time(old: Sequence[LoggedRow], interruption: Interruption, elapsed: float) -> float | None:
    """Return the time of a score that a new attempt adds to the last epoch; None if the epochs show no pace.

    Args:
        old: all rows of the run.
        interruption: the time since the last of them.
        elapsed: the seconds that the attempt has needed for the score.
    """
    ends = list({row.epoch: row.seconds for row in old if row.epoch is not None}.values())
    span = ends[-1] - ends[0]
    if span <= _LEAST_SPAN * ends[0]:
        return None
    start_up = min(max(ends[0] - span / (len(ends) - 1), 0.0), old[0].seconds, elapsed)
    return max(interruption.ran_until + elapsed - interruption.starts * start_up, old[-1].seconds)


def estimate_time(
    old: Sequence[LoggedRow], new: Sequence[LoggedRow], interruption: Interruption, elapsed: float
) -> float | None:
    """Return the time of the first row of a series after an interruption; None if the series shows no pace.

    Args:
        old: the rows that the series keeps, on the run's clock.
        new: those that follow, on their attempt's clock.
        interruption: the time between them.
        elapsed: the seconds that the attempt has needed for the first of them.
    """
    if not old:
        return None
    start_up, first = old[0].seconds, new[0]  # the start-up is at most that
    if first.epoch is not None and _have_rising_steps([*old, *new]):  # these also show how far an epoch has come
        old, new = ([row._replace(epoch=None) for row in rows] for rows in (old, new))
    # The pace goes from the end of an epoch to that of another.
    old, new = (list({row.position: row for row in rows}.values()) for rows in (old, new))
    seconds = sum(rows[-1].seconds - rows[0].seconds for rows in (old, new))
    advance = sum(rows[-1].position - rows[0].position for rows in (old, new))
    if advance <= 0 or seconds < _LEAST_SPAN * start_up:
        return None
    expected = old[-1].seconds + (new[0].position - old[-1].position) * seconds / advance
    expected -= new[0].seconds - first.seconds
    earliest = interruption.saved_until + elapsed - interruption.starts * start_up
    return min(max(expected, earliest), interruption.ran_until + elapsed)


def _have_rising_steps(rows: Sequence[LoggedRow]) -> bool:
    steps = [row.step for row in rows if row.step is not None]
    return len(steps) == len(rows) and all(earlier < later for earlier, later in pairwise(steps))
