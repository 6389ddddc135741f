"""``structlearn status``: show the states of a sweep's runs, or of a single run."""

import json
import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from structlearn.hpc.config.folder import CONFIG, locked, read_status, under_way
from structlearn.hpc.config.rung import paused_at
from structlearn.hpc.output import Unfailing, say
from structlearn.jobs.clusters.cluster import states_of, why_waiting
from structlearn.jobs.commands import rungs
from structlearn.jobs.sweep.attempts import history
from structlearn.jobs.sweep.folder import OWN, Planned, SweepFolder
from structlearn.jobs.sweep.ladder import Ladder
from structlearn.jobs.sweep.resources import Resources
from structlearn.jobs.sweep.states import Kind, State, counts, state_of

COLOURS: Final[dict[str, str]] = {
    "new": "dim", "pending": "yellow", "starting": "cyan", "running": "cyan", "stopped": "yellow", "lost": "red",
    "failed": "red", "paused": "blue", "done": "green",
}  # fmt: skip
SHOWN: Final = 40
"""Maximum number of rows in the table without --all; runs that need attention come first."""
WORDS: Final = 10
"""Maximum number of distinct messages shown. Each lists up to `MAX_NAMED_RUNS` runs."""
NAMED: Final = 3
_OTHERS: Final = (
    "what has diverged or is at chance is not made again: try another learning rate (mostly a lower one) or a warm-up"
)
_COLUMNS: Final = ("run", "label", "state", "epoch", "samples/s", "left", "test", "stops")
_ALWAYS: Final = frozenset({"run", "label", "state"})
_NUMBERS: Final = frozenset({"epoch", "samples/s", "left", "test", "stops"})
_FIRST: Final[tuple[Kind, ...]] = ("failed", "lost", "running", "stopped", "pending", "new", "done", "paused")
_FAILED: Final = {"chance": "at chance"}
"""Shown instead of "done" for a run that failed to learn; "diverged" is shown as it is."""


def status(path: Path, *, everything: bool, as_json: bool) -> int:
    """Print the states of a sweep's runs, or the state of a single run; return 0.

    Raises:
        ConfigError: the folder contains neither a sweep nor a run.
    """
    alone = ((path / CONFIG).exists() or locked(path)) and not (path / OWN).exists()
    folder = SweepFolder(path) if alone else SweepFolder.existing(path)
    states = [_state_of(path)] if alone else states_of(folder)
    ladder = Ladder.read(folder)
    halving = rungs.summary(ladder, states) if ladder else None
    if as_json:
        why = why_waiting(folder, states)
        runs = [asdict(each) | {"waits": why.get(each.id, "")} for each in states]
        about = {"folder": str(path), "counts": counts(states), "failed_to_learn": sum(map(_failed, states))}
        say(json.dumps(about | ({"halving": halving} if halving else {}) | {"runs": runs}), sys.stdout)
    elif sys.stdout is not None:
        console = Console(file=Unfailing(sys.stdout), highlight=False)  # type: ignore[arg-type]
        console.print(_headline(path, states))
        most = None if everything else SHOWN
        console.print(table(states, most, console.width))
        if most is not None and len(states) > most:
            console.print(Text(f"and {len(states) - most:,} more; --all shows them", "dim"))
        if halving:
            console.print(rungs.shown(halving))
        console.print(told({state.id: _error(state) for state in states if state.error}, "red"), end="")
        console.print(told(why_waiting(folder, states), COLOURS["pending"]), end="")
        advice = _advice_alone(path, states[0]) if alone else _advice(path, states)
        console.print(Text(advice), end="", soft_wrap=True)
    return 0


def _state_of(run_dir: Path) -> State:
    """Return the state of a run that belongs to no sweep."""
    status = read_status(run_dir)
    run = Planned(str(status.get("run_id", "")), "", Resources())
    doing, now = under_way(run_dir), time.time()
    state = state_of(run, "", status, history(run_dir), None, known=False, now=now, doing=doing)
    if state.kind == "stopped" and paused_at(status):
        return replace(state, kind="paused")
    died = state.kind == "new" and not (run_dir.parent / OWN).exists()  # outside a sweep, only a launch creates it
    return replace(state, kind="lost") if died else state


def _kind(state: State) -> str:
    """Return the name under which a run's state is displayed."""
    return "starting" if state.starting else state.kind


def _failed(state: State) -> bool:
    """Return whether a run is done, but has failed to learn."""
    return bool(state.failed)


