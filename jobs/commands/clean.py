"""``structlearn clean``: remove old checkpoints of finished runs.

A finished run still needs its newest checkpoint: `structlearn export` reads the model from it, and `structlearn train`
uses it to recognize that the run is done. Older checkpoints, and those set aside as damaged, are not needed. A run that
is paused at a rung always keeps its newest checkpoint, because it may still be promoted.
"""

import json
import os
import shutil
import sys
import zlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from structlearn.hpc.config.halving_rung import paused_epoch
from structlearn.hpc.run_folder import (
    CHECKPOINT_NAME,
    CHECKPOINTS_DIR,
    MANIFEST_FILE,
    complete_checkpoints,
    is_locked,
    read_status,
    try_lock_folder,
    watch_locks,
)
from structlearn.hpc.runtime.console import format_bytes, format_count, print_line
from structlearn.jobs.scripts.launch_file import is_script_run
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder

MAX_LISTED: Final = 40
"""Maximum number of runs with problems that the terminal lists; --json lists all."""
_NUM_THREADS: Final = 16
"""Number of threads that clean runs. On a network file system they mostly wait for the server."""
_FOLDER_IN_USE: Final = "another process is training in its folder"


@dataclass(frozen=True)
class CleanResult:
    """The checkpoints that were removed from a finished run, or would be in a dry run.

    Attributes:
        id: the run's id.
        label: the run's values of the keys that vary over the sweep.
        removed: names of the removed checkpoints.
        bytes: number of bytes freed.
        kept: name of the checkpoint that is kept; empty if none is.
        problem: why some checkpoints could not be removed; empty if all were.
        paused: whether the run is paused at a rung instead of done.
    """

    id: str
    label: str
    removed: tuple[str, ...] = ()
    bytes: int = 0
    kept: str = ""
    problem: str = ""
    paused: bool = False


def clean_sweep(path: Path, *, everything: bool, dry_run: bool, as_json: bool) -> int:
    """Remove all but the newest checkpoint of each run of a sweep that is done or paused.

    Other runs, and runs whose folder is locked by another process, are never touched. Symbolic links are not followed.
    If the command is interrupted, running it again completes the work.

    Args:
        path: the sweep's folder.
        everything: also remove the newest checkpoint of finished runs. Their models are lost; their records are kept.
        dry_run: only report what would be removed.
        as_json: print one JSON object.

    Returns:
        0, or 1 if checkpoints that should have been removed remain.

    Raises:
        ConfigError: the folder contains no sweep.
    """
    folder = SweepFolder.existing(path)
    runs = list(folder.runs().values())
    watch_locks(folder.run_dir(run.id) for run in runs)
    with ThreadPoolExecutor(_NUM_THREADS) as pool:
        found = list(pool.map(lambda run: _clean_run(folder, run, everything=everything, dry_run=dry_run), runs))
    done = [each for each in found if each is not None]
    problems = [each for each in done if each.problem]
    if as_json:
        about = {"folder": str(path), "dry_run": dry_run, "bytes": sum(each.bytes for each in done)}
        runs_done = [asdict(each) for each in done]
        print_line(json.dumps(about | {"runs": runs_done, "not_done": len(found) - len(done)}), sys.stdout)
    else:
        _print_summary(path, done, problems, len(found) - len(done), everything=everything, dry_run=dry_run)
    return 1 if problems else 0


def _clean_run(folder: SweepFolder, run: PlannedRun, *, everything: bool, dry_run: bool) -> CleanResult | None:
    """Clean one run; return None if it is neither done nor paused."""
    run_dir = folder.run_dir(run.id)
    if not _is_done_or_paused(run_dir):
        return None
    if run_dir.parent != folder.path or run_dir.is_symlink() or (run_dir / CHECKPOINTS_DIR).is_symlink():
        return CleanResult(run.id, run.label, problem="its folder, or that of its checkpoints, is a symbolic link")
    try:
        with _hold_run_folder(run_dir, dry_run=dry_run) as still_held:
            if not still_held():
                return CleanResult(run.id, run.label, problem=_FOLDER_IN_USE)
            if not _is_done_or_paused(run_dir):  # it was started again in between
                return None
            paused = bool(paused_epoch(read_status(run_dir)))
            cleaned = _remove_checkpoints(
                run_dir, run, still_held, everything=everything and not paused, dry_run=dry_run
            )
            return replace(cleaned, paused=paused)
    except OSError as error:
        return CleanResult(run.id, run.label, problem=_describe_os_error(error))


@contextmanager
def _hold_run_folder(run_dir: Path, *, dry_run: bool) -> Iterator[Callable[[], bool]]:
    """Lock a run's folder; yield a function that returns False once another process has it. A dry run locks nothing."""
    if dry_run:
        yield lambda: not is_locked(run_dir)
        return
    with try_lock_folder(run_dir) as lease:
        yield lease.is_still_held if lease else lambda: False


def _describe_os_error(error: OSError) -> str:
    return f"{error.filename}: {error.strerror or error}"


def _is_done_or_paused(run_dir: Path) -> bool:
    status = read_status(run_dir)
    return status.get("state") == "done" or bool(paused_epoch(status))


