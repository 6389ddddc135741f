"""Joins the attempts of a script into the rows of one run.

After `job.load`, the rows end at its checkpoint. A script with checkpoints of its own shows only by its rows where it
has gone on: each name replaces its earlier values from the epoch or step at which it is logged again. Names count
separately, because a command may have stages, of which some are repeated and some are skipped. A single row at the
first epoch or step removes no later rows. An epoch that is logged again without steps is taken to start over, so the
time of its part before the checkpoint is left out.

`epoch_numbers.py` places the rows that have no number, and `run_clock.py` has the rule for their time. Whatever had
to be assumed becomes a warning of the run.
"""

import copy
import math
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Final

from structlearn.hpc.script.epoch_numbers import (
    add_to_last_epoch,
    begins_in_last_epoch,
    number_epochs,
    number_new_attempt,
)
from structlearn.hpc.script.run_clock import Interruption, estimate_final_time, estimate_time
from structlearn.hpc.script.segments import (
    ENDED_SAVED,
    LoggedRow,
    Resume,
    Segment,
    Series,
    group_by_series,
    have_same_values,
)

EPOCHS_GUESSED: Final = (
    "the script was started again and logs no epoch numbers, so its epochs and their time were joined by a guess; "
    "give job.log the epoch"
)
ROWS_REPLACED: Final = (
    "the script was started again and logged other scores from its first epoch or step on, so some of its rows and "
    "their time were left out; if it has resumed, let it continue their numbers"
)
TIME_OVERSTATED: Final = (
    "the script's rows show no pace at an interruption, so its seconds include the start-up of several attempts and "
    "any work that they have repeated; use job.load to resume, or log more often"
)
TOTAL_FELL: Final = (
    "the script's samples, tokens, network_bytes or train_seconds fell when it resumed, so the record lacks that "
    "total; put these totals in its checkpoints"
)
WARNINGS: Final = (EPOCHS_GUESSED, ROWS_REPLACED, TIME_OVERSTATED, TOTAL_FELL)
_TOTALS: Final = frozenset({"samples", "tokens", "network_bytes", "train_seconds"})

_Groups = Mapping[Series, Sequence[LoggedRow]]


@dataclass
class _Progress:
    """A run after some of its segments. The fields are replaced, and never changed in place.

    Attributes:
        rows: in the order of their time.
        stale: the offsets of the rows that an attempt has gone back behind, without logging their names yet.
        interruption: the time since the last row.
        ending: how the attempt with the last row has ended.
        warnings: what was assumed.
        fallen: the totals that have begun again at a resume, and so are unknown.
    """

    rows: Sequence[LoggedRow] = ()
    stale: frozenset[int] = frozenset()
    interruption: Interruption = Interruption()  # noqa: RUF009 - a tuple
    ending: str = ""
    warnings: frozenset[str] = frozenset()
    fallen: frozenset[str] = frozenset()

    @property
    def current_rows(self) -> Sequence[LoggedRow]:
        return [row for row in self.rows if row.offset not in self.stale] if self.stale else self.rows


