"""``structlearn logs``: print or follow the output of a run of a sweep."""

import os
import time
from pathlib import Path
from typing import Final

from structlearn.hpc.errors import ConfigError
from structlearn.hpc.run_folder import LOGS_DIR
from structlearn.jobs.clusters.backends import query_run_states
from structlearn.jobs.commands.cancel import SLURM_POLL_S
from structlearn.jobs.sweep.attempts import read_attempts
from structlearn.jobs.sweep.log_tail import OUTPUT_LOG
from structlearn.jobs.sweep.run_states import find_job_log, newest_jobs
from structlearn.jobs.sweep.sweep_folder import SweepFolder, resolve_run_id

FOLLOW_POLL_S: Final = 1.0
"""Seconds between two polls of a followed log."""


def print_logs(path: Path, run: str, *, follow: bool) -> int:
    """Print the output of a run's ranks from all its attempts; with `follow`, keep printing until the run ends.

    Raises:
        ConfigError: the folder contains no sweep, or not this run, or the run has no output yet.
    """
    folder = SweepFolder.existing(path)
    known = folder.runs()
    run_dir = folder.run_dir(resolve_run_id(known, run))
    output = run_dir / LOGS_DIR / OUTPUT_LOG
    if not output.exists() and not follow:
        _, job = newest_jobs(folder.submissions()).get(run_dir.name, ("", ""))
        output = find_job_log(folder, job) or output  # its job ended before the run began
    if not output.exists() and not follow:
        raise ConfigError(f"{output}: not there yet; the run has not started (structlearn status {path})")
    offset, finished = 0, not follow
    pause, due, seen_attempts = FOLLOW_POLL_S, 0.0, 0
    while True:
        if output.exists():
            with output.open("rb") as file:
                file.seek(offset)
                while text := file.read(1 << 16):
                    os.write(1, text)
                    offset += len(text)
        if finished:
            return 0
        time.sleep(FOLLOW_POLL_S)
        if (attempts := len(read_attempts(run_dir))) != seen_attempts:  # an attempt has ended, so its job may end soon
            pause, due, seen_attempts = FOLLOW_POLL_S, 0.0, attempts
        if time.monotonic() >= due:  # back off: squeue's manual warns against polling
            states = {state.id: state.kind for state in query_run_states(folder)}
            finished = states.get(run_dir.name) not in {"pending", "running"}  # then read the last output once more
            pause, due = min(2 * pause, SLURM_POLL_S), time.monotonic() + pause
