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

from structlearn.hpc.config.halving_rung import paused_epoch
from structlearn.hpc.console import SafeOutput, print_line
from structlearn.hpc.run_folder import CONFIG_FILE, is_locked, process_state, read_status
from structlearn.jobs.clusters.backends import query_pending_reasons, query_run_states
from structlearn.jobs.commands import status_halving
from structlearn.jobs.sweep.attempts import read_attempts
from structlearn.jobs.sweep.halving_state import HalvingState
from structlearn.jobs.sweep.resources import Resources
from structlearn.jobs.sweep.run_states import RunStatus, StateKind, count_states, derive_run_state
from structlearn.jobs.sweep.sweep_folder import METADATA_DIR, PlannedRun, SweepFolder

STATE_COLORS: Final[dict[str, str]] = {
    "new": "dim", "pending": "yellow", "starting": "cyan", "running": "cyan", "stopped": "yellow", "lost": "red",
    "failed": "red", "paused": "blue", "done": "green",
}  # fmt: skip
MAX_ROWS: Final = 40
"""Maximum number of rows in the table without --all; runs that need attention come first."""
MAX_MESSAGES: Final = 10
"""Maximum number of distinct messages shown. Each lists up to `MAX_NAMED_RUNS` runs."""
MAX_NAMED_RUNS: Final = 3
_FAILED_TO_LEARN_HINT: Final = (
    "runs that diverged or are at chance are not restarted: try another learning rate (usually lower) or a warm-up"
)
_COLUMNS: Final = ("run", "label", "state", "epoch", "samples/s", "left", "test", "stops")
_MAX_METRIC_COLUMNS: Final = 4
_MIN_LABEL_WIDTH: Final = 14
"""Columns of metrics, except the first, give way to this much of a label."""
_REQUIRED_COLUMNS: Final = frozenset({"run", "label", "state"})
_NUMERIC_COLUMNS: Final = frozenset({"epoch", "samples/s", "left", "test", "stops"})
_URGENCY_ORDER: Final[tuple[StateKind, ...]] = (
    "failed",
    "lost",
    "running",
    "stopped",
    "pending",
    "new",
    "done",
    "paused",
)
_FAILURE_LABELS: Final = {"chance": "at chance"}
"""Shown instead of "done" for a run that failed to learn; "diverged" is shown as it is."""


def print_status(path: Path, *, everything: bool, as_json: bool) -> int:
    """Print the states of a sweep's runs, or the state of a single run; return 0.

    Raises:
        ConfigError: the folder contains neither a sweep nor a run.
    """
    single_run = ((path / CONFIG_FILE).exists() or is_locked(path)) and not (path / METADATA_DIR).exists()
    folder = SweepFolder(path) if single_run else SweepFolder.existing(path)
    states = [_single_run_state(path)] if single_run else query_run_states(folder)
    halving_state = HalvingState.read(folder)
    halving = status_halving.summarize_halving(halving_state, states) if halving_state else None
    if as_json:
        why = query_pending_reasons(folder, states)
        runs = [asdict(each) | {"waits": why.get(each.id, "")} for each in states]
        about = {
            "folder": str(path),
            "counts": count_states(states),
            "failed_to_learn": sum(map(_failed_to_learn, states)),
        }
        print_line(json.dumps(about | ({"halving": halving} if halving else {}) | {"runs": runs}), sys.stdout)
    elif sys.stdout is not None:
        console = Console(file=SafeOutput(sys.stdout), highlight=False)  # type: ignore[arg-type]
        console.print(_status_headline(path, states))
        most = None if everything else MAX_ROWS
        console.print(runs_table(states, most, console.width))
        if most is not None and len(states) > most:
            console.print(Text(f"and {len(states) - most:,} more; --all shows them", "dim"))
        if halving:
            console.print(status_halving.render_halving(halving))
        console.print(
            group_messages({state.id: _error_with_host(state) for state in states if state.error}, "red"), end=""
        )
        console.print(group_messages(query_pending_reasons(folder, states), STATE_COLORS["pending"]), end="")
        advice = _single_run_advice(path, states[0]) if single_run else _sweep_advice(path, states)
        console.print(Text(advice), end="", soft_wrap=True)
    return 0