class JoinedRows:
    """The rows of some attempts, as one run. It begins empty."""

    def __init__(self) -> None:
        self._run = _Progress()
        self._shifts: list[tuple[int, float]] = [(0, 0.0)]
        """From each place in the log on, what turns the time of its attempt into that of the run."""
        self._before_attempts: list[tuple[int, _Progress]] = []
        """Since the last `job.load`, the run as each attempt has found it. A later `job.load` may return to it."""
        self._attempt_offset = 0
        self._marked_from = math.inf
        """Before this place in the log, an epoch that seems to be numbered may only be counted."""
        self._unsaved_from = math.inf
        """Where `job.load` has first found nothing. Earlier rows are of a stage that does not depend on it."""

    @property
    def rows(self) -> Sequence[LoggedRow]:
        """The rows that count, in order, each with its epoch and its time in the run."""
        rows, fallen = self._run.current_rows, self._run.fallen
        if not fallen:
            return rows
        return [row._replace(values={k: v for k, v in row.values.items() if k not in fallen}) for row in rows]

    @property
    def seconds(self) -> float:
        """The run's time at the end of its last attempt, or else at its last row."""
        return round(self._run.interruption.ran_until, 3)

    @property
    def warnings(self) -> list[str]:
        """The entries of `WARNINGS` that apply."""
        found = set(self._run.warnings)
        if not self._run.rows and self._run.interruption.starts > 1:
            found.add(TIME_OVERSTATED)
        return [warning for warning in WARNINGS if warning in found]

    def followed_by(self, segment: Segment) -> JoinedRows:
        """Return the run with one more segment. This one stays as it is, for when that segment has grown."""
        joined = copy.copy(self)
        joined._add(segment)  # noqa: SLF001
        return joined

    def _add(self, segment: Segment) -> None:
        self._run, self._shifts = replace(self._run), list(self._shifts)
        if segment.resume is None:
            self._start(segment)
        else:
            self._resume(segment, segment.resume)

    def _start(self, segment: Segment) -> None:
        self._attempt_offset = segment.offset
        if segment.marks_counted:
            self._marked_from = min(self._marked_from, segment.offset)
        if segment.rows:
            self._before_attempts = [*self._before_attempts, (segment.offset, replace(self._run))]
        if segment.found_no_checkpoint and segment.has_saved and not self._continues(segment.rows, self._run.rows):
            self._start_over(segment)
        self._unsaved_from = min(self._unsaved_from, segment.unsaved_from)
        self._continue(segment, began_at=0.0)

    def _start_over(self, segment: Segment) -> None:
        """Remove what was lost for lack of a checkpoint, and is logged again. The rest is of an earlier stage."""
        run, again = self._run, set(group_by_series(segment.rows))
        kept = [row for row in run.rows if row.offset < self._unsaved_from or not again.issuperset(row.series)]
        if kept:
            run.rows = kept
        else:
            saved = 0.0 if run.rows else run.interruption.saved_until
            self._run = _Progress(interruption=Interruption(saved, saved))

    def _resume(self, segment: Segment, resume: Resume) -> None:
        undone = [run for offset, run in self._before_attempts if offset >= resume.size]
        self._run, self._before_attempts = replace(undone[0]) if undone else self._run, []
        lost = [row for row in self._run.rows if row.offset >= resume.size]
        logged_before = group_by_series(self._run.rows).keys() if lost else set()
        adds_only_names = segment.rows and logged_before.isdisjoint(group_by_series(segment.rows))
        keeps_later_rows = not lost or adds_only_names or self._continues(segment.rows, lost)
        if resume.size > self._attempt_offset and keeps_later_rows:  # a later stage loads what an earlier one has saved
            self._append(segment, self._shifts[-1][1])
        elif lost and keeps_later_rows:  # the script has a newer checkpoint of its own
            self._continue(segment, began_at=resume.loaded_at)
        else:
            self._run.rows = [row for row in self._run.rows if row.offset < resume.size]
            shift = self._shifts[max(bisect_left(self._shifts, (resume.size,)) - 1, 0)][1]
            self._append(segment, shift + resume.saved_at - resume.loaded_at)

    @staticmethod
    def _continues(rows: Sequence[LoggedRow], earlier: Sequence[LoggedRow]) -> bool:
        """Return whether the first of some rows has a number beyond an earlier row of its series."""
        if not rows or not rows[0].is_numbered:
            return False
        series = set(rows[0].series)
        return any(row.position < rows[0].position and not series.isdisjoint(row.series) for row in earlier)

    def _append(self, segment: Segment, shift: float) -> None:
        """Add rows that are known to follow the last one."""
        self._shifts.append((segment.offset, shift))
        rows = number_epochs(segment.rows, self._run.current_rows)
        self._finish(segment, [row.at(row.seconds + shift) for row in rows])

    def _continue(self, segment: Segment, began_at: float) -> None:
        """Add rows that may repeat earlier ones. `began_at` is when the work on them began, on their own clock."""
        run = self._run
        self._shifts.append((segment.offset, run.interruption.ran_until - began_at))
        rows = self._without_preamble(segment.rows)
        if begins_in_last_epoch(rows, run.current_rows) and run.current_rows[-1].offset > self._marked_from:
            has_trained = any(row.is_numbered for row in rows)
            rows = add_to_last_epoch(
                rows, run.current_rows, are_final=not has_trained and segment.ending == ENDED_SAVED
            )
            if rows and not has_trained:
                elapsed = rows[0].seconds - began_at
                seconds = estimate_final_time(run.current_rows, run.interruption, elapsed)
                if seconds is None:
                    seconds = self._count_all_attempts(elapsed, run.interruption.ran_until)
                self._shifts.pop()
                self._append(replace(segment, rows=rows), seconds - rows[0].seconds)
                return
        if not rows:
            if segment.ending:
                run.interruption = run.interruption.after_silent_attempt(segment)
            return
        rows, is_guess = number_new_attempt(rows, run.rows, run.ending, segment.planned_epochs)
        if is_guess:
            self._warn(EPOCHS_GUESSED)
        new = group_by_series(rows)
        replaced = self._remove_repeated(new, is_guess=is_guess)
        self._finish(segment, self._set_times(rows, new, replaced, began_at))

    def _finish(self, segment: Segment, rows: Sequence[LoggedRow]) -> None:
        run = self._run
        if fallen := set(_falling_totals(run.current_rows, rows)):
            run.fallen |= fallen
            self._warn(TOTAL_FELL)
        run.rows = sorted([*run.rows, *rows], key=attrgetter("seconds"))
        current = run.current_rows
        last = current[-1].seconds if current else 0.0
        end = max(last, segment.duration + self._shifts[-1][1]) if segment.ending else last
        run.interruption = Interruption(end if segment.ending == ENDED_SAVED else last, end, 1)
        run.ending = segment.ending

    def _without_preamble(self, rows: Sequence[LoggedRow]) -> Sequence[LoggedRow]:
        """Leave out what a script logs at each start, such as its model's size or a score at step 0."""
        if not self._run.rows:
            return rows
        old, new = group_by_series(self._run.rows), group_by_series(rows)
        last_epoch = max((row.epoch or 0 for row in self._run.rows), default=0)
        numbers_epochs = any(row.is_numbered and row.epoch is not None for row in rows)
        has_no_progress = all((row.epoch, row.position) == (rows[0].epoch, rows[0].position) for row in rows)
        for index, row in enumerate(rows):
            before, now = old.get(row.series[0], []), new[row.series[0]]
            if not before and index and has_no_progress and rows[0].is_numbered and row.position < last_epoch:
                return [rest._replace(is_numbered=rest.epoch is None) for rest in rows[index:]]  # the final scores
            if not before or (row.is_numbered and row.place != before[0].place):
                return rows[index:]
            if len(before) == len(now) == 1:
                is_known = row.is_numbered or numbers_epochs or before[0].position < last_epoch
                if not is_known and not have_same_values(before[0].values, row.values):
                    return rows[index:]
                updated = before[0]._replace(values=before[0].values | row.values)
                self._run.rows = [updated if other is before[0] else other for other in self._run.rows]
                self._run.stale -= {updated.offset}
            elif not _is_check_at_start(row, before, now):
                return rows[index:]
            elif has_no_progress and row.is_numbered and not _repeats_an_end(row, before):
                self._warn(ROWS_REPLACED)  # it may have been one more epoch
        return []

    def _remove_repeated(self, new: _Groups, *, is_guess: bool) -> _Groups:
        """Remove the earlier rows that the new ones replace, and return them."""
        run = self._run
        old, replaced, stale_from = group_by_series(run.rows), {}, math.inf
        for series in old.keys() & new.keys():
            first = min(new[series], key=attrgetter("position"))
            replaced[series] = [row for row in old[series] if not row.is_before(first)]
            if replaced[series] and len(old[series]) > 1:
                stale_from = min(stale_from, replaced[series][0].seconds)
        removed = {row.offset for rows in replaced.values() for row in rows}
        if run.rows and run.rows[0].offset in removed and not is_guess:
            run.warnings &= {TIME_OVERSTATED}  # the others were about the rows that go, whose time stays
        for series, rows in replaced.items():
            # The first row may be the score of the untrained model, which only a fresh start logs.
            begins_again = rows and len({row.place for row in old[series] if row.is_before(rows[0])}) <= 1
            if begins_again and not is_guess and _differ(rows, new[series]):
                self._warn(ROWS_REPLACED)
        run.rows = [row for row in run.rows if row.offset not in removed]
        stale = (row for row in run.rows if row.seconds > stale_from or row.offset in run.stale)
        run.stale = frozenset(row.offset for row in stale if new.keys().isdisjoint(row.series))
        if any(row.seconds > stale_from or row.offset in removed for row in _last_rows(old)):
            run.interruption = run.interruption._replace(saved_until=0.0)
        return replaced

    def _set_times(
        self, rows: Sequence[LoggedRow], new: _Groups, replaced: _Groups, began_at: float
    ) -> list[LoggedRow]:
        """Return the rows of an attempt on the run's clock."""
        kept = self._run.current_rows
        twins = {(series, row.position): row for series, group in replaced.items() for row in reversed(group)}
        last_kept = kept[-1].seconds if kept else 0.0
        shift, previous, timed = 0.0, 0.0, list[LoggedRow]()
        for row in rows:
            twin = next((twins.pop(key) for key in _keys(row) if key in twins), None) if twins else None
            is_behind = not timed or previous < last_kept
            seconds = row.seconds + shift
            if twin and (is_behind or have_same_values(twin.values, row.values)):
                seconds = twin.seconds
            elif is_behind and not twin and (kept or not replaced):
                seconds = max(last_kept, self._time_after_interruption(row, kept, new, row.seconds - began_at))
            if not math.isclose(seconds, row.seconds + shift) or not timed:
                shift = seconds - row.seconds
                self._shifts.append((row.offset, shift))
            previous, began_at = max(previous, seconds), row.seconds
            timed.append(row.at(previous))
        return timed

    def _time_after_interruption(
        self, row: LoggedRow, kept: Sequence[LoggedRow], new: _Groups, elapsed: float
    ) -> float:
        """Return the time of the first row that goes beyond the earlier ones."""
        interruption, old = self._run.interruption, group_by_series(kept)
        if kept and kept[-1].seconds > interruption.ran_until:  # an attempt has repeated only an earlier stage
            interruption = interruption._replace(ran_until=kept[-1].seconds)
        for series in [*row.series, *new]:  # a rare score may come first, and another series show the pace
            following = [other for other in new[series] if other.offset >= row.offset]
            if following:
                lead = following[0].seconds - row.seconds
                seconds = estimate_time(old.get(series, ()), following, interruption, elapsed + lead)
                if seconds is not None:
                    return seconds - lead
        return self._count_all_attempts(elapsed, interruption.ran_until)

    def _count_all_attempts(self, elapsed: float, ran_until: float) -> float:
        """Return the time of a row as it was measured, with a warning if that includes earlier attempts."""
        if ran_until:
            self._warn(TIME_OVERSTATED)
        return ran_until + elapsed

    def _warn(self, warning: str) -> None:
        self._run.warnings |= {warning}


