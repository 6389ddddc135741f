"""The parts of a script's log, as they were written. A part ends where an attempt starts or a checkpoint is loaded."""

import math
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

Series = tuple[str, str]
"""The values of one name in one table: `epoch` or `step`, and the name."""
ENDED_SAVED: Final = "saved"
"""The script has exited in good order, so it is taken to have saved its work."""
ENDED_UNSAVED: Final = "unsaved"
"""It was killed or has failed. Only a checkpoint from before can hold its work."""
ENDED_AT_RUNG: Final = "rung"
"""`job.log` has ended it after its rung, without a warning."""


class LoggedRow(NamedTuple):
    """One call of `job.log`.

    Attributes:
        offset: its place in the log, in bytes.
        epoch: from 1; None in a row of a step.
        step: None if the script has given none.
        seconds: its time, on the clock of its attempt until it is joined with the earlier ones.
        values: the numbers by their names.
        is_numbered: whether its epoch is known. If not, `epoch` is only what one process has counted.
        series: those to which it adds, from :func:`series_of`.
    """

    offset: int
    epoch: int | None
    step: int | None
    seconds: float
    values: dict[str, float]
    is_numbered: bool
    series: tuple[Series, ...]

    @property
    def position(self) -> int:
        """The epoch, or else the step."""
        return self.epoch if self.epoch is not None else self.step or 0

    @property
    def place(self) -> tuple[int, int | None]:
        """The position with the step, which tells the rows of one epoch apart."""
        return self.position, self.step

    def is_before(self, other: LoggedRow) -> bool:
        """Return whether the numbers of two rows of a series show that this one comes first."""
        if self.position == other.position and self.step is not None and other.step is not None:
            return self.step < other.step
        return self.position < other.position

    def at(self, seconds: float) -> LoggedRow:
        """Return the row with another time. This is several times as fast as `_replace`."""
        return LoggedRow(self.offset, self.epoch, self.step, seconds, self.values, self.is_numbered, self.series)


@lru_cache(maxsize=1024)
def series_of(table: str, names: tuple[str, ...]) -> tuple[Series, ...]:
    """Return the series of a row's names. Rows without values form one of their own."""
    return tuple((table, name) for name in names or [""])


class Resume(NamedTuple):
    """The loading of a checkpoint of `job.save`.

    Attributes:
        size: the size of the log when it was saved.
        saved_at: the time at which it was saved, on the clock of that attempt.
        loaded_at: the time at which it was loaded, on the clock of this one.
    """

    size: int
    saved_at: float
    loaded_at: float


@dataclass
class Segment:
    """Rows that were logged without a break.

    Attributes:
        offset: the place in the log at which it begins.
        resume: the checkpoint from which it continues; None at the start of an attempt.
        marks_counted: whether its attempt tells counted epochs from numbered ones, as those of older logs do not.
        rows: in the order of logging.
        found_no_checkpoint: whether `job.load` has found nothing, before the first row.
        unsaved_from: the place in the log at which `job.load` has first found nothing, also after some rows.
        has_saved: whether `job.save` has written a checkpoint.
        ending: how the attempt has ended with it; empty if that is not known, or if it has gone on.
        duration: the seconds of that whole attempt.
        planned_epochs: the run's key `epochs` if it is done with this segment; else 0.
    """

    offset: int
    resume: Resume | None = None
    marks_counted: bool = False
    rows: list[LoggedRow] = field(default_factory=list)
    found_no_checkpoint: bool = False
    unsaved_from: float = math.inf
    has_saved: bool = False
    ending: str = ""
    duration: float = 0.0
    planned_epochs: int = 0


def group_by_series(rows: Iterable[LoggedRow]) -> dict[Series, list[LoggedRow]]:
    """Return the rows of each series, in their order."""
    groups: defaultdict[Series, list[LoggedRow]] = defaultdict(list)
    for names, run in groupby(rows, attrgetter("series")):  # a long log has long runs of rows with the same names
        alike = list(run)
        for series in names:
            groups[series] += alike
    return dict(groups)


def have_same_values(first: dict[str, float], second: dict[str, float]) -> bool:
    """Return whether two rows have names in common, and agree in all of them but the time."""
    shared = (first.keys() & second.keys()) - {"seconds", "train_seconds"}
    return bool(shared) and all(first[name] == second[name] for name in shared)
