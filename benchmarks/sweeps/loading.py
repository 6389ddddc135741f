"""Time to load 10,000 runs and to report 500, from their folders and from a collected file.

    python -m benchmarks.sweeps.loading [--runs 10000] [--reported 500] [--epochs 20] [--folder DIR]

Seconds by the clock of a whole process, with its imports; nothing is kept between two loads but the system's cache of
files. "From disk" empties that cache of the files' contents first. "HDF5 alone" ignores the packed copies, and reads
records as it must read those that have none.

The runs are a made-up random search, written by the code that writes real records. No two have the same configuration
or values, and every fourth prunes. 10,000 take five minutes to make and 1 GB of disk. `--folder` keeps them for the
next call, which resumes if this one is interrupted.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.measure import interleave, make_parser, publish_table
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import config_to_yaml, validate_config
from structlearn.hpc.files.record import COLUMNS, Record
from structlearn.jobs.sweep.state.sweep_folder import RUNS_FILE, SweepFolder

LOAD = "import sys; from structlearn.analysis import load; load(sys.argv[1], strict=True)"
HDF5_ALONE = "from structlearn.analysis.records import storage; storage.PACKED_MAGIC = b'another'; "


def drawn(rng: np.random.Generator, epochs: int) -> dict[str, Any]:
    """Return the settings of a run."""
    return {
        "epochs": epochs,
        "data": {"name": "digits", "batch_size": int(rng.choice([16, 32, 64]))},
        "model": {"name": "mlp", "widths": rng.integers(16, 512, 2).tolist(), "dropout": rng.uniform(0, 0.5)},
        "optimizer": {
            "name": str(rng.choice(["sgd", "adam"])),
            "lr": 10 ** rng.uniform(-4, 0),
            "weight_decay": 10 ** rng.uniform(-6, -2),
        },
        "pruning": {"name": "shrinknets" if rng.random() < 0.25 else "none"},
    }


def measured(rng: np.random.Generator, settings: dict[str, Any]) -> Record:
    """Return a record whose curves depend on the settings, with noise."""
    record, widths = Record(), settings["model"]["widths"]
    lr, seconds = settings["optimizer"]["lr"], 0.0
    for epoch in range(1, settings["epochs"] + 1):
        if settings["pruning"]["name"] != "none":
            widths = [max(1, int(width * rng.uniform(0.9, 1))) for width in widths]
            record.structure.append({"features.1": widths[0], "features.4": widths[1]}, "pruning", f"{epoch:016x}", 0)
        phases = {phase: rng.uniform(0.01, 0.1) for phase in COLUMNS["profile"]}
        seconds += sum(phases.values())
        error = 0.3 / epoch + 0.05 * (np.log10(lr) + 2) ** 2 + 0.3 / (2 + min(widths)) ** 0.5
        errors = {name: error * rng.uniform(0.9, 1.1) for name in COLUMNS["epochs"]}
        row = {name: 1 - each if name.endswith("accuracy") else 3 * each for name, each in errors.items()}
        size = 65 * widths[0] + (widths[0] + 11) * widths[1] + 10
        row |= {"epoch": epoch, "step": 40 * epoch, "seconds": seconds, "parameters": size, "lr": lr}
        record["epochs"].append(**row)
        record["profile"].append(**phases)
    record["exchange"].append(**dict.fromkeys(COLUMNS["exchange"], 0) | {"mass": 1})
    return record


def write_run(run_dir: Path, number: int, epochs: int) -> None:
    """Write the folder of a run that is done, with its record last."""
    rng = np.random.default_rng(number)
    settings = drawn(rng, epochs)
    config, record = validate_config({**settings, "run_dir": str(run_dir)}), measured(rng, settings)
    for name in ("logs", "checkpoints/step-1", "checkpoints/step-2"):
        (run_dir / name).mkdir(parents=True, exist_ok=True)
    last, text = record["epochs"].last(), config_to_yaml(config)
    about = {"run_id": compute_run_id(config), "world_size": 1, "state": "done", "ended_by": "epochs"}
    ms = (0.02 + last["parameters"] * 2e-7) * rng.uniform(0.9, 1.1)
    inference = {"epochs": epochs, "device": "CPU", "ms": ms, "batch": 256, "batch_ms": 30 * ms}
    (run_dir / "config.yaml").write_text(text)
    (run_dir / "status.json").write_text(json.dumps(about | last | {"epochs": epochs}, indent=1))
    (run_dir / "inference.json").write_text(json.dumps(inference))
    versions = json.dumps({"python": sys.version.split()[0], "numpy": np.__version__})
    record.write(run_dir / "record.h5", about | {"config": text, "versions": versions, "failed": "", "outputs": 10})


def list_entry(number: int, epochs: int) -> dict[str, Any]:
    """Return a run's entry in the list of the sweep. A label without values would be read as a variant's name."""
    lr = drawn(np.random.default_rng(number), epochs)["optimizer"]["lr"]
    return {"label": f"lr={lr:.3g}", "values": {"optimizer.lr": lr}, "resources": {"ranks": 1}}


def sweep(folder: Path, runs: int, epochs: int) -> dict[str, Path]:
    """Return the folder of a sweep and its collected file; make what is not there."""
    made, file = SweepFolder(folder / f"{runs}x{epochs}"), folder / f"{runs}x{epochs}.h5"
    if not file.exists():
        names = [f"{number * 0x9E3779B97F4B % 16**12:012x}" for number in range(runs)]
        for number, name in enumerate(names):
            if not (made.run_dir(name) / "record.h5").exists():
                write_run(made.run_dir(name), number, epochs)
        made.metadata.mkdir(exist_ok=True)
        entries = {name: list_entry(number, epochs) for number, name in enumerate(names)}
        (made.metadata / RUNS_FILE).write_text(json.dumps({"runs": entries}))
        print(f"collect of {runs:,} runs: {clock('-m', 'structlearn.jobs', 'collect', made.path):.1f} s", flush=True)
    return {"folders": made.path, "collected file": file}


def clock(*words: object) -> float:
    """Return the seconds that Python takes with these arguments."""
    start = time.perf_counter()
    subprocess.run([sys.executable, "-P", *map(str, words)], stdout=subprocess.PIPE, check=True, timeout=3600)
    return time.perf_counter() - start


def from_disk(source: Path) -> float:
    """Return the seconds of a load whose files the system does not hold in memory."""
    for path in [source] if source.is_file() else source.glob("*/*.*"):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return clock("-c", LOAD, source)


def main() -> None:
    options = make_parser(__doc__, 3)
    options.add_argument("--runs", type=int, default=10_000, help="runs to load; 0: none")
    options.add_argument("--reported", type=int, default=500, help="runs to report and to read by HDF5 alone; 0: none")
    options.add_argument("--epochs", type=int, default=20)
    options.add_argument("--folder", type=Path)
    given = options.parse_args()
    if min(given.runs, given.reported) < 0 or min(given.epochs, given.rounds) < 1:
        options.error("--runs and --reported are at least 0, --epochs and --rounds at least 1")
    lines = ["| | runs | folders, s | collected file, s |", "|---|---|---|---|"]
    with tempfile.TemporaryDirectory() as name:
        for what, runs, measure in (
            ("load, from disk", given.runs, from_disk),
            ("load", given.runs, partial(clock, "-c", LOAD)),
            ("load", given.reported, partial(clock, "-c", LOAD)),
            ("load, HDF5 alone", given.reported, partial(clock, "-c", HDF5_ALONE + LOAD)),
            ("report", given.reported, partial(clock, "-m", "structlearn.jobs", "report", "--out", f"{name}/report")),
        ):
            if runs:
                sources = sweep(given.folder or Path(name), runs, given.epochs)
                found = interleave({side: partial(measure, path) for side, path in sources.items()}, given.rounds)
                cells = [f"{statistics.median(each):.1f} [{min(each):.1f}, {max(each):.1f}]" for each in found.values()]
                lines.append(f"| {what} | {runs:,} | {' | '.join(cells)} |")
                print(lines[-1], file=sys.stderr, flush=True)
    publish_table("loading", f"Runs of {given.epochs} epochs: median [least, most] of {given.rounds} round(s)", lines)


if __name__ == "__main__":
    main()
