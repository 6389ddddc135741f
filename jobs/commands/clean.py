"""``structlearn clean``: remove old checkpoints of finished runs.

A finished run still needs its newest checkpoint: `structlearn export` reads the model from it, and `structlearn train`
uses it to recognize that the run is done. Older checkpoints, and those set aside as damaged, are not needed. Even
with ``--all``, a run keeps its newest checkpoint while the plan needs it (``planning/needed_files.py``).
"""

import json
import sys
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from structlearn.hpc.config.halving_rung import paused_epoch
from structlearn.hpc.files.model_files import list_checkpoints, measure_paths, remove_path
from structlearn.hpc.run_folder import (
    CHECKPOINTS_DIR,
    MANIFEST_FILE,
    complete_checkpoints,
    is_locked,
    read_status,
    try_lock_folder,
    watch_locks,
)
from structlearn.hpc.runtime.console import format_bytes, format_count, print_line
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.commands.selected_runs import select_runs
from structlearn.jobs.scripts.launch_file import is_script_run
from structlearn.jobs.sweep.planning.needed_files import NeededFiles
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder

MAX_LISTED: Final = 40
"""Maximum number of runs with problems that the terminal lists; --json lists all."""
_NUM_THREADS: Final = 16
"""Number of threads that clean runs. On a network file system they mostly wait for the server."""
_FOLDER_IN_USE: Final = "another process is training in its folder"
_SHARED: Final = "a row that --only leaves out has the same run"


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
        needed: why the checkpoint that is kept would also stay with ``--all``; empty if it would not.
    """

    id: str
    label: str
    removed: tuple[str, ...] = ()
    bytes: int = 0
    kept: str = ""
    problem: str = ""
    paused: bool = False
    needed: str = ""


def clean_sweep(path: Path, *, everything: bool, dry_run: bool, as_json: bool, only: Sequence[str] = ()) -> int:
    """Remove all but the newest checkpoint of each run of a sweep that is done or paused.

    A trial also counts once it is cancelled or obsolete, and with `keep_models: false` it keeps no checkpoint.
    Other runs, and runs whose folder is locked by another process, are never touched. Symbolic links are not followed.
    If the command is interrupted, running it again completes the work.

    Args:
        path: the sweep's folder.
        everything: also remove the newest checkpoint of finished runs. Their models are lost; their records are kept.
        dry_run: only report what would be removed.
        as_json: print one JSON object.
        only: conditions that select the runs.

    Returns:
        0, or 1 if checkpoints that should have been removed remain.

    Raises:
        ConfigError: the folder contains no sweep, a condition is invalid, or `everything` meets a lost plan.
    """
    folder = SweepFolder.existing(path)
    if everything and (lost := folder.describe_lost_search()):
        raise ConfigError(f"--all: it is not known which models are still needed, as {lost}")
    runs, shared = select_runs(folder, only)
    needed = NeededFiles(folder)
    watch_locks(folder.run_dir(run.id) for run in runs)

    def clean(run: PlannedRun) -> CleanResult | None:
        return _clean_run(folder, run, needed, is_shared=run.id in shared, everything=everything, dry_run=dry_run)

    with ThreadPoolExecutor(_NUM_THREADS) as pool:
        found = list(pool.map(clean, runs))
    done = [each for each in found if each is not None]
    problems = [each for each in done if each.problem]
    if as_json:
        about = {"folder": str(path), "dry_run": dry_run, "bytes": sum(each.bytes for each in done)}
        runs_done = [asdict(each) for each in done]
        print_line(json.dumps(about | {"runs": runs_done, "not_done": len(found) - len(done)}), sys.stdout)
    else:
        _print_summary(path, done, problems, len(found) - len(done), everything=everything, dry_run=dry_run)
    return 1 if problems else 0


def _clean_run(
    folder: SweepFolder, run: PlannedRun, needed: NeededFiles, *, is_shared: bool, everything: bool, dry_run: bool
) -> CleanResult | None:
    """Clean one run; return None if it has not ended. It `is_shared` if a row that is not selected shows it, too."""
    run_dir = folder.run_dir(run.id)
    if not _has_ended(run_dir, run, needed):
        return None
    if run_dir.parent != folder.path or run_dir.is_symlink() or (run_dir / CHECKPOINTS_DIR).is_symlink():
        return CleanResult(run.id, run.label, problem="its folder, or that of its checkpoints, is a symbolic link")
    try:
        with _hold_run_folder(run_dir, dry_run=dry_run) as still_held:
            if not still_held():
                return CleanResult(run.id, run.label, problem=_FOLDER_IN_USE)
            if not _has_ended(run_dir, run, needed):  # it was started again in between
                return None
            paused = bool(paused_epoch(read_status(run_dir)))
            reason = needed.why_model_is_needed(run.id) or (_SHARED if is_shared else "")
            drops_model = needed.may_drop_model(run.id)
            keeps_newest = bool(paused or reason) or not (everything or drops_model)
            spared = needed.list_needed_beginnings(run.id)
            cleaned = _remove_checkpoints(
                run_dir, run, still_held, spared, everything=not keeps_newest, dry_run=dry_run
            )
            if drops_model and not (keeps_newest or cleaned.problem):
                cleaned = _remove_dropped_files(run_dir, needed, cleaned, dry_run=dry_run)
            return replace(cleaned, paused=paused, needed=reason if cleaned.kept else "")
    except OSError as error:
        return CleanResult(run.id, run.label, problem=_describe_os_error(error))


def _remove_dropped_files(run_dir: Path, needed: NeededFiles, cleaned: CleanResult, *, dry_run: bool) -> CleanResult:
    """Remove what a trial without a model keeps besides its checkpoints, as its job would have."""
    paths = needed.list_dropped_files(run_dir)
    size = measure_paths(paths).bytes - measure_paths(list_checkpoints(run_dir) if paths else ()).bytes
    if not dry_run:
        for path in paths:
            remove_path(path)
    return replace(cleaned, bytes=cleaned.bytes + size)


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


def _has_ended(run_dir: Path, run: PlannedRun, needed: NeededFiles) -> bool:
    """Return whether a run is done or paused, or is a trial that the plan has given up."""
    status = read_status(run_dir)
    if status.get("state") == "done" or paused_epoch(status):
        return True
    return run.is_trial and run_dir.is_dir() and not needed.why_model_is_needed(run.id)


def _remove_checkpoints(
    run_dir: Path,
    run: PlannedRun,
    still_held: Callable[[], bool],
    spared: Sequence[Path],
    *,
    everything: bool,
    dry_run: bool,
) -> CleanResult:
    """Remove the checkpoints that are not kept, oldest first. The caller must hold the lock of the run's folder."""
    checkpoints = list_checkpoints(run_dir)
    if links := [path.name for path in checkpoints if path.is_symlink()]:
        return CleanResult(run.id, run.label, problem=f"{CHECKPOINTS_DIR}/{links[0]} is a symbolic link")
    kept = None if everything else max(set(complete_checkpoints(run_dir)).intersection(checkpoints), default=None)
    if kept is not None and (damage := _find_damage(kept)):
        problem = f"its newest checkpoint is damaged ({damage}), so that an older one may be needed"
        return CleanResult(run.id, run.label, kept=kept.name, problem=problem)
    removed, freed, problem = [], 0, ""
    counted = set[int]()
    staying = [path for path in checkpoints if path == kept or path in spared]
    measure_paths(staying, counted)  # what they share with the others is not freed
    for path in checkpoints:
        if path in staying:
            continue
        size = measure_paths([path], counted).bytes
        if not dry_run:
            if not still_held():  # this command was suspended
                problem = _FOLDER_IN_USE
                break
            try:
                remove_path(path)
            except OSError as error:
                problem = _describe_os_error(error)
                size = max(0, size - measure_paths([path]).bytes)
        freed += size
        if dry_run or not path.exists():
            removed.append(path.name)
    return CleanResult(run.id, run.label, tuple(removed), freed, kept.name if kept else "", problem)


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
    if any(read_status(path / each.id).get("state") != "done" for each in done if each.removed and not each.paused):
        which += " or given up"
    print_line(
        f"{path}: {would} {format_bytes(freed)}: {format_count(count, 'checkpoint')} of {format_count(runs, 'run')} "
        f"({which})",
        sys.stdout,
    )
    of_scripts = all(is_script_run(path / each.id) for each in done)
    if everything and not of_scripts and any(each.removed and not each.paused for each in done):
        can = "could not be exported any more" if dry_run else "cannot be exported any more"
        print_line(f"their models {can}, only retrained in another run_dir; their records are kept", sys.stdout)
    elif any(each.kept and not (each.paused or each.needed) for each in done):
        why = "" if of_scripts else ": structlearn export reads it"
        print_line(f"the last of each is kept{why} (--all removes it, too)", sys.stdout)
    if paused:
        print_line(
            f"kept the last checkpoint of {format_count(paused, 'paused run')}, which may still be promoted", sys.stdout
        )
    for reason, count in Counter(each.needed for each in done if each.needed and not each.paused).items():
        print_line(f"kept the last checkpoint of {format_count(count, 'run')}: {reason}", sys.stdout)
    if others:
        print_line(f"not touched: {format_count(others, 'unfinished run')}", sys.stdout)
    if problems:
        print_line(f"not cleaned: {format_count(len(problems), 'run')} ({which})", sys.stdout)
    for each in problems[:MAX_LISTED]:
        print_line(f"  {each.id}  {each.label}  {each.problem}", sys.stdout)
    if len(problems) > MAX_LISTED:
        print_line(f"  and {len(problems) - MAX_LISTED:,} more; --json lists them all", sys.stdout)
