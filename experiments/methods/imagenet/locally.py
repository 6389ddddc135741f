"""Train the ImageNet example on Imagenette as on_slurm.py does, but without SLURM, a rehearsal or a preemption.

    python -m experiments.methods.imagenet.locally PACKED_FILE RUN_DIR [--exchanges NAME ...] [--set KEY=VALUE]

The runs train one after the other, on two ranks. The same command resumes.
"""

import argparse
import json
import os
import sys
from pathlib import Path

from experiments.methods.imagenet.on_slurm import EXAMPLE, OVERRIDES


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("images", type=Path)
    parser.add_argument("run_dir", type=Path)
    parser.add_argument("--exchanges", nargs="+", metavar="NAME", help="in place of the example's, with their defaults")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a further override")
    given = parser.parse_args()
    values = OVERRIDES | {
        "data.root": given.images,
        "data.stage": "null",
        "run_dir": given.run_dir,
        "resources.nodes": 1,
    }
    if given.exchanges:
        values["sweep.grid"] = json.dumps({"exchange": [{"name": name} for name in given.exchanges]})
    overrides = [*(f"--{key}={value}" for key, value in values.items()), *(f"--{override}" for override in given.set)]
    command = [sys.executable, "-m", "structlearn.jobs", "submit", str(EXAMPLE), "--cluster=debug", *overrides]
    os.execv(sys.executable, command)  # so that a stop signal reaches it


if __name__ == "__main__":
    main()
