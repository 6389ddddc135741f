"""Submit an experiment's sweeps to this machine, wait for them, and keep their records as csv.

    python experiments/sweep.py experiments/NAME/FILE.yaml ...

Each file gives ``results/FILE.csv`` beside it, with a row for each run. What is done is not made again. If this script
is interrupted, its runs stop at a checkpoint, and go on the next time. Runs of several ranks also give
``results/FILE-exchange.csv``, with the messages of each rank; sparse ones ``FILE-levels.csv`` and ``FILE-layers.csv``.
"""

import argparse
import signal
import subprocess
import sys
import time
from pathlib import Path

from structlearn.analysis import load
from structlearn.analysis.experiment import save_measurements
from structlearn.analysis.plots.sparsity_levels import levels
from structlearn.jobs.clusters.backends import query_run_states
from structlearn.jobs.sweep.sweep_folder import SweepFolder


def command(*words: str | Path) -> None:
    """Run a command of structlearn."""
    subprocess.run([sys.executable, "-m", "structlearn.jobs", *words], check=True)


def make(file: Path, folder: Path, hours: float, *overrides: str) -> None:
    """Submit a sweep, and return when none of its runs waits or trains."""
    command("submit", file, "--cluster", "local", "--run_dir", folder, *overrides)
    until = time.monotonic() + 3600 * hours
    try:
        while any(state.kind in {"pending", "running"} for state in query_run_states(SweepFolder(folder))):
            if time.monotonic() > until:
                sys.exit(f"{folder}: not done after {hours:g} hours; start this again to go on")
            time.sleep(2)
    except BaseException:
        command("cancel", folder)
        raise
    command("status", folder)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", type=Path, nargs="+")
    parser.add_argument("--work", type=Path, default=Path("runs"), help="where the sweeps' folders go")
    parser.add_argument("--time", action="store_true", help="measure the inference time of each run")
    parser.add_argument("--epochs", action="store_true", help="also keep FILE-epochs.csv, with a row for each epoch")
    parser.add_argument("--hours", type=float, default=24.0, help="longest wait for a sweep")
    given = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    for file in given.files:
        folder = given.work / file.resolve().parent.name / file.stem
        make(file, folder, given.hours)
        if given.time:
            command("evaluate", folder)
        records = load(folder)
        runs = records.runs
        # What all runs share stands in the file, and paths are those of one machine.
        shared = [key for key in runs if str(key).startswith("config.") and runs[key].map(repr).nunique() == 1]
        frames = {file.stem: runs.drop(columns=[*shared, "config.run_dir", "error"], errors="ignore")}
        if (runs["world_size"] > 1).any():
            frames[f"{file.stem}-exchange"] = records.exchange
        if len(records.sparsity):
            frames |= {f"{file.stem}-levels": levels(records), f"{file.stem}-layers": records.sparsity}
        save_measurements(
            frames | ({f"{file.stem}-epochs": records.epochs} if given.epochs else {}), file.parent / "results"
        )


if __name__ == "__main__":
    main()
