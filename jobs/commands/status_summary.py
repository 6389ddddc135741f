"""The text around the table of ``structlearn status``: counts, errors, and the commands that help."""

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from rich.text import Text

from structlearn.hpc.run_folder import CONFIG_FILE
from structlearn.jobs.commands.status_table import STATE_COLORS, displayed_state, printable
from structlearn.jobs.sweep.run_states import RunStatus, count_states

MAX_MESSAGES: Final = 10
"""Maximum number of distinct messages shown. Each lists up to `MAX_NAMED_RUNS` runs."""
MAX_NAMED_RUNS: Final = 3
MAX_CRASHES: Final = 3
"""Maximum number of distinct errors whose last lines of output are shown."""
_FAILED_TO_LEARN_HINT: Final = (
    "runs that diverged or are at chance are not restarted: try another learning rate (usually lower) or a warm-up"
)


def status_headline(path: Path, states: Sequence[RunStatus]) -> Text:
    """Return the folder's name and the number of runs in each state."""
    name, failed = printable(str(path)), sum(bool(state.failed) for state in states)
    if len(states) == 1:
        parts = Text(f"{name}: ").append(displayed_state(states[0]), style=STATE_COLORS[states[0].kind])
        return parts.append(", but it failed to learn", style=STATE_COLORS["failed"]) if failed else parts
    parts = Text(f"{name}: {len(states):,} runs: ")
    found = count_states(states)
    if starting := sum(state.starting for state in states):
        found = {"starting": starting} | found | {"running": found["running"] - starting}
    labels = [(f"{count:,} {kind}", STATE_COLORS[kind]) for kind, count in found.items() if count]
    parts.append(Text(", ").join(Text(*each) for each in labels))
    if failed:  # the last kind is "done"
        parts.append(f", {failed:,} of them failed to learn", style=STATE_COLORS["failed"])
    return parts


def group_messages(messages: Mapping[str, str], style: str) -> Text:
    """Return each distinct message once, with the runs that have it. `messages` maps run ids to messages."""
    runs: dict[str, list[str]] = {}
    for run, message in messages.items():
        runs.setdefault(message, []).append(run)
    text = Text()
    for message, names in sorted(runs.items(), key=lambda item: -len(item[1]))[:MAX_MESSAGES]:
        more = f" and {len(names) - MAX_NAMED_RUNS:,} more" if len(names) > MAX_NAMED_RUNS else ""
        text.append(f"{', '.join(names[:MAX_NAMED_RUNS])}{more}: ", "dim").append(f"{printable(message)}\n", style)
    if len(runs) > MAX_MESSAGES:
        text.append(f"and {len(runs) - MAX_MESSAGES:,} others; --json has them all\n", "dim")
    return text


def error_messages(states: Sequence[RunStatus]) -> Text:
    """Return each distinct error once, with the runs that have it and their host."""
    errors = {run.id: f"{run.error} (on {run.host})" if run.host else run.error for run in states if run.error}
    return group_messages(errors, "red")


def crash_output(states: Sequence[RunStatus]) -> Text:
    """Return the last lines that crashed scripts wrote: those of one run for each distinct error."""
    examples = {state.error: state for state in reversed(states) if state.last_lines}
    text = Text()
    for state in list(reversed(examples.values()))[:MAX_CRASHES]:
        text.append(f"the last output of {state.id}:\n", "dim")
        text.append("".join(f"    {printable(line)}\n" for line in state.last_lines))
    return text


def sweep_advice(path: Path, states: Sequence[RunStatus]) -> str:
    """Return the commands that restart failed, stopped, lost and new runs."""
    found, name = count_states(states), shlex.quote(str(path))
    lines = []
    if "failed" in found:
        lines.append(f"structlearn retry --failed {name}   restarts the failed runs")
    if {"stopped", "lost", "new"} & found.keys():
        lines.append(f"structlearn retry {name}   resumes the stopped, lost and new runs")
    if any(state.failed for state in states):
        lines.append(_FAILED_TO_LEARN_HINT)
    return "".join(f"{line}\n" for line in lines)


def single_run_advice(run_dir: Path, state: RunStatus) -> str:
    """Return the command that resumes an unfinished run outside a sweep."""
    if state.failed:
        return f"{_FAILED_TO_LEARN_HINT}\n"
    if state.kind in {"done", "running"}:
        return ""
    command = shlex.join(["structlearn", "train", str(run_dir / CONFIG_FILE), "--run_dir", str(run_dir)])
    return f"{command}   resumes it\n"
