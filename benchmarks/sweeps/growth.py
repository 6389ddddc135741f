"""How time and memory of ``status``, ``collect`` and ``report`` grow with ten times the runs, or the epochs.

    python -m benchmarks.sweeps.growth [--runs 1000] [--epochs 1000] [--only status] [--folder DIR]

Whole commands, each in a process of its own: CPU seconds, and the peak of resident memory. Each is measured at a
hundredth of the size, at a tenth, and at the size. Growth is the cost of one more run (or epoch) between the last two
sizes over that between the first two, so that start-up does not count: 1 is linear, 10 quadratic. It is left out
where the first difference is too small to be measured.

Records are copies of a real run's, with five seeds for each learning rate; every sixth run has stopped. A sweep of
100,000 runs takes 3 GB of disk, and its collected file 2 GB. `--folder` keeps the sweeps for the next call. The
records have no packed copy, which is the slow case; `loading.py` measures those that have one.
"""

import io
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict
from pathlib import Path

import h5py
import numpy as np

from benchmarks.measure import make_parser, publish_table
from structlearn.jobs.sweep.state.attempts import ATTEMPTS_FILE, Attempt
from structlearn.jobs.sweep.state.sweep_folder import RUNS_FILE, Submission, SweepFolder

COMMANDS = ("status", "collect", "report")
SEEDS, USUAL_EPOCHS, USUAL_RUNS = 5, 10, 100
LEAST = (0.2, 2.0)
"""Smallest differences, in seconds and MB, from which growth is computed."""
# The peak in getrusage would be the parent's, if that is larger.
MEASURED = """
import atexit, re, sys, time
peak = lambda: int(re.search(r"VmHWM:\\s*(\\d+)", open("/proc/self/status").read())[1]) * 1024 / 1e6
atexit.register(lambda: print(time.process_time(), peak(), file=sys.stderr))
from structlearn.jobs.cli import main
main()
"""


def cost(*words: object) -> list[float]:
    """Return the CPU seconds and the MB of a command."""
    line = [sys.executable, "-P", "-c", MEASURED, *map(str, words)]
    done = subprocess.run(line, capture_output=True, text=True, check=False, timeout=4 * 3600)
    if done.returncode != (words[0] == "collect") or not done.stdout:  # collect names the runs that have stopped
        sys.exit(done.stderr)
    return [float(number) for number in done.stderr.split()[-2:]]


def stretched(record: Path, epochs: int) -> bytes:
    """Return a copy of a one-epoch record, extended to the given number of epochs."""
    memory, epoch = io.BytesIO(), np.arange(1, epochs + 1)
    with h5py.File(record) as old, h5py.File(memory, "w", libver=("v110", "v110")) as new:
        new.attrs.update({**old.attrs, "answer_epoch": epochs})
        old.copy("exchange", new)
        for group in ("epochs", "profile"):
            for name, column in old[group].items():
                power = 1 if name in {"epoch", "step", "seconds"} else -0.5 if name.endswith("loss") else 0
                new.create_dataset(f"{group}/{name}", data=column[0] * epoch**power, fletcher32=True)
    return memory.getvalue()


def sweep(folder: Path, runs: int, epochs: int) -> Path:
    """Return the folder of a sweep; make it, unless it is there."""
    real, made = folder / "real", SweepFolder(folder / f"{runs}x{epochs}")
    if (made.metadata / RUNS_FILE).exists():
        return made.path
    if not (real / "record.h5").exists():
        cost("train", "--run_dir", real, "--epochs", 1, "--optimizer", "{name: sgd, lr: 0.02}", "--json")
    shutil.rmtree(made.path, ignore_errors=True)
    made.logs.mkdir(parents=True)
    record, config = stretched(real / "record.h5", epochs), (real / "config.yaml").read_text()
    status, entries = json.loads((real / "status.json").read_text()), {}
    for number in range(runs):
        name, state = f"{number * 0x9E3779B97F4B % 16**12:012x}", "stopped" if number % 6 == 5 else "done"
        rate, seed = (number // SEEDS + 1) / 1000, number % SEEDS
        own = config.replace("seed: 0", f"seed: {seed}").replace("lr: 0.02", f"lr: {rate}").replace(str(real), name)
        memory, run_dir = io.BytesIO(record), made.run_dir(name)
        with h5py.File(memory, "r+") as file:
            file.attrs.update(config=np.bytes_(own), state=np.bytes_(state))
        run_dir.mkdir()
        (run_dir / ".lock").touch()
        (run_dir / "record.h5").write_bytes(memory.getvalue())
        (run_dir / "config.yaml").write_text(own)
        (run_dir / "status.json").write_text(json.dumps(status | {"state": state}, indent=1))
        (run_dir / ATTEMPTS_FILE).write_text(json.dumps(asdict(Attempt(name, 0.0, time.time(), 0, state))) + "\n")
        entries[name] = {"label": f"lr={rate} seed={seed}", "resources": {"ranks": 1}}
    made.append_submission(Submission(time.time(), "debug", {name: [name] for name in entries}))
    (made.metadata / RUNS_FILE).write_text(json.dumps({"runs": entries}))
    return made.path


def row(command: str, what: str, sweeps: list[Path], rounds: int) -> str:
    """Return a line of the table: a command on three sweeps, each ten times the one before."""
    found: dict[Path, list[list[float]]] = {path: [] for path in sweeps}
    for path in sweeps * rounds:
        found[path].append(cost(command, path, *(["--out", f"{path}-report"] if command == "report" else [])))
    cells = [command, what]
    for place, least in enumerate(LEAST):
        small, usual, large = (statistics.median(each[place] for each in costs) for costs in found.values())
        growth = f"{(large - usual) / (usual - small) / 10:.2f}" if usual - small >= least else ""
        cells += [f"{small:.1f}, {usual:.1f}, {large:.1f}", f"{large / usual:.1f}", growth]
    return f"| {' | '.join(cells)} |"


def main() -> None:
    options = make_parser(__doc__, 1)
    options.add_argument("--runs", type=int, default=1000, help="a multiple of 1,000; 0: runs are not varied")
    options.add_argument("--epochs", type=int, default=1000, help="a multiple of 1,000; 0: epochs are not varied")
    options.add_argument("--only", nargs="+", choices=COMMANDS, default=COMMANDS)
    options.add_argument("--folder", type=Path)
    given = options.parse_args()
    if any(size < 0 or size % 1000 for size in (given.runs, given.epochs)):
        options.error("--runs and --epochs are multiples of 1,000")
    lines = ["| command | up to | CPU, s | last over middle | growth | memory, MB | last over middle | growth |"]
    lines.append("|---" * 8 + "|")
    ladders = (
        [(given.runs // part, USUAL_EPOCHS) for part in (100, 10, 1)],
        [(USUAL_RUNS, given.epochs // part) for part in (100, 10, 1)],
    )
    with tempfile.TemporaryDirectory() as name:
        for sizes in (each for each in ladders if all(each[-1])):
            sweeps = [sweep(given.folder or Path(name), *size) for size in sizes]
            for command in given.only:
                lines.append(row(command, "{:,} runs of {:,} epochs".format(*sizes[-1]), sweeps, given.rounds))
                print(lines[-1], file=sys.stderr, flush=True)
    publish_table("growth", f"A hundredth of the size, a tenth, and the size: median of {given.rounds} round(s)", lines)


if __name__ == "__main__":
    main()