def _single_run_state(run_dir: Path) -> RunStatus:
    """Return the state of a run that belongs to no sweep."""
    status = read_status(run_dir)
    run = PlannedRun(str(status.get("run_id", "")), "", Resources())
    doing, now = process_state(run_dir), time.time()
    state = derive_run_state(run, "", status, read_attempts(run_dir), None, known=False, now=now, doing=doing)
    if state.kind == "stopped" and paused_epoch(status):
        return replace(state, kind="paused")
    # Outside a sweep, only a launch creates a run folder.
    died = state.kind == "new" and not (run_dir.parent / METADATA_DIR).exists()
    return replace(state, kind="lost") if died else state


def _displayed_state(state: RunStatus) -> str:
    """Return the name under which a run's state is displayed."""
    return "starting" if state.starting else state.kind


def _failed_to_learn(state: RunStatus) -> bool:
    """Return whether a run is done, but has failed to learn."""
    return bool(state.failed)


def runs_table(states: Sequence[RunStatus], max_rows: int | None, width: int) -> Table:
    """Return a table of the runs, with those that need attention first. Empty columns are omitted.

    Args:
        states: the states of all runs.
        max_rows: the maximum number of rows; None shows all runs.
        width: the terminal's width. Labels wrap on a narrow terminal, because truncated ones would look alike.
    """
    ordered = sorted(states, key=_urgency_key)[:max_rows]
    metrics = _metric_columns(ordered)
    cells = [
        _row_cells(state) | {name: _format_metric(state.metrics.get(name)) for name in metrics} for state in ordered
    ]
    columns = (*_COLUMNS[:-1], *metrics, _COLUMNS[-1])
    shown = [name for name in columns if name in _REQUIRED_COLUMNS or any(row[name] for row in cells)]
    widest = {name: max([len(name), *(len(row[name]) for row in cells)]) for name in shown}
    others = sum(size for name, size in widest.items() if name != "label") + 2 * len(shown) + 2  # between columns
    while len(metrics) > 1 and width - others < min(widest["label"], _MIN_LABEL_WIDTH):
        others -= widest[metrics[-1]] + 2
        shown.remove(metrics.pop())
    widest["label"] = max(8, min(widest["label"], width - others))
    table = Table(box=box.SIMPLE, pad_edge=False, padding=(0, 1, 0, 0))
    for name in shown:
        folds = name == "label"
        table.add_column(
            "" if folds else name, justify="right" if name in {*_NUMERIC_COLUMNS, *metrics} else "left",
            overflow="fold" if folds else "ellipsis", no_wrap=not folds, width=widest[name],
            style="dim" if name == "run" else "",
        )  # fmt: skip
    for state, row in zip(ordered, cells, strict=True):
        color = STATE_COLORS["failed" if _failed_to_learn(state) else state.kind]
        table.add_row(*[Text(row[name], color if name == "state" else "") for name in shown])
    return table


def _metric_columns(states: Sequence[RunStatus]) -> list[str]:
    """Return the scores that the table has room for: the monitor, then test scores, or else validation scores."""
    names = {name: None for state in states for name, value in state.metrics.items() if value is not None}
    monitors = [state.monitor for state in states if state.monitor in names]
    tested = [name for name in names if name.startswith("test_")] or list(names)
    tested.sort(key=lambda name: name.replace("test_", "valid_", 1) not in monitors[:1])
    return list(dict.fromkeys([*monitors, *tested]))[:_MAX_METRIC_COLUMNS]


def _format_metric(value: float | None) -> str:
    return "" if value is None else f"{value:.4g}"


