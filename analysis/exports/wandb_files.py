"""Offline runs of Weights & Biases, for `wandb sync`.

A child process writes them into a temporary folder. It has neither the user's settings for W&B nor their session, and
only the file of each run is kept: the library's logs name the machine and the user.
"""

import hashlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from structlearn.analysis.exports.history import HistoryPoint, LengthAxis, RunHistory, display_name, iter_histories
from structlearn.analysis.exports.wandb_run import ENVIRONMENT, WandbRun, project_name
from structlearn.analysis.load import Records

FILE_PATTERN: Final = "offline-run-*-structlearn_*/run-structlearn_*.wandb*"
_THREADS: Final = 8
"""Number of runs that are written at once. Much of a run's time is spent waiting for the library's service."""
_PROGRAM: Final = f"import sys, {__name__} as module; module.write_offline_runs(sys.stdin, sys.argv[1])"


def export_files(records: Records) -> Iterator[tuple[str, bytes]]:
    """Yield the name and content of each run's file. A run has the same id in every export.

    Raises:
        OSError: If the library fails or hangs.
    """
    runs = list(iter_histories(records))
    timeout_s = 120 + sum(10 + 0.05 * len(run.points) for run in runs)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        env = {name: value for name, value in os.environ.items() if not name.startswith("WANDB_")} | ENVIRONMENT
        env |= dict.fromkeys(("WANDB_DIR", "WANDB_CONFIG_DIR", "WANDB_CACHE_DIR", "WANDB_DATA_DIR"), scratch)
        env |= {"WANDB_MODE": "offline", "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
        try:
            done = subprocess.run(
                [sys.executable, "-c", _PROGRAM, project_name(records.name)],
                input="\n".join(map(json.dumps, runs)).encode(),
                env=env, cwd=scratch, capture_output=True, timeout=timeout_s, check=False,
            )  # fmt: skip
        except subprocess.TimeoutExpired:
            raise OSError(f"wandb did not finish within {timeout_s:.0f} s") from None
        if done.returncode:
            last_line = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            raise OSError(f"wandb failed: {last_line or f'exit code {done.returncode}'}")
        folder = Path(scratch, "wandb")
        for file in sorted(folder.glob(FILE_PATTERN)):
            yield file.relative_to(folder).as_posix(), file.read_bytes()


def write_offline_runs(lines: Iterator[str], project: str) -> None:
    """Write histories, each a line of JSON, to `wandb/` in the working directory. The child process calls this."""
    import wandb

    def write_run(line: str) -> None:
        run = RunHistory(*json.loads(line))
        name = "structlearn_" + hashlib.sha256(f"{run.run_id} {run.name}".encode()).hexdigest()[:16]
        run = run._replace(points=[HistoryPoint(*point) for point in run.points])
        offline = WandbRun(
            Path.cwd(),
            id=name,
            name=display_name(run.name, run.variant),
            group=run.variant or None,
            project=project,
            settings={"host": ""},
        )
        offline.set_config(run.settings)
        offline.add_points(run.points, now - run.seconds, LengthAxis(*run.length_axis) if run.length_axis else None)
        offline.finish(run)

    now = time.time()
    wandb.setup()
    with ThreadPoolExecutor(_THREADS) as pool:
        list(pool.map(write_run, lines))
    wandb.teardown()
