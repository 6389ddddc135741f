"""The test accuracy of each final model of four ranks on the last rank's classes, weighted by their shares there.

python slow_classes.py runs/decentralized > results/slow_classes.csv
"""

import sys
from pathlib import Path

import pandas as pd

import structlearn
from structlearn.analysis import load

SLOWDOWN = "config.callbacks.0.options.slowdown"


def accuracy_on_classes(folder: Path, samples: pd.Series) -> float:
    predicted = structlearn.predict(folder)
    recall = pd.Series(predicted["class"] == predicted["target"]).groupby(predicted["target"]).mean()
    weights = samples.rename(lambda label: predicted["outputs"][label]) / samples.sum()
    return float((weights * recall).sum())


def main(sweep: Path) -> None:
    records = load(sweep)
    runs = records.runs.query("stage == 'final' and world_size == 4").copy()
    shares = records.partition.query("rank == 3").set_index(["run", "label"])["samples"]
    runs["accuracy"] = [100 * accuracy_on_classes(sweep / run, shares[run]) for run in runs["run"]]
    table = runs.groupby(["variant", SLOWDOWN], observed=True)["accuracy"].agg(["mean", "std", "count"])
    print(table.rename_axis(["method", "slowdown"]).round(1).to_csv(), end="")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
