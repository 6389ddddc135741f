"""The `seconds` of a script: the time from the start of its command, as if it had never been interrupted.

Each attempt has a clock of its own. It is set against the run's by the first of these that applies:

- `job.load` continues with the time at which its checkpoint was saved.
- A row that is logged again keeps the time that it had.
- Otherwise, the time since the last row includes another start-up, and perhaps lost work. It is replaced by the run's
  mean pace, within what was measured: it loses at most the time that the first attempt needed for its first row, and
  the end of an attempt that was killed.
- The first attempts count as lost if they were killed before a first row that took about as long in the next one.
- Without a pace, all the time of the attempts counts, and the run gets a warning.

Rejected: a clock that starts at `job()`. A script may train before that call, and start up after it.
"""

from collections.abc import Sequence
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

    def after_silent_attempt(self, segment: Segment) -> "Interruption":
        """Return the same after an attempt that has logged no progress."""
        is_saved = segment.ending == ENDED_SAVED and not segment.found_no_checkpoint
        saved_until = self.saved_until + (segment.duration if is_saved else 0.0)
        return Interruption(saved_until, self.ran_until + segment.duration, self.starts + 1)


def were_first_attempts_lost(interruption: Interruption, elapsed: float, span: float) -> bool:
    """Return whether the attempts before the run's first row were only killed on their way to it.

    Args:
        interruption: these attempts.
        elapsed: the seconds that the next one has needed for that row.
        span: the seconds from there to its last row.
    """
    logs_as_it_trains = span >= _LEAST_SPAN * elapsed
    return logs_as_it_trains and not interruption.saved_until and interruption.ran_until <= elapsed + span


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
    start_up = old[0].seconds  # at most
    seconds = sum(rows[-1].seconds - rows[0].seconds for rows in (old, new))
    advance = sum(rows[-1].position - rows[0].position for rows in (old, new))
    if advance <= 0 or seconds < _LEAST_SPAN * start_up:
        return None
    expected = old[-1].seconds + (new[0].position - old[-1].position) * seconds / advance
    earliest = interruption.saved_until + elapsed - interruption.starts * start_up
    return min(max(expected, earliest), interruption.ran_until + elapsed)
