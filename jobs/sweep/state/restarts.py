"""Prepare a run's folder for another start, or keep a run from starting."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from structlearn.hpc.config.halving_rung import paused_epoch
from structlearn.hpc.run_folder import (
    CONFIG_FILE,
    MANIFEST_FILE,
    RECORD_FILE,
    complete_checkpoints,
    read_status,
    set_damaged_record_aside,
    write_final_status,
)
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import EXIT_STOPPED
from structlearn.hpc.runtime.path_checks import is_existing_folder, path_exists
from structlearn.jobs.scripts.launch_file import is_script_run
from structlearn.jobs.sweep.state.attempts import (
    AS_OBSOLETE,
    CANCELLED,
    WITHOUT_CONFIG,
    allow_restart,
    append_mark,
    needs_manual_retry,
    read_attempts,
)
from structlearn.jobs.sweep.state.sweep_folder import RUNS_FILE, SweepFolder

OUTDATED_DIR: Final = "outdated"
"""The folder in `sweep/` for the results of the runs that have started over."""
PAUSED_RECORD_LOST: Final = f"it was paused, but its {RECORD_FILE} is missing"


def prepare_restart(run_dir: Path) -> None:
    """Let a job start a run, also if it was cancelled or a scratch disk has deleted its large files."""
    set_damaged_files_aside(run_dir)
    allow_restart(run_dir)


def set_damaged_files_aside(run_dir: Path) -> None:
    """Move away what is left of a lost record, and of the checkpoints if none has all its files. Nothing is deleted."""
    set_damaged_record_aside(run_dir)
    if is_paused_without_record(run_dir):  # or a job would take it for being at its rung
        write_final_status(run_dir, "stopped", PAUSED_RECORD_LOST, EXIT_STOPPED)
    checkpoints = list(complete_checkpoints(run_dir))
    if not all(map(lacks_files, checkpoints)):  # the run itself passes over the others, and says so
        return
    for checkpoint in checkpoints:
        aside, number = checkpoint.with_name(f"damaged-{checkpoint.name}"), 0
        while path_exists(aside):
            number += 1
            aside = checkpoint.with_name(f"damaged-{checkpoint.name}.{number}")
        checkpoint.rename(aside)


def is_paused_without_record(run_dir: Path) -> bool:
    """Return whether a run has paused at a rung, and lost its record since. A failing file system is no evidence."""
    try:
        return not path_exists(run_dir / RECORD_FILE) and bool(paused_epoch(read_status(run_dir)))
    except OSError:
        return False


def lacks_files(checkpoint: Path) -> bool:
    """Return whether a file of a checkpoint's manifest is gone."""
    try:
        files = json.loads((checkpoint / MANIFEST_FILE).read_bytes())["manifest"]["files"]
        return not {path.name for path in checkpoint.iterdir()}.issuperset(files)
    except OSError, ValueError, LookupError, TypeError:  # a failing file system is no evidence of a purge
        return False


def stop_obsolete_runs(folder: SweepFolder, runs: Iterable[str]) -> None:
    """Cancel the unfinished ones of these runs: their jobs stop them at a checkpoint, or do not start them."""
    for run_dir in map(folder.run_dir, runs):
        is_unfinished = is_existing_folder(run_dir) and read_status(run_dir).get("state") != "done"
        if is_unfinished and not needs_manual_retry(read_attempts(run_dir)):
            append_mark(run_dir, CANCELLED, AS_OBSOLETE)


def pass_over_if_purged(run_dir: Path) -> bool:
    """Take a run from its job if it has lost what starts it, and return whether it has. `submit` restarts it."""
    if can_start(run_dir) or not path_exists(SweepFolder(run_dir.parent).metadata / RUNS_FILE):
        return False
    if is_existing_folder(run_dir):
        append_mark(run_dir, CANCELLED, WITHOUT_CONFIG)
    print_notice(f"{run_dir} has lost its configuration, and is passed over; submit the sweep's file again")
    return True


def can_start(run_dir: Path) -> bool:
    """Return whether a folder has its configuration, and if that is a script's, also the file that launches it."""
    try:
        lines = (run_dir / CONFIG_FILE).read_bytes().splitlines()
    except FileNotFoundError, NotADirectoryError:
        return False
    return is_script_run(run_dir) or not any(line.startswith(b"command:") for line in lines)