def table(states: Sequence[State], most: int | None, width: int) -> Table:
    """Return a table of the runs, with those that need attention first. Empty columns are omitted.

    Args:
        states: the states of all runs.
        max_rows: the maximum number of rows; None shows all runs.
        width: the terminal's width. Labels wrap on a narrow terminal, because truncated ones would look alike.
    """
    ordered = sorted(states, key=_urgency)[:most]
    cells = [_cells(state) for state in ordered]
    shown = [name for name in _COLUMNS if name in _ALWAYS or any(row[name] for row in cells)]
    widest = {name: max([len(name), *(len(row[name]) for row in cells)]) for name in shown}
    others = sum(size for name, size in widest.items() if name != "label") + 2 * len(shown) + 2  # between columns
    widest["label"] = max(8, min(widest["label"], width - others))
    made = Table(box=box.SIMPLE, pad_edge=False, padding=(0, 1, 0, 0))
    for name in shown:
        folds = name == "label"
        made.add_column(
            "" if folds else name, justify="right" if name in _NUMBERS else "left",
            overflow="fold" if folds else "ellipsis", no_wrap=not folds, width=widest[name],
            style="dim" if name == "run" else "",
        )  # fmt: skip
    for state, row in zip(ordered, cells, strict=True):
        colour = COLOURS["failed" if _failed(state) else state.kind]
        made.add_row(*[Text(row[name], colour if name == "state" else "") for name in shown])
    return made


def _urgency(state: State) -> tuple[int, bool, int]:
    return _FIRST.index(state.kind), not _failed(state), -state.epoch if state.kind == "paused" else 0


def _cells(state: State) -> dict[str, str]:
    rate, left, accuracy = state.samples_per_second, state.seconds_left, state.accuracy
    return {
        "run": state.id,
        "label": state.label,
        "state": _FAILED.get(state.failed, state.failed) or _kind(state),
        "epoch": f"{state.epoch}/{state.epochs}" if state.epochs else "",
        "samples/s": f"{rate:,.0f}" if rate is not None else "",
        "left": _duration(left) if left is not None else "",
        "test": f"{100 * accuracy:.2f} %" if accuracy is not None else "",
        "stops": str(state.stops) if state.stops else "",
    }


def told(words: Mapping[str, str], style: str) -> Text:
    """Return each distinct message once, with the runs that have it. `messages` maps run ids to messages."""
    runs: dict[str, list[str]] = {}
    for run, word in words.items():
        runs.setdefault(word, []).append(run)
    made = Text()
    for word, names in sorted(runs.items(), key=lambda item: -len(item[1]))[:WORDS]:
        more = f" and {len(names) - NAMED:,} more" if len(names) > NAMED else ""
        made.append(f"{', '.join(names[:NAMED])}{more}: ", "dim").append(f"{word}\n", style)
    if len(runs) > WORDS:
        made.append(f"and {len(runs) - WORDS:,} others; --json has them all\n", "dim")
    return made


def _error(state: State) -> str:
    return f"{state.error} (on {state.host})" if state.host else state.error


def _headline(path: Path, states: Sequence[State]) -> Text:
    if len(states) == 1:
        (state,) = states
        parts = Text(f"{path}: ").append(_kind(state), style=COLOURS[state.kind])
        return parts.append(", but it failed to learn", style=COLOURS["failed"]) if _failed(state) else parts
    parts = Text(f"{path}: {len(states):,} runs: ")
    found = counts(states)
    if starting := sum(state.starting for state in states):
        found = {"starting": starting} | found | {"running": found["running"] - starting}
    told = [(f"{count:,} {kind}", COLOURS[kind]) for kind, count in found.items() if count]
    parts.append(Text(", ").join(Text(*each) for each in told))
    if failed := sum(map(_failed, states)):  # the last kind is "done"
        parts.append(f", {failed:,} of them failed to learn", style=COLOURS["failed"])
    return parts


def _advice(path: Path, states: Sequence[State]) -> str:
    """Return the commands that restart failed, stopped, lost and new runs."""
    found, name = counts(states), shlex.quote(str(path))
    lines = []
    if "failed" in found:
        lines.append(f"structlearn retry --failed {name}   starts what failed again")
    if {"stopped", "lost", "new"} & found.keys():
        lines.append(f"structlearn retry {name}   goes on with what is stopped, lost or new")
    if any(map(_failed, states)):
        lines.append(_OTHERS)
    return "".join(f"{line}\n" for line in lines)


def _advice_alone(run_dir: Path, state: State) -> str:
    """Return the command that resumes an unfinished run."""
    if _failed(state):
        return f"{_OTHERS}\n"
    if state.kind in {"done", "running"}:
        return ""
    command = shlex.join(["structlearn", "train", str(run_dir / CONFIG), "--run_dir", str(run_dir)])
    return f"{command}   goes on with it\n"


def _duration(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"