def _keys(row: LoggedRow) -> list[tuple[Series, int]]:
    return [(series, row.position) for series in row.series]


def _last_rows(groups: _Groups) -> list[LoggedRow]:
    return [rows[-1] for rows in groups.values()]


def _second_position(rows: Sequence[LoggedRow]) -> float:
    return next((row.position for row in rows if row.position > rows[0].position), math.inf)


def _is_check_at_start(row: LoggedRow, before: Sequence[LoggedRow], now: Sequence[LoggedRow]) -> bool:
    """Return whether a row only repeats the first of its series, which has the rows `before` and `now`."""
    if row.is_numbered:
        return _second_position(now) > _second_position(before)
    return row is now[0] and not before[0].is_numbered and any(other.is_numbered for other in (*before, *now))


def _repeats_an_end(row: LoggedRow, series: Sequence[LoggedRow]) -> bool:
    """Return whether a row has the scores of the untrained model, or those of the latest."""
    return any(have_same_values(end.values, row.values) for end in (series[0], series[-1]))


def _differ(old: Sequence[LoggedRow], new: Sequence[LoggedRow]) -> bool:
    """Return whether a series has other values than before, or none at the same epochs or steps."""
    before, now = ({row.place: row.values for row in rows} for rows in (old, new))
    shared = before.keys() & now.keys()
    return not shared or any(before[at] and not have_same_values(before[at], now[at]) for at in shared)


def _falling_totals(old: Sequence[LoggedRow], new: Sequence[LoggedRow]) -> Iterator[str]:
    """Yield the name of each count that has only risen so far, and is lower in its first new row."""
    before, now = group_by_series(old), group_by_series(new)
    for series in before.keys() & now.keys():
        name = series[1]
        values = [row.values[name] for row in before[series]] if name in _TOTALS else []
        if values and values == sorted(values) and now[series][0].values[name] < values[-1]:
            yield name
