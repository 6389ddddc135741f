"""``structlearn status --follow``: a live table on a terminal, and occasional lines in a pipe or a file."""

import contextlib
import os
import select
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.text import Text

from structlearn.jobs.clusters.run_watcher import RunWatcher, Snapshot
from structlearn.jobs.commands.status_summary import (
    describe_best,
    error_messages,
    group_messages,
    status_headline,
)
from structlearn.jobs.commands.status_table import STATE_COLORS, by_urgency, curve_levels, table_in_order
from structlearn.jobs.sweep.state.run_states import RunStatus

POLL_EVERY_S: Final = 2.0
RUNS_READ_PER_S: Final = 100
"""With many running runs, polls become rarer so as not to exceed this."""
MAX_BUSY_FRACTION: Final = 0.2
"""Polls become rarer if they would take more of the time, as in a huge sweep or on a slow file server."""
LINE_EVERY_S: Final = 10.0
"""Without a terminal: minimum seconds between two lines with changed counts."""
TABLE_EVERY_S: Final = (30.0, 1800.0)
"""Without a terminal: seconds between the first two tables. They double up to the second number."""
_MAX_BUSY_S: Final = 4.0
_LOGGED_ROWS: Final = 10
_MAX_NOTES: Final = 3
_TICK_S: Final = 0.2
"""Seconds between two checks of the terminal's size."""

_Show = Callable[[Snapshot], None]


def follow_runs(path: Path, watcher: RunWatcher, console: Console | None) -> Snapshot:
    """Show the runs until all have ended, Ctrl-C is pressed or the output's reader has left; return their last states.

    Args:
        path: the folder, as the user named it.
        watcher: the source of the states.
        console: where to show them; None only waits.
    """
    began, snapshot = time.monotonic(), watcher.poll()
    if snapshot.ended:
        return snapshot
    with (
        contextlib.suppress(KeyboardInterrupt),
        watching_reader() as reader_left,
        _open_view(path, watcher, console) as show,
    ):
        while not snapshot.ended:
            now, running = time.monotonic(), sum(state.kind == "running" for state in snapshot.states)
            busy_s = min(now - began, _MAX_BUSY_S)  # a query that timed out says nothing about the file server
            until = now + max(POLL_EVERY_S, running / RUNS_READ_PER_S, busy_s / MAX_BUSY_FRACTION)
            while time.monotonic() < until:
                show(snapshot)
                if reader_left():
                    return snapshot
                time.sleep(_TICK_S)
            began, snapshot = time.monotonic(), watcher.poll()
    return snapshot


@contextlib.contextmanager
def watching_reader() -> Iterator[Callable[[], bool]]:
    """Yield a function that tells whether the output is a pipe that nobody reads any more, as after ``| head``."""
    poller = select.poll()
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError, ValueError, AttributeError):  # closed, or not a file
            copy = os.dup(sys.stdout.fileno())  # after a failed write, the output itself goes to /dev/null
            stack.callback(os.close, copy)
            poller.register(copy, select.POLLERR)
        yield lambda: bool(poller.poll(0))


@contextlib.contextmanager
def _open_view(path: Path, watcher: RunWatcher, console: Console | None) -> Iterator[_Show]:
    """Yield a function that is cheap to call again with the same snapshot."""
    if console is None:
        yield lambda _: None
    elif console.file.isatty() and console.is_terminal and not console.is_dumb_terminal:
        # The alternate screen is drawn anew each time, so resizing leaves no remnants, and the scrollback stays.
        with Live(console=console, screen=True, auto_refresh=False) as live, _restoring_terminal(live):
            yield _ScreenView(path, watcher, live).show
    else:
        yield _LogView(path, console).show


@contextlib.contextmanager
def _restoring_terminal(live: Live) -> Iterator[None]:
    """Leave the alternate screen before a signal ends or suspends this process."""

    def pass_on(number: int, _frame: object) -> None:
        live.stop()
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
        signal.signal(number, pass_on)  # after Ctrl-Z and fg
        live.start(refresh=True)

    before = {number: signal.signal(number, pass_on) for number in (signal.SIGTERM, signal.SIGQUIT, signal.SIGTSTP)}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


