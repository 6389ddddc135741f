"""Rehearse the ImageNet example at ImageNet's counts, on two simulated GPUs and a local SLURM.

    python -m experiments.methods.imagenet.true_counts PACKED_FILE RUN_DIR [--all] [--set KEY=VALUE]

PACKED_FILE holds the images of generate.py. It needs what tests/slurm and ``pytest --device cuda`` need.
"""

import argparse
import os
import sys
from pathlib import Path

from experiments.methods.imagenet.on_slurm import RESULTS, UNTUNED, submit
from structlearn.jobs.commands.rehearse import format_report
from tests.slurm.cluster import Cluster

SIMULATION = Path(__file__).parents[3] / "tests" / "support" / "cuda"
OVERRIDES = UNTUNED | {
    "model.stem": "imagenet",
    "optimizer.lr": 0.003,
    "data.size": 32,
    "data.batch_size": 4,
    "compute.precision": "float32",
    "compute.compile": "false",
    "resources.partition": "main",
    "resources.ranks": 2,
    "resources.nodes": 1,
    "resources.gpus_per_rank": 0,  # SLURM does not know the simulated ones
    "resources.cpus_per_rank": 1,
    "resources.mem_gb": 3,
    "resources.timeout_min": 60,
    "resources.parallel": 1,
}
ONE_EXCHANGE_FOR_EACH_METHOD = {
    "sweep.grid": "{}",
    "sweep.variants.SGD.exchange": "{name: async_mean}",
    "sweep.variants.Alrao.exchange": "{name: local_sgd}",
    "sweep.variants.auto + budget.exchange": "{name: async_mean}",
}


def simulate_devices_in_subprocesses() -> None:
    sys.path.insert(0, str(SIMULATION))
    from simulated_cuda import LIBRARY_VARIABLE
    from simulated_cuda.build import build_library

    os.environ.update({LIBRARY_VARIABLE: str(build_library()), "PYTHONPATH": str(SIMULATION)})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("images", type=Path)
    parser.add_argument("run_dir", type=Path)
    parser.add_argument("--all", action="store_true", help="each method under all three exchanges, not one")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a further override")
    given = parser.parse_args()
    further = [f"--{override}" for override in given.set]
    values = OVERRIDES | {"data.root": given.images.absolute(), "run_dir": given.run_dir.absolute()}
    if not given.all:
        values |= ONE_EXCHANGE_FOR_EACH_METHOD
    simulate_devices_in_subprocesses()
    with Cluster() as cluster:
        rehearsal = submit(cluster, "--rehearse", *(f"--{key}={value}" for key, value in values.items()), *further)
    text = format_report(rehearsal | {"folder": "RUN_DIR"})
    (RESULTS / "true_counts_rehearsal.txt").write_text(text + "\n")
    print(text)


if __name__ == "__main__":
    main()
