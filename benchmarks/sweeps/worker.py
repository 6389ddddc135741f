"""A sweep of short runs on this machine, from ``submit`` to the end of its last run, over their training alone.

Training is the time in steps that the runs' own records hold, divided by the number of cores: start-up, evaluation and
checkpoints all count against the sweep.
"""

import argparse
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import h5py

from benchmarks.measure import publish_table
from structlearn.hpc.config import yaml_io
from structlearn.hpc.run_folder import RECORD_FILE, read_status
from structlearn.jobs.clusters.local_slots import usable_cores
from structlearn.jobs.sweep.state.attempts import read_attempts
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


def _in_steps(run_dir: Path) -> float:
    with h5py.File(run_dir / RECORD_FILE) as record:
        parts = ("data", "forward", "backward", "optimizer", "exchange")
        return float(sum(record["profile"][part][...].sum() for part in parts))


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=200)
    parser.add_argument("--epochs", type=int, default=115, help="of digits; choose so many that they take 5 s")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
        folder, file = SweepFolder(Path(name, "runs")), Path(name, "sweep.yaml")
        values = {"run_dir": str(folder.path), "epochs": given.epochs, "sweep": {"seeds": list(range(given.runs))}}
        file.write_text(yaml_io.dump_yaml(values | {"optimizer": {"name": "sgd"}}))
        began = time.time()
        subprocess.run([sys.executable, "-m", "structlearn.jobs", "submit", file, "--cluster", "local"], check=True)
        run_dirs = [folder.run_dir(run) for run in folder.runs()]
        for run_dir in run_dirs:
            until = time.monotonic() + 600
            while not read_attempts(run_dir) and time.monotonic() < until:
                time.sleep(1)
            if read_status(run_dir).get("state") != "done":
                sys.exit(f"{run_dir} is not done: {read_attempts(run_dir)}")
        whole = max(read_attempts(run_dir)[-1].ended for run_dir in run_dirs) - began
        training = sum(map(_in_steps, run_dirs))
        time.sleep(2)  # the runner writes its last words
    lines = [
        "| runs | training of a run, s | the sweep, s | over training alone |",
        "|---|---|---|---|",
        f"| {given.runs} | {training / given.runs:.2f} | {whole:.0f} | {whole * len(usable_cores()) / training:.3f} |",
    ]
    publish_table("worker", "A sweep of short runs on one machine", lines)


if __name__ == "__main__":
    main()
