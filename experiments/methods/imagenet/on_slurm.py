"""Rehearse the ImageNet example on Imagenette, then train it as an array on a local SLURM, and preempt it once.

    python -m experiments.methods.imagenet.on_slurm PACKED_FILE RUN_DIR [--rehearse-only] [--set KEY=VALUE]

It needs what tests/slurm needs. The two nodes have one CPU each, so one job runs at a time.
"""

import argparse
import json
import subprocess
import sys
import time
from pathlib import Path

import pandas as pd

from structlearn.analysis.experiment import publish_results
from structlearn.hpc.run_folder import read_status
from structlearn.jobs.commands.rehearse import format_report
from structlearn.jobs.sweep.state.attempts import read_attempts
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from tests.slurm.cluster import Cluster

RESULTS = Path(__file__).parent / "results"
EXAMPLE = Path(__file__).parents[3] / "examples" / "imagenet" / "sweep.yaml"
AUTO = {"optimizer": {"name": "auto"}, "schedule": {"name": "constant"}}
VARIANTS = {
    "SGD": {},
    "Alrao": {"optimizer": {"name": "alrao", "weight_decay": 1e-4, "decay": "weights"}},
    "ScaLP": AUTO | {"pruning": {"name": "scalp", "target": {"flops": 0.5}}},
    "SHADE": {"regularizers": [{"name": "shade", "strength": "auto"}]},
    "auto + budget": AUTO | {"pruning": {"name": "budget", "flops": 0.5}},
}
UNTUNED = {
    "sweep.tuning": "null",
    "sweep.exclude": "[]",
    "sweep.variants": json.dumps(VARIANTS),
    "sweep.grid": "{exchange: [{name: sync}, {name: local_sgd}, {name: async_mean}]}",
}
OVERRIDES = UNTUNED | {
    "epochs": 8,
    "sweep.seeds": 1,
    "model": "{name: resnet18, width: 0.25, stem: imagenet}",
    "optimizer.lr": 0.1,
    "data.size": 64,
    "data.batch_size": 32,
    "data.augment.crop": 0.35,
    "data.validation": 0.05,
    "compute.device": "cpu",
    "compute.precision": "float32",
    "compute.tf32": "null",
    "compute.cudnn_benchmark": "false",
    "compute.compile": "false",
    "resources.partition": "low",
    "resources.ranks": 2,
    "resources.gpus_per_rank": 0,
    "resources.cpus_per_rank": 1,
    "resources.mem_gb": 3,
    "resources.timeout_min": 60,
}
TIMEOUT_S = 3 * 3600


def submit(cluster: Cluster, *arguments: str) -> dict:
    """Return the JSON of ``structlearn submit`` for the example."""
    command = [sys.executable, "-m", "structlearn.jobs", "submit", str(EXAMPLE), "--json", *arguments]
    done = subprocess.run(command, env=cluster.env(), stdout=subprocess.PIPE, timeout=TIMEOUT_S, check=False)
    return json.loads(done.stdout)


def preempt(cluster: Cluster, folder: SweepFolder) -> None:
    """Take both nodes from the first run of `budget`, while it is between two cuts."""
    run = next(run for run in folder.runs().values() if "budget" in run.label)
    cluster.wait(lambda: read_status(folder.run_dir(run.id)).get("epoch"), "budget has not begun", TIMEOUT_S)
    cluster.sbatch("sleep 2", "--partition=high", "--nodes=2")


def train(cluster: Cluster, folder: SweepFolder, overrides: list[str]) -> None:
    """Submit the array, preempt it, and wait for its end."""
    began = time.monotonic()
    submit(cluster, "--cluster=slurm", *overrides)
    preempt(cluster, folder)
    while cluster.run("squeue", "--noheader") and time.monotonic() - began < TIMEOUT_S:
        time.sleep(5)
    print(f"the array took {time.monotonic() - began:.0f} s")


def compare_times(rehearsal: dict, folder: SweepFolder) -> pd.DataFrame:
    """Return each run's expected seconds, and those from the launches to the exits of its ranks."""
    rows = []
    for kind, run in zip(rehearsal["kinds"], folder.runs().values(), strict=True):
        run_dir = folder.run_dir(run.id)
        attempts = read_attempts(run_dir)
        rows.append(
            {
                "run": kind["label"],
                "launches": ", ".join(attempt.how for attempt in attempts),
                "expected s": round(3600 * kind["hours"]),
                "taken s": round(sum(attempt.ended - attempt.began for attempt in attempts)),
                "expected kB": kind["disk_bytes"] // 1000,
                "taken kB": sum(path.stat().st_size for path in run_dir.rglob("*") if path.is_file()) // 1000,
            }
        )
    total = {"run": "all", "launches": "", **pd.DataFrame(rows).sum(numeric_only=True)}
    table = pd.DataFrame([*rows, total])
    table.insert(4, "error", (table["expected s"] / table["taken s"] - 1).map("{:+.0%}".format))
    return table


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("images", type=Path)
    parser.add_argument("run_dir", type=Path)
    parser.add_argument("--rehearse-only", action="store_true")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a further override")
    given = parser.parse_args()
    further = [f"--{override}" for override in given.set]
    values = OVERRIDES | {"data.root": given.images.absolute(), "run_dir": given.run_dir.absolute()}
    overrides = [*(f"--{key}={value}" for key, value in values.items()), *further]
    folder = SweepFolder(given.run_dir)
    RESULTS.mkdir(exist_ok=True)
    with Cluster(cpus=1) as cluster:
        began = time.monotonic()
        rehearsal = submit(cluster, "--rehearse", *overrides)
        print(format_report(rehearsal), f"the rehearsal took {time.monotonic() - began:.0f} s", sep="\n", flush=True)
        if given.rehearse_only or rehearsal["failed"]:
            return
        (RESULTS / "imagenette_rehearsal.txt").write_text(format_report(rehearsal | {"folder": "RUN_DIR"}) + "\n")
        train(cluster, folder, overrides)
    publish_results({"times": compare_times(rehearsal, folder)}, {}, RESULTS)


if __name__ == "__main__":
    main()
