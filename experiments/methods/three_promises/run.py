"""Run both sides over the slow link, with three seeds. It resumes, and skips what is done."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil
import yaml

HERE: Final = Path(__file__).resolve().parent
sys.path.append(str(HERE.parents[2]))

from experiments._shared.limited_link import loopback_bytes, on_two_ranks, over_link  # noqa: E402
from structlearn.analysis.resumable_csv import ResumableCsv  # noqa: E402

SEEDS: Final = (1, 2, 3)
RATES: Final = (0.0003, 0.001, 0.003, 0.01, 0.03)
MBIT: Final = 65
NARROW_WIDTH: Final = 0.305
"""The factor on all widths that gives the most FLOPs within the budget of ours.yaml."""
KILL_FRACTION: Final = 7 / 12
"""Of the steps; halfway between two checkpoints."""
DEADLINE_S: Final = 1800
POLL_S: Final = 0.05
KEY: Final = ("side", "setting", "seed", "lr", "mbit")
COLUMNS: Final = (*KEY, "valid", "test", "parameters", "seconds", "training_seconds", "killed_after_s", "megabytes")


class Ended(NamedTuple):
    """What a command took and printed."""

    seconds: float
    megabytes: float
    output: str


def kill_with_descendants(pid: int) -> None:
    """Send SIGKILL to a process and all its descendants."""
    parent = psutil.Process(pid)
    for process in [*parent.children(recursive=True), parent]:
        with suppress(psutil.NoSuchProcess):
            process.kill()


def run_command(command: list[str], mbit: int, kill_at: Path | None = None) -> Ended:
    """Run a command over a link of its own until it ends, or kill it once the file `kill_at` exists."""
    path = os.pathsep.join([str(HERE), str(HERE.parents[2]), *filter(None, [os.environ.get("PYTHONPATH")])])
    start, sent = time.perf_counter(), 0
    with tempfile.TemporaryFile("w+") as output:
        with subprocess.Popen(
            over_link(command, mbit), stdout=output, env=os.environ | {"PYTHONPATH": path}
        ) as process:
            try:
                while process.poll() is None and not (kill_at and kill_at.exists()):
                    if time.perf_counter() - start > DEADLINE_S:
                        raise subprocess.TimeoutExpired(command, DEADLINE_S)
                    with suppress(OSError):  # it has just ended, and its counter with it
                        sent = loopback_bytes(process.pid)
                    time.sleep(POLL_S)
            finally:
                if process.poll() is None:
                    kill_with_descendants(process.pid)
        if process.returncode != (-9 if kill_at else 0):
            raise subprocess.CalledProcessError(process.returncode, command)
        output.seek(0)
        return Ended(round(time.perf_counter() - start, 2), round(sent / 1e6, 2), output.read())


def our_command(options: argparse.Namespace, seed: int, folder: Path) -> list[str]:
    """Return the command that starts structlearn's run, and resumes it."""
    marker = {"name": "marker:MarkStep", "step": round(KILL_FRACTION * options.steps), "file": str(folder / "kill")}
    keys = {
        "run_dir": folder / "run", "seed": seed, "steps": options.steps, "data.folder": options.data,
        "callbacks": json.dumps([marker]), "ranks": 2, "progress": "plain",
    }  # fmt: skip
    words = [word for key, value in keys.items() for word in (f"--{key}", str(value))]
    return [
        sys.executable,
        "-m",
        "structlearn.jobs",
        "train",
        str(HERE / "ours.yaml"),
        "--json",
        *words,
        *options.set.split(),
    ]


def train_ours(options: argparse.Namespace, seed: int) -> dict[str, Any]:
    """Start the run, kill it, and give the same command again. Return the totals of both."""
    with tempfile.TemporaryDirectory() as folder:
        command = our_command(options, seed, Path(folder))
        killed = run_command(command, options.mbit, Path(folder) / "kill")
        resumed = run_command(command, options.mbit)
    summary = json.loads(resumed.output)
    return {
        **{part: round(100 * summary[f"{part}_accuracy"], 2) for part in ("valid", "test")},
        "parameters": summary["parameters"],
        "seconds": round(killed.seconds + resumed.seconds, 2),
        "killed_after_s": killed.seconds,
        "megabytes": round(killed.megabytes + resumed.megabytes, 2),
    }


def train_usual(options: argparse.Namespace, seed: int, rates: list[float], mbit: int) -> list[dict[str, Any]]:
    """Train the narrow model at each rate, in one command. A single run also gets the command's time and traffic."""
    with tempfile.TemporaryDirectory() as folder:
        arguments = options.data, Path(folder) / "store", options.steps, options.batch_size, NARROW_WIDTH, seed, *rates
        ended = run_command(on_two_ranks(HERE / "usual.py", *arguments), mbit)
    totals = {"seconds": ended.seconds, "megabytes": ended.megabytes} if len(rates) == 1 else {}
    key = {"side": "usual", "seed": seed, "mbit": mbit}
    return [key | json.loads(line) | totals for line in ended.output.splitlines()]


def complete_usual(options: argparse.Namespace, seed: int, table: ResumableCsv) -> None:
    """Try all rates without a limit, and then time the best ones over the link."""
    if missing := [lr for lr in RATES if not table.has("usual", "", seed, lr, 0)]:
        table.append(*train_usual(options, seed, missing, 0))
    tried = [row for row in table if (row["side"], row["seed"], row["mbit"]) == ("usual", str(seed), "0")]
    for row in sorted(tried, key=lambda row: -float(row["valid"]))[: options.timed]:
        if not table.has("usual", "", seed, row["lr"], options.mbit):
            table.append(*train_usual(options, seed, [float(row["lr"])], options.mbit))


def parse_options() -> argparse.Namespace:
    """Return the command line's options, and the batch size of ours.yaml."""
    ours = yaml.safe_load((HERE / "ours.yaml").read_text(encoding="utf-8"))
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("--results", type=Path, default=HERE / "results")
    parser.add_argument("--sides", nargs="+", choices=("ours", "usual"), default=["ours", "usual"])
    parser.add_argument("--seeds", nargs="+", type=int, default=list(SEEDS))
    parser.add_argument("--mbit", type=int, default=MBIT)
    parser.add_argument("--steps", type=int, default=ours["steps"], help="another number needs another --results")
    parser.add_argument("--timed", type=int, default=1, help="how many of a seed's five usual runs are timed")
    parser.add_argument("--set", default="", help="keys for a variant of ours, such as --set='--exchange.name sync'")
    parser.set_defaults(batch_size=ours["data"]["batch_size"])
    return parser.parse_args()


def main() -> None:
    """Run what is missing."""
    options = parse_options()
    table = ResumableCsv(options.results / "runs.csv", COLUMNS, KEY)
    for seed in options.seeds:
        key = ("ours", options.set, seed, None, options.mbit)
        if "ours" in options.sides and not table.has(*key):
            table.append(dict(zip(KEY, key, strict=True)) | train_ours(options, seed))
        if "usual" in options.sides:
            complete_usual(options, seed, table)
        print(f"seed {seed} is done", flush=True)


if __name__ == "__main__":
    main()
