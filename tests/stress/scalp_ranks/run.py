"""Prune on one rank and on four, and write down what each rank held.

    python tests/stress/scalp_ranks/run.py [FILE.yaml] [--work DIR]

For every run of the file, this keeps the record, under the name that ``experiments/_shared/sweep.py --records`` would
give it; ``ranks.csv``, what each rank held after every epoch (``rank.py``); and ``checkpoint.csv``, what each rank's
file in the last checkpoint holds. Finished runs are skipped.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pandas as pd

from structlearn.analysis.experiment import save_measurements
from structlearn.hpc.config.loading import config_to_yaml
from structlearn.hpc.files.checkpoints import tensorfile
from structlearn.jobs.ranks.mpi_launch import find_mpiexec, mpiexec_command, rank_environment
from structlearn.structure import Plan

sys.path.append(str(Path(__file__).resolve().parents[3]))

from experiments._shared.store_record import store_record
from experiments._shared.sweep import named_runs

HERE = Path(__file__).parent


def in_checkpoint(run_dir: Path, ranks: int) -> list[dict[str, Any]]:
    """Return, from the last checkpoint, each rank's widths and mass, and the digest of all cuts."""
    folder = max((run_dir / "checkpoints").iterdir())
    files = json.loads((folder / "manifest.json").read_text(encoding="utf-8"))["manifest"]["files"]
    shared = tensorfile.read_state(folder / "shared.h5", files["shared.h5"])
    rows = []
    for rank in range(ranks):
        name = f"rank-{rank:04d}.h5"
        own = tensorfile.read_state(folder / name, files[name])
        parameters: dict[str, Any] = (own if "network" in own else shared)["network"]["parameters"]
        shapes = [tuple(value.shape) for value in parameters.values() if value.dim() == 2]
        rows.append(
            {
                "checkpoint": folder.name,
                "rank": rank,
                "digest": Plan.from_dict(shared["pruning"]["plan"]).digest,
                "widths": "/".join(str(shape[0]) for shape in shapes[:-1]),
                "mass": repr(own["exchange"]["counters"]["mass"]),
            }
        )
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", type=Path, nargs="?", default=HERE / "small.yaml")
    parser.add_argument("--results", type=Path, default=HERE / "results")
    parser.add_argument("--work", type=Path, default=Path("runs"), help="where the run folders go")
    arguments = parser.parse_args()
    work = (arguments.work / HERE.name).resolve()
    for name, run in named_runs(arguments.file, work).items():
        results, run_dir, ranks = arguments.results / name, work / name, run.resources.ranks
        if (results / "checkpoint.csv").exists():
            continue
        shutil.rmtree(run_dir, ignore_errors=True)  # a resumed run would not know what its ranks held before
        work.mkdir(parents=True, exist_ok=True)
        config = work / f"{name}.yaml"
        config.write_text(config_to_yaml(replace(run.config, run_dir=str(run_dir))), encoding="utf-8")
        program = [sys.executable, str(HERE / "rank.py"), str(config), str(work / f"{name}.csv")]
        line = mpiexec_command(find_mpiexec(), ranks, program) if ranks > 1 else program
        paths = os.pathsep.join([str(HERE.parents[2]), *filter(None, [os.environ.get("PYTHONPATH")])])
        subprocess.run(line, check=True, env=rank_environment(ranks) | {"PYTHONPATH": paths})
        results.mkdir(parents=True, exist_ok=True)
        store_record(run_dir / "record.h5", results / "record.h5")
        shutil.copy(work / f"{name}.csv", results / "ranks.csv")
        rows = in_checkpoint(run_dir, ranks)
        save_measurements({"checkpoint": pd.DataFrame(rows)}, results)
        print(f"{name}: {rows[0]['widths']}", flush=True)


if __name__ == "__main__":
    main()
