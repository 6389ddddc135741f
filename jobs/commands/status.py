"""``structlearn status``: show the states of a sweep's runs, or of a single run."""

import json
import locale
import os
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Final, TextIO

from rich.console import Console, Group
from rich.text import Text

from structlearn.arguments.code_versions import HarmlessEdits
from structlearn.hpc.runtime.console import SafeOutput, print_line, printable
from structlearn.jobs.clusters.run_watcher import RunWatcher, Snapshot, is_run_folder, open_watcher
from structlearn.jobs.commands.status_disk import find_lack_of_room, format_disk_table, measure_folder
from structlearn.jobs.commands.status_follow import follow_runs
from structlearn.jobs.commands.status_summary import (
    crash_output,
    error_messages,
    group_messages,
    render_halving,
    render_search,
    run_notes,
    single_run_advice,
    status_headline,
    sweep_advice,
)
from structlearn.jobs.commands.status_table import STATE_COLORS, curve_levels, runs_table
from structlearn.jobs.commands.status_tuning import render_study
from structlearn.jobs.sweep.planning.edits import read_harmless_edits
from structlearn.jobs.sweep.planning.outdated_runs import describe_mixed_code
from structlearn.jobs.sweep.state.disk_room import probe_room
from structlearn.jobs.sweep.state.run_states import count_states

MAX_ROWS: Final = 40
"""Maximum number of rows in the table without --all; runs that need attention get one first."""
EXIT_INTERRUPTED: Final = 130


def print_status(path: Path, *, everything: bool, as_json: bool, follow: bool = False, disk: bool = False) -> int:
    """Print the states of a sweep's runs, or the state of a single run. With `follow`, watch them until all end.

    With `disk`, it also lists every file, to say what the folder holds.

    Returns:
        0, whatever the states are; 130 if following was ended early.

    Raises:
        ConfigError: the folder contains neither a sweep nor a run.
    """
    watcher = open_watcher(path)
    console = _open_console(sys.stdout) if sys.stdout is not None and not as_json else None
    snapshot = follow_runs(path, watcher, console) if follow else watcher.poll()
    searches = snapshot.plan.summarize(snapshot.states) if snapshot.plan and not is_run_folder(path) else {}
    halving, search, tuning = (searches.get(name) for name in ("halving", "search", "tuning"))
    no_room = find_lack_of_room(snapshot.plan, snapshot.states, has_jobs=snapshot.has_jobs)
    usage = measure_folder(path, None if is_run_folder(path) else watcher.sweep) if disk else []
    if as_json:
        mixed = _mixed_code(path, watcher, snapshot)
        why = watcher.pending_reasons(snapshot)
        about = {
            "folder": str(path),
            "counts": count_states(snapshot.states),
            "failed_to_learn": sum(bool(state.failed) for state in snapshot.states),
        }
        runs = [asdict(each) | {"waits": why.get(each.id, "")} for each in snapshot.states]
        sections = {"halving": halving, "search": search, "tuning": tuning, "mixed_code": mixed}
        sections |= {"disk_full": no_room, "disk": usage}
        about |= {key: value for key, value in sections.items() if value}
        print_line(json.dumps(about | {"runs": runs}), sys.stdout)
    elif console is not None:
        headline = status_headline(path, snapshot.states)
        if tuning and tuning["final_to_come"]:
            headline.append(f"; {tuning['final_to_come']:,} more will follow")
        console.print(headline)
        _print_table(console, snapshot, None if everything else MAX_ROWS, curves=follow)
        if halving:
            console.print(render_halving(halving))
        if search:
            console.print(render_search(search, path, snapshot, with_best=not halving), soft_wrap=True)
        if tuning:
            console.print(render_study(tuning, path, has_jobs=snapshot.has_jobs, everything=everything), soft_wrap=True)
        if usage:
            console.print(Text(f"\n{format_disk_table(usage)}\n"), soft_wrap=True)
        _print_messages(console, path, watcher, snapshot, no_room)
    return EXIT_INTERRUPTED if follow and not snapshot.ended else 0


def _mixed_code(path: Path, watcher: RunWatcher, snapshot: Snapshot) -> dict[str, str]:
    states = [state for state in snapshot.states if not state.obsolete]
    if watcher.sweep is None:
        return describe_mixed_code(states, lambda _: path, HarmlessEdits())
    return describe_mixed_code(states, watcher.sweep.run_dir, read_harmless_edits(watcher.sweep))


def _open_console(out: TextIO) -> Console:
    """Return a console that draws only what the locale has. In the C locale, Python claims UTF-8 nevertheless."""
    file = SafeOutput(out)
    named = os.environ.get("LC_ALL") or (os.environ.get("LANG") if sys.flags.utf8_mode else "")
    if named in {"C", "POSIX"} or not locale.getencoding().lower().startswith("utf"):
        file.encoding = "ascii"
    return Console(file=file, highlight=False)  # type: ignore[arg-type]


def _print_table(console: Console, snapshot: Snapshot, max_rows: int | None, *, curves: bool) -> None:
    states = snapshot.states
    table = runs_table(states, max_rows, console.width, curve_levels(console) if curves else "")
    console.print(Group("", table, "") if curves else table)
    if max_rows is not None and len(states) > max_rows:
        console.print(Text(f"and {len(states) - max_rows:,} more; --all shows them", "dim"))


def _print_messages(console: Console, path: Path, watcher: RunWatcher, snapshot: Snapshot, no_room: str) -> None:
    """Print the exchanges, warnings and errors, why runs are pending, and what to do."""
    states, sweep = snapshot.states, watcher.sweep
    console.print(run_notes(states), end="")
    if mixed := _mixed_code(path, watcher, snapshot):
        console.print(group_messages(mixed, "yellow"), end="", soft_wrap=True)
        if sweep:
            advice = "structlearn submit FILE --outdated   trains the runs with old code again, if that file has them"
            console.print(advice, soft_wrap=True)
    console.print(error_messages(states), end="")
    console.print(crash_output(states), end="", soft_wrap=True)
    console.print(group_messages(watcher.pending_reasons(snapshot), STATE_COLORS["pending"]), end="")
    if no_room:
        has_room = sweep is not None and not probe_room(sweep.metadata)
        remedy = "a small test write succeeds now; if the runs need more room" if has_room else "make room first"
        remedy += ": `status --disk` shows what the folder holds, and `clean` removes old checkpoints"
        console.print(Text(f"{printable(no_room)}\n{remedy}", "red"), soft_wrap=True)
    advice = single_run_advice(path, states[0]) if sweep is None else sweep_advice(sweep.path, states)
    console.print(Text(advice), end="", soft_wrap=True)