class _ScreenView:
    """Fills the terminal, and draws again when the states or the terminal's size have changed."""

    def __init__(self, path: Path, watcher: RunWatcher, live: Live) -> None:
        self._path, self._watcher, self._live = path, watcher, live
        self._drawn: tuple[Snapshot, tuple[int, int]] | None = None
        self._best = ""

    def show(self, snapshot: Snapshot) -> None:
        console = self._live.console
        if self._drawn is not None and self._drawn[0] is snapshot and self._drawn[1] == console.size:
            return
        is_new = self._drawn is None or snapshot.plan is not self._drawn[0].plan  # the summary reads records
        if is_new and snapshot.plan is not None and len(snapshot.states) > 1:
            halving = snapshot.plan.summarize(snapshot.states).get("halving")
            self._best = describe_best(halving) if halving else ""
        self._drawn = snapshot, console.size
        screen = render_screen(console, self._path, snapshot, self._watcher.pending_reasons(snapshot), self._best)
        self._live.update(screen, refresh=True)


def render_screen(console: Console, path: Path, snapshot: Snapshot, reasons: Mapping[str, str], best: str) -> Group:
    """Return the live view: the counts, as many runs as the console's height allows, and a few notes.

    Args:
        console: gives the size and the encoding.
        path: the folder, as the user named it.
        snapshot: the states.
        reasons: why runs are pending, by id.
        best: the line about the best setting under halving, or empty.
    """
    states = snapshot.states
    notes = [Text("the scheduler does not respond", "red")] if snapshot.unreachable else []
    notes += [Text(best)] if best else []
    notes += [*error_messages(states).split(), *group_messages(reasons, STATE_COLORS["pending"]).split()]
    notes = [note for note in notes if note][: min(_MAX_NOTES, console.height // 6)]
    for note in notes:
        note.truncate(console.width, overflow="crop")

    def with_rows(count: int) -> Group:
        more = f"and {len(states) - count:,} more; " if count < len(states) else ""
        footer = Text(
            f"{more}{time.strftime('%H:%M:%S')}; Ctrl-C quits, and the runs continue",
            "dim",
            no_wrap=True,
            overflow="crop",
        )
        table = table_in_order(_most_interesting(states, count), console.width, curve_levels(console))
        return Group(status_headline(path, states), Text(), table, Text(), *notes, footer)

    count = min(len(states), console.height)
    while (excess := _height(console, screen := with_rows(count)) - console.height) > 0 and count > 1:
        count = max(1, count - max(1, excess * count // (excess + console.height)))  # labels may wrap
    return screen


def _height(console: Console, renderable: RenderableType) -> int:
    return len(console.render_lines(renderable, console.options, pad=False))


def _most_interesting(states: Sequence[RunStatus], count: int) -> list[RunStatus]:
    """Return `count` runs in the table's order. Runs that wait come last, and failures leave room for running ones."""
    ordered = by_urgency(states)
    broken = [state for state in ordered if state.kind in {"failed", "lost"}]
    running = [state for state in ordered if state.kind == "running"]
    first = [*broken[: max(1, count // 4)], *running, *broken]
    chosen = dict.fromkeys(state.id for state in (*first, *(each for each in ordered if each.epoch), *ordered))
    wanted = set(list(chosen)[:count])
    return [state for state in ordered if state.id in wanted]


class _LogView:
    """Prints a line when the counts have changed, and less and less often a table of the running runs."""

    def __init__(self, path: Path, console: Console) -> None:
        self._path, self._console = path, console
        self._seen: Snapshot | None = None
        self._headline, self._running = "", list[RunStatus]()
        self._next_line = self._next_table = 0.0
        self._table_every_s = TABLE_EVERY_S[0]

    def show(self, snapshot: Snapshot) -> None:
        if snapshot is self._seen:
            return
        self._seen, now = snapshot, time.monotonic()
        headline = status_headline(self._path, snapshot.states).plain
        headline += "; the scheduler does not respond" if snapshot.unreachable else ""
        running = [state for state in snapshot.states if state.kind == "running" and (state.latest or state.step)]
        running = running[:_LOGGED_ROWS]
        table_due = bool(running) and running != self._running and now >= self._next_table
        if table_due or (headline != self._headline and now >= self._next_line):
            self._console.print(Text(f"{time.strftime('%H:%M:%S')} {headline}"), soft_wrap=True)
            self._headline, self._next_line = headline, now + LINE_EVERY_S
        if table_due:
            self._console.print(table_in_order(running, self._console.width, curve_levels(self._console)))
            self._running, self._next_table = running, now + self._table_every_s
            self._table_every_s = min(2 * self._table_every_s, TABLE_EVERY_S[1])