def _remove_checkpoints(
    run_dir: Path, run: PlannedRun, still_held: Callable[[], bool], *, everything: bool, dry_run: bool
) -> CleanResult:
    """Remove the checkpoints that are not kept, oldest first. The caller must hold the lock of the run's folder."""
    checkpoints = sorted(_list_checkpoints(run_dir / CHECKPOINTS_DIR))
    if links := [path.name for path in checkpoints if path.is_symlink()]:
        return CleanResult(run.id, run.label, problem=f"{CHECKPOINTS_DIR}/{links[0]} is a symbolic link")
    kept = None if everything else max(set(complete_checkpoints(run_dir)).intersection(checkpoints), default=None)
    if kept is not None and (damage := _find_damage(kept)):
        problem = f"its newest checkpoint is damaged ({damage}), so that an older one may be needed"
        return CleanResult(run.id, run.label, kept=kept.name, problem=problem)
    removed, freed, problem = [], 0, ""
    counted = set[int]()
    if kept is not None:
        _folder_size(kept, counted)  # what it shares with the others is not freed
    for path in checkpoints:
        if path == kept:
            continue
        size = _folder_size(path, counted)
        if not dry_run:
            if not still_held():  # this command was suspended
                problem = _FOLDER_IN_USE
                break
            try:
                # Remove the manifest first, so that a half-removed checkpoint is never taken for a complete one.
                (path / MANIFEST_FILE).unlink(missing_ok=True)
                shutil.rmtree(path)
            except OSError as error:
                problem = _describe_os_error(error)
                size = max(0, size - _folder_size(path, set()))
        freed += size
        if dry_run or not path.exists():
            removed.append(path.name)
    return CleanResult(run.id, run.label, tuple(removed), freed, kept.name if kept else "", problem)


def _list_checkpoints(folder: Path) -> list[Path]:
    """Return all checkpoints, including incomplete ones and those set aside as damaged."""
    try:
        with os.scandir(folder) as entries:
            return [Path(entry) for entry in entries if CHECKPOINT_NAME.fullmatch(entry.name)]
    except FileNotFoundError:
        return []


def _find_damage(checkpoint: Path) -> str:
    """Check a checkpoint's manifest and file sizes; return a description of the damage, or an empty string.

    File checksums are not verified, because that would read every byte of every run.
    """
    try:
        whole = json.loads((checkpoint / MANIFEST_FILE).read_text(encoding="utf-8"))
        manifest = whole["manifest"]
        if whole["crc32"] != zlib.crc32(json.dumps(manifest, sort_keys=True).encode()):
            return f"{MANIFEST_FILE} was altered"
        for name, entry in manifest["files"].items():
            if (size := (checkpoint / name).stat().st_size) != entry["size"]:
                return f"{name} has {size:,} bytes of {entry['size']:,}"
    except OSError as error:
        return _describe_os_error(error)
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        return f"{MANIFEST_FILE} is invalid: {error!r}"
    return ""


def _folder_size(folder: Path, counted: set[int]) -> int:
    """Return the bytes of a folder's files whose inodes are not in `counted`, and add these. No link is followed."""
    files = [os.lstat(Path(where) / name) for where, _, names in os.walk(folder) for name in names]
    size = sum(file.st_size for file in files if file.st_ino not in counted)
    counted.update(file.st_ino for file in files if file.st_nlink > 1)
    return size


def _print_summary(
    path: Path,
    done: Sequence[CleanResult],
    problems: Sequence[CleanResult],
    others: int,
    *,
    everything: bool,
    dry_run: bool,
) -> None:
    """Print what was removed and what was kept."""
    count, runs = sum(len(each.removed) for each in done), sum(bool(each.removed) for each in done)
    freed = sum(each.bytes for each in done)
    would = "would free" if dry_run else "freed"
    paused = sum(each.paused for each in done)
    which = "done or paused" if paused else "done"
    print_line(
        f"{path}: {would} {format_bytes(freed)}: {format_count(count, 'checkpoint')} of {format_count(runs, 'run')} "
        f"({which})",
        sys.stdout,
    )
    of_scripts = all(is_script_run(path / each.id) for each in done)
    if everything and not of_scripts and any(each.removed and not each.paused for each in done):
        can = "could not be exported any more" if dry_run else "cannot be exported any more"
        print_line(f"their models {can}, only retrained in another run_dir; their records are kept", sys.stdout)
    elif any(each.kept and not each.paused for each in done):
        why = "" if of_scripts else ": structlearn export reads it"
        print_line(f"the last of each is kept{why} (--all removes it, too)", sys.stdout)
    if paused:
        print_line(
            f"kept the last checkpoint of {format_count(paused, 'paused run')}, which may still be promoted", sys.stdout
        )
    if others:
        print_line(f"not touched: {format_count(others, 'unfinished run')}", sys.stdout)
    if problems:
        print_line(f"not cleaned: {format_count(len(problems), 'run')} ({which})", sys.stdout)
    for each in problems[:MAX_LISTED]:
        print_line(f"  {each.id}  {each.label}  {each.problem}", sys.stdout)
    if len(problems) > MAX_LISTED:
        print_line(f"  and {len(problems) - MAX_LISTED:,} more; --json lists them all", sys.stdout)
