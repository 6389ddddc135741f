"""The table and the figure of this experiment, from its records.

python experiments/reproductions/others/smoothness/figure.py [--results DIR] [--out DIR]
"""

from pathlib import Path

import pandas as pd

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.plots.smoothness_bands import smoothness_figure

HERE = Path(__file__).parent
ORDER = ["plain", "BatchNorm", "BatchNorm and noise"]


def cell(values: pd.Series) -> str:
    """Return the median and the 95th percentile."""
    return f"{values.median():.3g}; {values.quantile(0.95):.3g}"


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    runs, rows = (pd.read_csv(results / f"{name}.csv") for name in ("runs", "smoothness"))
    rows = rows.set_index("group").loc[ORDER].reset_index()
    measures = {
        "range of the loss": rows.loss_high - rows.loss_low,
        "largest change of the gradient": rows.change_high,
        "smoothness": rows.smoothness,
    }
    table = pd.DataFrame(measures).groupby(rows.group).agg(cell)
    seeds = runs.groupby("group")
    table["training loss"] = seeds.train_loss.agg(lambda each: ", ".join(f"{one:.2f}" for one in each))
    table["test accuracy, %"] = seeds.test_accuracy.agg(lambda each: ", ".join(f"{100 * one:.1f}" for one in each))
    figure = smoothness_figure(rows, "A narrow VGG11 on CIFAR-10; the median of the seeds")
    publish_results({"table": table.loc[ORDER].rename_axis("network").reset_index()}, {"figure": figure}, out)


if __name__ == "__main__":
    main()
