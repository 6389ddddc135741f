"""The text around the table of ``structlearn status``.

It has counts, errors, and the commands that help. Halving adds its rungs, and a search with TPE how far it is; both
name the best setting so far.
"""

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from rich import box
from rich.console import Group
from rich.table import Table
from rich.text import Text

from structlearn.hpc.run_folder import CONFIG_FILE
from structlearn.hpc.runtime.console import format_count, printable
from structlearn.jobs.clusters.run_watcher import Snapshot
from structlearn.jobs.commands.status_table import STATE_COLORS, displayed_state
from structlearn.jobs.sweep.state.restarts import can_start
from structlearn.jobs.sweep.state.run_states import SUBMITTABLE_STATES, RunStatus, count_states
from structlearn.jobs.sweep.state.shown_scores import format_score
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

MAX_MESSAGES: Final = 10
"""Maximum number of distinct messages shown. Each lists up to `MAX_NAMED_RUNS` runs."""
MAX_NAMED_RUNS: Final = 3
MAX_CRASHES: Final = 3
"""Maximum number of distinct errors whose last lines of output are shown."""
_FAILED_TO_LEARN_HINT: Final = (
    "runs that diverged or are at chance are not restarted: try optimizer auto, a lower learning rate or a warm-up"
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
        text.append(f"{_list_names(names)}: ", "dim").append(f"{printable(message)}\n", style)
    if len(runs) > MAX_MESSAGES:
        text.append(f"and {len(runs) - MAX_MESSAGES:,} others; --json has them all\n", "dim")
    return text


def error_messages(states: Sequence[RunStatus]) -> Text:
    """Return each distinct error once, with the runs that have it and their host."""
    errors = {run.id: f"{run.error} (on {run.host})" if run.host else run.error for run in states if run.error}
    return group_messages(errors, "red")


def run_notes(states: Sequence[RunStatus]) -> Text:
    """Return each distinct exchange, note and warning once, with the runs that have it."""
    exchanges: dict[str, list[RunStatus]] = {}
    findings: dict[str, list[RunStatus]] = {}
    warnings: dict[str, list[RunStatus]] = {}
    for state in states:
        if state.communication:
            exchanges.setdefault(f"{state.ranks} ranks, {state.communication}", []).append(state)
        for note in state.notes:
            findings.setdefault(f"note: {note}", []).append(state)
        for warning in state.warnings:
            warnings.setdefault(f"warning: {warning}", []).append(state)
    text = Text()
    for notes, style in ((exchanges, ""), (findings, ""), (warnings, "yellow")):
        for note, runs in sorted(notes.items(), key=lambda item: -len(item[1]))[:MAX_MESSAGES]:
            text.append(f"{printable(_name_runs(runs, states))}: ", "dim").append(f"{printable(note)}\n", style)
        if len(notes) > MAX_MESSAGES:
            text.append(f"and {len(notes) - MAX_MESSAGES:,} others; --json has them all\n", "dim")
    return text


def _name_runs(runs: Sequence[RunStatus], states: Sequence[RunStatus]) -> str:
    """Name some of a sweep's runs: by their variant if all its runs are among them, and else by their ids."""
    if len(runs) == len(states) > 1:
        return "all runs"
    ids = {run.id for run in runs}
    incomplete = {"", *(state.variant for state in states if state.id not in ids)}
    return _list_names(list(dict.fromkeys(run.id if run.variant in incomplete else run.variant for run in runs)))


def _list_names(names: Sequence[str]) -> str:
    more = f" and {len(names) - MAX_NAMED_RUNS:,} more" if len(names) > MAX_NAMED_RUNS else ""
    return ", ".join(names[:MAX_NAMED_RUNS]) + more


def crash_output(states: Sequence[RunStatus]) -> Text:
    """Return the last lines that crashed scripts wrote: those of one run for each distinct error."""
    examples = {state.error: state for state in reversed(states) if state.last_lines}
    text = Text()
    for state in list(reversed(examples.values()))[:MAX_CRASHES]:
        text.append(f"the last output of {state.id}:\n", "dim")
        text.append("".join(f"    {printable(line)}\n" for line in state.last_lines))
    return text


def sweep_advice(path: Path, states: Sequence[RunStatus]) -> str:
    """Return the commands that restart failed, stopped, lost and new runs, or that rebuild a lost search."""
    if lost := SweepFolder(path).describe_lost_search():
        return f"{printable(lost)}\n"
    wanted = [state for state in states if not (state.obsolete or state.refused)]
    wanted = [state for state in wanted if not (state.given_up and state.kind == "failed")]
    found, name = count_states(wanted), shlex.quote(str(path))
    lines = []
    purged = [state.id for state in wanted if _needs_submission(path, state)]
    if purged:  # it comes first, because `retry` refuses such runs
        lines.append(f"structlearn submit FILE   restores the lost configuration of {_list_names(purged)}")
    if "failed" in found:
        lines.append(f"structlearn retry --failed {name}   restarts the failed runs")
    if {"stopped", "lost", "new"} & found.keys() and not purged:
        lines.append(f"structlearn retry {name}   resumes the stopped, lost and new runs")
    if any(state.failed and state.stage != "tuning" for state in wanted):
        lines.append(_FAILED_TO_LEARN_HINT)
    return "".join(f"{line}\n" for line in lines)


def _needs_submission(path: Path, state: RunStatus) -> bool:
    """Return whether a run has yet to start, and has lost what only the sweep's file can give it."""
    return state.kind in {*SUBMITTABLE_STATES, "pending", "failed"} and not can_start(path / state.id)


def single_run_advice(run_dir: Path, state: RunStatus) -> str:
    """Return the command that resumes an unfinished run outside a sweep."""
    if state.failed:
        return f"{_FAILED_TO_LEARN_HINT}\n"
    if state.kind in {"done", "running"}:
        return ""
    command = shlex.join(["structlearn", "train", str(run_dir / CONFIG_FILE), "--run_dir", str(run_dir)])
    return f"{command}   resumes it\n"


def render_halving(about: Mapping[str, Any]) -> Group:
    """Render the section `halving` of the plan's summary for the terminal."""
    planned = f" of {about['epochs_without']:,}" if about["epochs_without"] else ""  # a script need not say
    head = printable(
        f"halving by {about['metric']}: 1 in {about['factor']} settings is promoted; "
        f"{about['epochs_trained']:,}{planned} epochs trained"
    )
    head += f"\n{about['note']}" if "note" in about else ""
    if "answer" in about:
        head += f"\na run counts with its value at the rung, and with its {about['answer']} value once it is done"
    table = Table(box=box.SIMPLE, pad_edge=False, padding=(0, 1, 0, 0))
    for name in ("epochs", "reached", "promoted", "best"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("", overflow="fold")
    for rung in about["rungs"]:
        promoted = "" if rung is about["rungs"][-1] else f"{rung['promoted']:,}"
        cells = (Text(_format_score(rung["best"])), Text(printable(rung["best"]["label"]))) if rung["best"] else ()
        table.add_row(f"{rung['epochs']:,}", f"{rung['reached']:,}", promoted, *cells)
    return Group(Text(head), table, *([Text(describe_best(about))] if about["best"] else []))


def describe_best(about: Mapping[str, Any]) -> str:
    """Return a line about the best setting in the summary's section `halving`; empty if there is none yet."""
    if not (best := about["best"]):
        return ""
    return printable(f"best so far: {_format_score(best)}  {best['label']}  ({', '.join(best['runs'])})")


def _format_score(best: Mapping[str, Any]) -> str:
    name = best["metric"].removeprefix("valid_")
    return f"{100 * best['score']:.2f} %" if name == "accuracy" else f"{name} {format_score(name, best['score'])}"


def render_search(about: Mapping[str, Any], path: Path, snapshot: Snapshot, *, with_best: bool) -> Text:
    """Render the section `search` of the plan's summary. Under halving, its section names the best setting."""
    # With stopped, lost or new runs, the advice at the end of the status names `retry` already.
    stalled = not snapshot.has_jobs and all(state.kind in {"done", "failed", "paused"} for state in snapshot.states)
    name, remaining = about["objective"], about["remaining"]
    text = Text(f"tpe by {name}: {format_count(about['drawn'], 'setting')} drawn")
    text.append(f", {remaining:,} to come" if remaining else "")
    text.append("; the space has no other valid one" if about["exhausted"] else "")
    if (best := about["best"]) and with_best:
        text.append(f"\nbest so far: {format_score(name, best['score'])}  {best['label']}  ({', '.join(best['runs'])})")
        if "answer" in best:
            text.append(f"; each run counts with its {best['answer']} value")
    if about["unscored"] and not about["best"] and with_best:
        text.append(f"\nno finished run has a finite {name}, so the settings are random. ", "red")
        text.append("If the score has another name, submit again with --monitor NAME", "red")
    if about["error"]:
        text.append(f"\nno setting could be drawn: {about['error']}", "red")
    if remaining and stalled:
        text.append(f"\nstructlearn retry {shlex.quote(str(path))}   continues the search")
    return text
