"""The parts of ``structlearn status`` about the disk: a lack of room, and with ``--disk`` what the folder holds."""

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.files.model_files import DiskUsage, measure_paths
from structlearn.hpc.run_folder import CHECKPOINTS_DIR, LOGS_DIR, RECORD_FILE, SWEEP_DIR
from structlearn.hpc.runtime.console import format_bytes
from structlearn.jobs.commands.trained_run import format_table
from structlearn.jobs.sweep.planning.plan import Plan
from structlearn.jobs.sweep.state.disk_room import describe_full_disk
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder

_KINDS: Final = {CHECKPOINTS_DIR: "checkpoints", RECORD_FILE: "records", LOGS_DIR: "logs"}
"""The kind of each entry of a run's folder. All further ones are "other"."""
_NUM_THREADS: Final = 16
"""Number of threads that list folders. On a network file system they mostly wait for the server."""


def find_lack_of_room(plan: Plan | None, states: Sequence[RunStatus], *, has_jobs: bool) -> str:
    """Return the evidence that a full disk holds up a sweep. Nothing is written while all that is left has a job."""
    if plan is None:
        return ""
    has_idle_runs = any(state.is_needed and state.kind in {"new", "stopped", "lost", "failed"} for state in states)
    is_stalled = not has_jobs and bool(plan.outstanding())
    return describe_full_disk(plan.folder) if has_idle_runs or is_stalled else ""


def measure_folder(path: Path, sweep: SweepFolder | None) -> list[dict[str, Any]]:
    """Return the `bytes` and `files` of each `stage` and `kind` of file, in the folder of a sweep or else of a run."""
    stages = {path: "run"}
    if sweep is not None:
        stages = {sweep.run_dir(run.id): _stage_of(run) for run in sweep.runs().values()}
        stages |= {entry: "unlisted" for entry in sweep.path.iterdir() if entry not in stages}
        stages[sweep.metadata] = SWEEP_DIR
        if sweep.path / "tensorboard" in stages:  # the links of that logger
            stages[sweep.path / "tensorboard"] = SWEEP_DIR
    totals: dict[tuple[str, str], DiskUsage] = {}
    with ThreadPoolExecutor(_NUM_THREADS) as pool:
        for stage, kinds in zip(stages.values(), pool.map(_measure_kinds, stages), strict=True):
            for kind, usage in kinds.items():
                totals[stage, kind] = totals.get((stage, kind), DiskUsage()) + usage
    return [{"stage": stage, "kind": kind, **asdict(usage)} for (stage, kind), usage in totals.items() if usage.files]


def _stage_of(run: PlannedRun) -> str:
    """Return the stage under which a run counts. A trial that is also another row's result counts as final."""
    stages = {row.variant.stage if row.variant else "" for row in run.rows}
    if run.obsolete:
        return "obsolete"
    return "final" if "final" in stages else stages.pop() or "runs"


def _measure_kinds(folder: Path) -> dict[str, DiskUsage]:
    counted, kinds, entries = set[int](), dict.fromkeys([*_KINDS.values(), "other"], DiskUsage()), list[Path]()
    with suppress(OSError):  # it is a file, or gone
        entries = [] if folder.is_symlink() else list(folder.iterdir())
    for entry in entries:
        kinds[_KINDS.get(entry.name, "other")] += measure_paths([entry], counted)
    kinds["other"] += DiskUsage(files=1) if entries else measure_paths([folder])
    return kinds


def format_disk_table(rows: Sequence[Mapping[str, Any]]) -> str:
    """Return the result of :func:`measure_folder` as a table, with the largest part first."""
    total = {"stage": "all", "kind": ""} | {key: sum(row[key] for row in rows) for key in ("bytes", "files")}
    ordered = [*sorted(rows, key=lambda row: -row["bytes"]), total]
    table = [[row["stage"], row["kind"], format_bytes(row["bytes"]), f"{row['files']:,}"] for row in ordered]
    return format_table([["stage", "kind", "size", "files"], *table], left=2)
