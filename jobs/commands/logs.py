"""``structlearn logs``: print or follow the output of a run."""

import os
import time
from pathlib import Path
from typing import Final

from structlearn.hpc.run_folder import LOGS_DIR, OUTPUT_LOG, STATUS_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.clusters.run_watcher import RunWatcher, SweepWatcher, is_run_folder, open_watcher
from structlearn.jobs.commands.status_follow import watching_reader
from structlearn.jobs.sweep.state.run_states import find_job_log, newest_jobs
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder, resolve_run_id

FOLLOW_POLL_S: Final = 1.0
"""Seconds between two polls of a followed log."""


def print_logs(path: Path, run: str | None = None, *, follow: bool) -> int:
    """Print a run's output from all its attempts; with `follow`, keep printing until the run ends.

    Args:
        path: the folder of a run, or of a sweep.
        run: in a sweep, a run's id or a prefix of it.
        follow: also wait for a run that has not started.

    Raises:
        ConfigError: there is no such run, or it has no output.
    """
    run_dir, watcher = _find_run(path, run)
    output, offset = run_dir / LOGS_DIR / OUTPUT_LOG, 0
    with watching_reader() as reader_left:
        while follow and not watcher.poll().ended:
            offset = _print_from(output, offset)
            if reader_left():
                return 0
            time.sleep(FOLLOW_POLL_S)
    if not output.exists():
        output = _job_output(watcher.sweep, run_dir) or output
    if not output.exists() and not follow:
        why = "has kept no output" if (run_dir / STATUS_FILE).exists() else "has not started"
        raise ConfigError(f"{output}: not there yet; the run {why} (structlearn status {path})")
    _print_from(output, offset)
    return 0


def _find_run(path: Path, run: str | None) -> tuple[Path, RunWatcher]:
    if is_run_folder(path):
        if run is not None:
            raise ConfigError(f"{run}: {path} is the folder of a single run; leave the id out")
        return path, open_watcher(path)
    folder = SweepFolder.existing(path)
    known = folder.runs()
    if run is None and len(known) > 1:
        raise ConfigError(
            f"{path}: is a sweep of {len(known):,} runs; add the id of one, such as {next(iter(known))} "
            f"(structlearn status {path} lists them)"
        )
    name = resolve_run_id(known, run or "")
    return folder.run_dir(name), SweepWatcher(folder, name)


def _job_output(sweep: SweepFolder | None, run_dir: Path) -> Path | None:
    """Return the output of the run's job, which tells why it ended before the run began."""
    if sweep is None:
        return None
    _, job = newest_jobs(sweep.submissions()).get(run_dir.resolve().name, ("", ""))
    return find_job_log(sweep, job)


def _print_from(output: Path, offset: int) -> int:
    """Print what a file holds after an offset, if it exists; return the new offset."""
    if output.exists():
        with output.open("rb") as file:
            file.seek(offset)
            while text := file.read(1 << 16):
                os.write(1, text)
                offset += len(text)
    return offset
