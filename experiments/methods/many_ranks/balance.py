"""Train the runs of ``balance.yaml`` that are missing, and write ``balance.csv``.

Start it from the root of the repository, on an idle machine. Overrides, such as ``--set callbacks.0.seconds=0.1``,
go to ``structlearn submit``; give these another ``--work``.
"""

import argparse
import sys
from pathlib import Path
from typing import Final

sys.path.append(str(Path(__file__).resolve().parents[3]))

import pandas as pd

import structlearn
from experiments._shared.sweep import run_command
from experiments.methods.many_ranks.tasks import load_splits
from structlearn.analysis import load
from structlearn.analysis.experiment import save_measurements
from structlearn.hpc.config.yaml_io import dump_yaml, load_yaml

HERE: Final = Path(__file__).parent
SHORT_PAIR: Final = {
    "steps": 16,
    "evaluation": {"every_steps": 16},
    "sweep": {"grid": {"exchange.balance": [False, True], "model.batch_norm": [False]}},
}
"""The sections that replace those of the file for the two runs whose weights are compared."""


def measure(file: Path, folder: Path, overrides: list[str]) -> pd.DataFrame:
    """Train a sweep, one run at a time, and return a row for each run."""
    run_command("submit", file, "--cluster", "debug", "--no-code-copy", "--run_dir", folder, *overrides)
    records, rows = load(folder), []
    for last in records.epochs.groupby("run").tail(1).itertuples():
        config = load_yaml(folder / last.run / "config.yaml")
        pace, shares = config["callbacks"][0]["options"], records.shares[records.shares["run"] == last.run]
        final = shares[shares["step"] == shares["step"].max()]
        rows.append(
            {
                "run": last.run,
                "batch_norm": config["model"]["options"]["batch_norm"],
                "slowdown": pace["slowdown"],
                "balance": config["exchange"]["balance"],
                "seed": config["seed"],
                "pace_s": pace["seconds"],
                "steps": last.step,
                "seconds": last.seconds,
                "test_loss": last.test_loss,
                "test_accuracy": last.test_accuracy,
                "changes": max(0, shares["step"].nunique() - 1),
                "shares": " ".join(map(str, final["batches"])),
                "shares_from_step": final["step"].max(),
            }
        )
    return pd.DataFrame(rows).sort_values(["slowdown", "balance", "seed"])


def measure_pair(work: Path, overrides: list[str]) -> pd.DataFrame:
    """Return the rows of the short pair, with the largest difference of their weights."""
    file, folder = work / "pair.yaml", work / "pair"
    file.write_text(dump_yaml(load_yaml(HERE / "balance.yaml") | SHORT_PAIR))
    pair = measure(file, folder, overrides)
    plain, balanced = (structlearn.load(folder / run).state_dict() for run in pair["run"])
    pair.loc[pair["balance"], "weight_difference"] = max(
        float((plain[key] - balanced[key]).abs().max()) for key in plain
    )
    return pair


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with CIFAR-10")
    parser.add_argument("--work", type=Path, default=Path("runs/many_ranks"), help="where the sweeps' folders go")
    parser.add_argument("--out", type=Path, default=HERE / "results")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a further override")
    options = parser.parse_args()
    overrides = [f"--{override}" for override in options.set]
    load_splits(options.data, "cnn")  # or all ranks would prepare the data at once
    options.work.mkdir(parents=True, exist_ok=True)
    overrides += ["--data.folder", str(options.data.resolve())]
    pair = measure_pair(options.work, overrides)
    timed = measure(HERE / "balance.yaml", options.work / "balance", overrides)
    save_measurements({"balance": pd.concat([timed, pair]).drop(columns="run")}, options.out)


if __name__ == "__main__":
    main()
