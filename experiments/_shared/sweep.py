"""Run an experiment's sweeps on this machine, and keep their results in the experiment's ``results`` folder.

    python experiments/_shared/sweep.py FOLDER/FILE.yaml ...

Each file gives ``results/FILE.csv``, with one row per run. Runs on several ranks also give ``FILE-exchange.csv``, with
the messages of each rank; sparse runs give ``FILE-levels.csv`` and ``FILE-layers.csv``. Finished runs are skipped. If
this script is interrupted, its runs stop at a checkpoint and resume the next time.

With ``--records``, each run's whole record is kept instead, as ``results/FILE-INDEX-METHODS-xRANKS-seedN/record.h5``.
The runs then train one at a time with all cores, so that their times are comparable, and records that exist are kept.

Experiments that choose their sweeps in code import `run_sweep` from here.
"""

import argparse
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

from structlearn.analysis import load
from structlearn.analysis.experiment import save_measurements
from structlearn.analysis.plots.sparsity_levels import levels
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.clusters.backends import query_run_states
from structlearn.jobs.sweep.file.combinations import iter_combinations
from structlearn.jobs.sweep.file.expansion import load_sweep
from structlearn.jobs.sweep.file.sweep_section import Sweep
from structlearn.jobs.sweep.file.training_runs import SweepRun
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

sys.path.append(str(Path(__file__).resolve().parents[2]))

from experiments._shared.store_record import store_record

STRUCTLEARN = (sys.executable, "-m", "structlearn.jobs")
"""The ``structlearn`` command of this Python."""


def run_command(*arguments: str | Path) -> None:
    """Run a ``structlearn`` command."""
    subprocess.run([*STRUCTLEARN, *arguments], check=True)


def run_sweep(file: Path, folder: Path, *overrides: str, hours: float = 24.0) -> None:
    """Submit a sweep to this machine, and wait until no run is pending or running. SIGINT and SIGTERM cancel it."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    run_command("submit", file, "--cluster", "local", "--run_dir", folder, *overrides)
    deadline = time.monotonic() + 3600 * hours
    try:
        while any(state.kind in {"pending", "running"} for state in query_run_states(SweepFolder(folder))):
            if time.monotonic() > deadline:
                sys.exit(f"{folder}: not done after {hours:g} hours; start this again to resume")
            time.sleep(2)
    except BaseException:
        run_command("cancel", folder)
        raise
    run_command("status", folder)


def named_combinations(file: Path) -> dict[str, dict[str, Any]]:
    """Return the values that each run of a sweep sets, by the readable name under which its record is kept."""
    content = yaml_io.load_yaml(file)
    named, count_by_seed = {}, Counter[int]()
    for values in iter_combinations(Sweep(**content.get("sweep", {}))):
        methods = "-".join(str(value) for key, value in flatten_keys(values).items() if key.endswith(".name"))
        ranks = values.get("resources.ranks", content.get("resources", {}).get("ranks", 1))
        seed = values.get("seed", content.get("seed", 0))
        named[f"{file.stem}-{count_by_seed[seed]}-{methods}-x{ranks}-seed{seed}"] = values
        count_by_seed[seed] += 1
    return named


def named_runs(file: Path, folder: Path) -> dict[str, SweepRun]:
    """Return the resolved runs of a sweep in `folder`, by the same names. This needs their data on this machine."""
    return dict(zip(named_combinations(file), load_sweep(file, ["--run_dir", str(folder)]).runs, strict=True))


def keep_records(file: Path, folder: Path, results: Path) -> None:
    """Train a sweep unless all its records are in `results`, and copy the missing records of finished runs there."""
    absent = [name for name in named_combinations(file) if not (results / name / "record.h5").exists()]
    if not absent:
        return
    missing = {name: folder / run.id for name, run in named_runs(file, folder).items() if name in absent}
    try:
        run_command("submit", file, "--cluster", "debug", "--run_dir", folder)
    finally:
        for name, run_dir in missing.items():
            if read_status(run_dir).get("state") == "done":
                (results / name).mkdir(parents=True, exist_ok=True)
                store_record(run_dir / "record.h5", results / name / "record.h5")
                if not (link := folder.parent / name).exists():  # lets another file name this run's weights
                    link.unlink(missing_ok=True)
                    link.symlink_to(run_dir.relative_to(folder.parent))
    if unfinished := [name for name in missing if not (results / name / "record.h5").exists()]:
        sys.exit(f"{folder}: not done: {', '.join(unfinished)}; see structlearn status {folder}")


def keep_tables(name: str, folder: Path, results: Path, *, with_epochs: bool) -> None:
    """Write the records of a sweep as CSV files."""
    records = load(folder)
    runs = records.runs
    # Values that all runs share are in the sweep's file, and paths are specific to one machine.
    shared = [key for key in runs if str(key).startswith("config.") and runs[key].map(repr).nunique() == 1]
    frames = {name: runs.drop(columns=[*shared, "config.run_dir", "error"], errors="ignore")}
    if (runs["world_size"] > 1).any():
        frames[f"{name}-exchange"] = records.exchange
    if len(records.sparsity):
        frames |= {f"{name}-levels": levels(records), f"{name}-layers": records.sparsity}
    if with_epochs:
        frames[f"{name}-epochs"] = records.epochs
    save_measurements(frames, results)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", type=Path, nargs="+")
    parser.add_argument("--work", type=Path, default=Path("runs"), help="where the sweeps' folders go")
    parser.add_argument("--records", action="store_true", help="keep each run's record.h5 instead of CSV files")
    parser.add_argument("--time", action="store_true", help="measure the inference time of each run")
    parser.add_argument("--epochs", action="store_true", help="also keep FILE-epochs.csv, with a row for each epoch")
    parser.add_argument("--hours", type=float, default=24.0, help="longest wait for a sweep, without --records")
    arguments = parser.parse_args()
    if arguments.records and (arguments.time or arguments.epochs):
        parser.error("--time and --epochs add to the CSV files, which --records does not write")
    for file in arguments.files:
        folder, results = arguments.work / file.resolve().parent.name / file.stem, file.parent / "results"
        if arguments.records:
            keep_records(file, folder, results)
            continue
        run_sweep(file, folder, hours=arguments.hours)
        if arguments.time:
            run_command("evaluate", folder)
        keep_tables(file.stem, folder, results, with_epochs=arguments.epochs)


if __name__ == "__main__":
    try:
        main()
    except ConfigError as error:
        sys.exit(str(error))