def _urgency_key(state: RunStatus) -> tuple[int, bool, int]:
    return _URGENCY_ORDER.index(state.kind), not _failed_to_learn(state), -state.epoch if state.kind == "paused" else 0


def _row_cells(state: RunStatus) -> dict[str, str]:
    rate, left, accuracy = state.samples_per_second, state.seconds_left, state.accuracy
    return {
        "run": state.id,
        "label": state.label,
        "state": _FAILURE_LABELS.get(state.failed, state.failed) or _displayed_state(state),
        "epoch": f"{state.epoch}/{state.epochs}" if state.epochs else "",
        "samples/s": f"{rate:,.0f}" if rate is not None else "",
        "left": _format_duration(left) if left is not None else "",
        "test": f"{100 * accuracy:.2f} %" if accuracy is not None else "",
        "stops": str(state.stops) if state.stops else "",
    }


def group_messages(messages: Mapping[str, str], style: str) -> Text:
    """Return each distinct message once, with the runs that have it. `messages` maps run ids to messages."""
    runs: dict[str, list[str]] = {}
    for run, message in messages.items():
        runs.setdefault(message, []).append(run)
    text = Text()
    for message, names in sorted(runs.items(), key=lambda item: -len(item[1]))[:MAX_MESSAGES]:
        more = f" and {len(names) - MAX_NAMED_RUNS:,} more" if len(names) > MAX_NAMED_RUNS else ""
        text.append(f"{', '.join(names[:MAX_NAMED_RUNS])}{more}: ", "dim").append(f"{message}\n", style)
    if len(runs) > MAX_MESSAGES:
        text.append(f"and {len(runs) - MAX_MESSAGES:,} others; --json has them all\n", "dim")
    return text


def _error_with_host(state: RunStatus) -> str:
    return f"{state.error} (on {state.host})" if state.host else state.error


def _status_headline(path: Path, states: Sequence[RunStatus]) -> Text:
    if len(states) == 1:
        (state,) = states
        parts = Text(f"{path}: ").append(_displayed_state(state), style=STATE_COLORS[state.kind])
        return (
            parts.append(", but it failed to learn", style=STATE_COLORS["failed"]) if _failed_to_learn(state) else parts
        )
    parts = Text(f"{path}: {len(states):,} runs: ")
    found = count_states(states)
    if starting := sum(state.starting for state in states):
        found = {"starting": starting} | found | {"running": found["running"] - starting}
    labels = [(f"{count:,} {kind}", STATE_COLORS[kind]) for kind, count in found.items() if count]
    parts.append(Text(", ").join(Text(*each) for each in labels))
    if failed := sum(map(_failed_to_learn, states)):  # the last kind is "done"
        parts.append(f", {failed:,} of them failed to learn", style=STATE_COLORS["failed"])
    return parts


def _sweep_advice(path: Path, states: Sequence[RunStatus]) -> str:
    """Return the commands that restart failed, stopped, lost and new runs."""
    found, name = count_states(states), shlex.quote(str(path))
    lines = []
    if "failed" in found:
        lines.append(f"structlearn retry --failed {name}   restarts the failed runs")
    if {"stopped", "lost", "new"} & found.keys():
        lines.append(f"structlearn retry {name}   resumes the stopped, lost and new runs")
    if any(map(_failed_to_learn, states)):
        lines.append(_FAILED_TO_LEARN_HINT)
    return "".join(f"{line}\n" for line in lines)


def _single_run_advice(run_dir: Path, state: RunStatus) -> str:
    """Return the command that resumes an unfinished run."""
    if _failed_to_learn(state):
        return f"{_FAILED_TO_LEARN_HINT}\n"
    if state.kind in {"done", "running"}:
        return ""
    command = shlex.join(["structlearn", "train", str(run_dir / CONFIG_FILE), "--run_dir", str(run_dir)])
    return f"{command}   resumes it\n"


def _format_duration(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"
