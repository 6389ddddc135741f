"""``structlearn collect``: write all records of a sweep into one file, and list what is missing."""

import json
import shlex
import shutil
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

from structlearn.hpc.run_folder import RECORD_FILE
from structlearn.hpc.runtime.console import format_bytes, format_count, print_line, print_notice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.path_checks import is_existing_file, is_existing_folder, path_exists
from structlearn.jobs.artifact.archive import ArtifactSummary, check_artifact_path, write_artifact
from structlearn.jobs.clusters.backends import query_run_states
from structlearn.jobs.sweep.planning.plan import Plan
from structlearn.jobs.sweep.state.collected_file import CollectedRun, collected_ids, is_collected, write_collected_file
from structlearn.jobs.sweep.state.selection_rule import apply_requested_rule
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

MAX_LISTED: Final = 40
"""Maximum number of runs listed in the terminal for each kind of problem; the file lists all."""


@dataclass(frozen=True)
class IncompleteRun:
    """A run that is neither done nor paused at a rung, or that has no readable record."""

    id: str
    label: str
    state: str
    record: str
    reason: str


def collect_sweep(
    path: Path, out: Path | None, *, as_json: bool, strip_paths: bool = False, artifact: Path | None = None
) -> int:
    """Write all records of a sweep into one file.

    Args:
        path: the sweep's folder.
        out: the file to write, replacing an earlier collected file. None: FOLDER.h5 next to the folder.
        as_json: print one JSON object.
        strip_paths: leave out the absolute paths that structlearn has added.
        artifact: the zip file for a reviewer, which is written instead.

    Returns:
        0 if every run is done or paused at a rung and its record is in the file; 1 if the file is incomplete,
        a search has settings left to draw, or a tuned cell has no winner. Obsolete runs and trials that the user has
        given up do not count. An artifact is also incomplete if it lacks the code or the configuration of a run.

    Raises:
        ConfigError: the folder contains no sweep, or the output is a folder or a file that collect did not write.
        RunError: the file cannot be written.
    """
    folder = SweepFolder.existing(path)
    file = _choose_output(path, out, artifact)
    for run in folder.runs():  # a job may have died between a run's end and this step
        apply_requested_rule(folder.run_dir(run))
    outstanding = Plan(folder).outstanding()
    undrawn, without_winner = outstanding.undrawn, outstanding.without_winner
    summary = None
    if artifact:
        parts, summary = write_artifact(file, folder, query_run_states(folder))
    else:
        keep = partial(_keep_earlier_file, file)
        states = query_run_states(folder)
        parts = write_collected_file(file, folder, states, strip_paths=strip_paths, before_replacing=keep)
    missing = [
        IncompleteRun(part.state.id, part.state.label, part.state.kind, part.record, part.reason)
        for part in parts
        if part.is_incomplete
    ]
    given_up = [part.state.id for part in parts if part.state.given_up]
    size, strays = file.stat().st_size, _unknown_runs(folder, set(folder.runs()))
    records = sum(part.record == "here" for part in parts)
    if as_json:
        about = {"file": str(file), "bytes": size, "runs": len(parts), "records": records}
        about |= {} if undrawn is None else {"undrawn": undrawn}
        about |= {} if without_winner is None else {"without_winner": without_winner, "given_up": given_up}
        about |= asdict(summary) if summary else {}
        print_line(json.dumps(about | {"missing": [asdict(each) for each in missing], "unknown": strays}), sys.stdout)
    else:
        print_line(f"{file}: {records:,} of {len(parts):,} records, {size:,} bytes", sys.stdout)
        _print_runs("without a record", [each for each in missing if each.record != "here"])
        _print_runs("not done", [each for each in missing if each.record == "here"])
        if given_up:
            print_line(f"trials that you have given up: {', '.join(given_up[:MAX_LISTED])}", sys.stdout)
        if undrawn:
            print_line(f"not drawn yet: {format_count(undrawn, 'setting')} of the search", sys.stdout)
        if without_winner:
            print_line(f"tuning has not chosen a winner for: {'; '.join(without_winner[:MAX_LISTED])}", sys.stdout)
        if strays:
            print_line(f"skipped, because they are not part of the sweep: {', '.join(strays[:MAX_LISTED])}", sys.stdout)
        if summary:
            _print_artifact(file, summary)
    return 1 if missing or outstanding or (summary and summary.gaps) else 0


def _keep_earlier_file(file: Path, parts: Sequence[CollectedRun]) -> None:
    """Copy a collected file before it is replaced, if it has records that the new one lacks. It may be their last."""
    if lost := collected_ids(file) - {part.state.id for part in parts if part.record == "here"}:
        names = (file.with_stem(f"{file.stem}.earlier-{number}") for number in count(1))
        kept = next(name for name in names if not path_exists(name))
        shutil.copy2(file, kept)
        print_notice(f"{file} had {format_count(len(lost), 'record')} that the folder lacks, so it is kept as {kept}")


def _choose_output(path: Path, out: Path | None, artifact: Path | None) -> Path:
    """Return the file to write. Raises ConfigError if that would replace something else."""
    if artifact and out:
        raise ConfigError("--artifact: it holds the collected file, so --out would name a second one; leave one out")
    if artifact:
        check_artifact_path(artifact)
        return artifact
    file = _default_output(path) if out is None else out
    if is_existing_folder(file):
        raise ConfigError(f"--out: {file} is a folder; give the name of a file, such as {file / 'records.h5'}")
    if path_exists(file) and not (is_existing_file(file) and is_collected(file)):
        raise ConfigError(f"--out: {file} exists and was not written by collect; choose another name, or remove it")
    return file


def _print_artifact(file: Path, summary: ArtifactSummary) -> None:
    lines = []
    if summary.own_files:
        size = f"{format_count(len(summary.own_files), 'file')}, {format_bytes(summary.code_bytes)}"
        lines.append(f"your own files may name you; read them before you share it ({size}):")
        lines += [f"  {entry}" for entry in summary.own_files]
    lines += [f"left out ({reason}): {entry}" for entry, reason in summary.left_out.items()]
    lines += [f"check {entry}: it mentions {', '.join(found[:5])}" for entry, found in summary.mentions.items()]
    lines += [f"check {entry}: it may be data" for entry in summary.possible_data]
    if summary.own_files:
        lines.append(f"zip -d {shlex.quote(str(file))} ENTRY   removes one of your files")
    lines.append("the names of your variants, data files and installed packages stay too")
    lines += [f"incomplete: {gap}" for gap in summary.gaps]
    for line in lines:
        print_line(line, sys.stdout)


def _default_output(path: Path) -> Path:
    """Return the default output file: FOLDER.h5 next to the folder."""
    folder = path if path.name not in {"", ".."} else path.resolve()
    return folder.with_name(f"{folder.name}.h5")


def _unknown_runs(folder: SweepFolder, known: set[str]) -> list[str]:
    """Return the names of run folders that were created by hand and are not part of the sweep."""
    return sorted(each.parent.name for each in folder.path.glob(f"*/{RECORD_FILE}") if each.parent.name not in known)


def _print_runs(what: str, runs: Sequence[IncompleteRun]) -> None:
    if runs:
        print_line(f"{what}: {format_count(len(runs), 'run')}", sys.stdout)
    for run in runs[:MAX_LISTED]:
        print_line(f"  {run.id}  {run.label}  {run.state}" + (f"  {run.reason}" if run.reason else ""), sys.stdout)
    if len(runs) > MAX_LISTED:
        print_line(
            f"  and {len(runs) - MAX_LISTED:,} more; --json and the file's /sweep/runs list them all", sys.stdout
        )
