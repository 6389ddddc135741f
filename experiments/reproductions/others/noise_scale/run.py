"""Measure the steps that each number of ranks needs, and predict from runs on two ranks where more stop helping.

python experiments/reproductions/others/noise_scale/run.py [FILE.yaml] [--work DIR] [--results DIR]

W synchronous ranks follow one rank with W times the batch (tests/parallel/test_equivalence.py). So one process stands
for them in the search, which has four learning rates for each batch.
"""

import math
import sys
from pathlib import Path
from typing import Any

import pandas as pd
import yaml

from structlearn.analysis import load
from structlearn.analysis.compare.noise_scale import noise_scale
from structlearn.analysis.experiment import make_run_parser, save_measurements

sys.path.append(str(Path(__file__).resolve().parents[4]))

from experiments._shared.sweep import run_sweep

HERE = Path(__file__).parent

SAMPLES, OF_A_RANK = 60_000, 8
BATCHES = [OF_A_RANK * 2**power for power in range(9)]
GUESSES = {0.0: (0.4, 64), 0.9: (0.16, 256)}
"""The grid, by momentum: the highest rate for large batches, and the batch at which it is half of that."""
TARGETS = (0.5, 0.42)
WINDOW = 4096
"""Samples over which the training loss is averaged."""
PREDICTING = (16, 64)
"""Global batches of the runs that predict."""
KEYS = {"config.seed": "seed", "config.optimizer.momentum": "momentum", "config.optimizer.lr": "lr"}


def setting(momentum: float, batch: int, lr: float, ranks: int = 1) -> dict[str, Any]:
    """Return the keys of a run with a global batch. Those on two ranks have twice the epochs, for lower rates."""
    epochs = math.ceil(ranks * (55_000 + 300 * batch) / SAMPLES)
    return {"optimizer.momentum": momentum, "data.batch_size": batch // ranks, "optimizer.lr": lr, "epochs": epochs}


def train(base: dict[str, Any], settings: list[dict[str, Any]], folder: Path, *overrides: str) -> pd.DataFrame:
    """Train settings; return the steps to each target for each run, and its noise scale until then."""
    file = folder.with_suffix(".yaml")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(yaml.safe_dump(base | {"sweep": base["sweep"] | {"zip": pd.DataFrame(settings).to_dict("list")}}))
    run_sweep(file, folder, *overrides)
    records, rows = load(folder), []
    for run in records.runs.to_dict("records"):
        batch = run["config.data.batch_size"] * run["world_size"]
        own = records.steps[records.steps["run"] == run["run"]].set_index("step")["loss"]
        smooth = own.rolling(max(5, WINDOW // batch), center=True).mean()
        noise = records.noise[records.noise["run"] == run["run"]]
        for target in TARGETS:
            steps = smooth.index[smooth <= target].min()
            scale = dict(zip(("noise_scale", "low", "high"), noise_scale(noise[noise["step"] <= steps]), strict=True))
            keys = {name: run[key] for key, name in KEYS.items()}
            rows.append(keys | {"batch": batch, "target": target, "steps": steps} | scale)
    return pd.DataFrame(rows).sort_values(["momentum", "batch", "lr", "seed", "target"])


def main() -> None:
    options = make_run_parser(__doc__, HERE)
    options.add_argument("--work", type=Path, default=Path("runs/noise_scale"), help="where the sweeps' folders go")
    arguments = options.parse_args()
    base = yaml.safe_load(arguments.file.read_text())
    grid = [
        setting(momentum, batch, float(f"{2.0**power * most / (1 + half / batch):.2g}"))
        for momentum, (most, half) in GUESSES.items()
        for batch in BATCHES
        for power in range(-2, 2)
    ]
    search = train(base, grid, arguments.work / "search", "--record.noise_every", "null")
    save_measurements({"search": search.drop(columns=["noise_scale", "low", "high"])}, arguments.results)
    last = search[search["target"] == TARGETS[-1]].fillna({"steps": math.inf})
    means = last.groupby(["momentum", "batch", "lr"])["steps"].mean()
    best = [
        setting(momentum, batch, factor * means[momentum][batch].idxmin(), ranks=2)
        for momentum in GUESSES
        for batch in PREDICTING
        for factor in (0.25, 1.0)
    ]
    more = ("--resources.ranks", "2", "--record.noise_every", "5")
    save_measurements({"predicted": train(base, best, arguments.work / "predicting", *more)}, arguments.results)


if __name__ == "__main__":
    main()
