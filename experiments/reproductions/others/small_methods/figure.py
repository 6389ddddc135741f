"""The tables and the figure of this experiment, from its results.

python experiments/reproductions/others/small_methods/figure.py [--results DIR] [--out DIR]
"""

from pathlib import Path

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import PAGE_WIDTH, figure_style, line_style

HERE = Path(__file__).parent


def read(results: Path, name: str) -> pd.DataFrame:
    """Return a part's rows, with accuracies in percent."""
    rows = pd.read_csv(results / f"{name}.csv")
    return rows.assign(accuracy=100 * rows.test_accuracy)


def spread(values: pd.Series, digits: int = 1) -> str:
    """Return the mean and the standard deviation of the seeds."""
    return f"{values.mean():.{digits}f} ± {values.std():.{digits}f}"


def across(rows: pd.DataFrame, keys: list[str], column: str, heading: str) -> pd.DataFrame:
    """Return a table of accuracies, with a column for each value of one setting."""
    cells = rows.pivot_table("accuracy", keys, column, aggfunc=spread, sort=False, fill_value="")
    return cells.rename(columns=heading.format).reset_index().astype(str)


def averaged_table(rows: pd.DataFrame) -> pd.DataFrame:
    """Return the scores of the last weights and of their mean."""
    by = rows.groupby(["rate", "weights"], sort=False)
    losses = {f"{part} loss": by[f"{part}_loss"].agg(spread, 3) for part in ("train", "test")}
    return pd.DataFrame({"test accuracy (%)": by.accuracy.agg(spread), **losses}).reset_index()


def curves(axes: Axes, rows: pd.DataFrame, line: str, title: str) -> None:
    """Draw accuracy against the weights kept, a line for each value of a setting; bars span the seeds."""
    for place, (name, own) in enumerate(rows.groupby(line, sort=False)):
        by, its = own.groupby("kept").accuracy, line_style(place)
        bars = [(by.mean() - by.min()).clip(lower=0), (by.max() - by.mean()).clip(lower=0)]
        drawn = {"color": its.colour, "linestyle": its.dash, "marker": its.marker, "elinewidth": 0.5}
        axes.errorbar(by.mean().index, by.mean(), bars, label=name, **drawn)
    axes.set(xscale="log", xlabel="hidden weights kept (%)", title=title, xlim=(110, 1.8))
    axes.set_xticks([100, 50, 20, 10, 5, 2], labels=["100", "50", "20", "10", "5", "2"])
    axes.minorticks_off()
    axes.legend(loc="lower left")


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    pruned = read(results, "pruned")
    pruned = pruned.assign(kept=(100 * (1 - pruned.share)).round())
    dropouts, scores = pruned[pruned.scope == "layer"], pruned[pruned.scope == "global"]
    scores = scores.assign(then=scores.retrained.map({False: "as pruned", True: "one more epoch"}))
    with figure_style():
        figure = Figure(figsize=(PAGE_WIDTH, 2.7), layout="constrained")
        left, right = figure.subplots(1, 2, sharey=True)
        curves(left, dropouts, "dropout", "trained with dropout, pruned by magnitude")
        curves(right, scores[~scores.retrained], "score", "trained without, pruned by each score")
        left.set_ylabel("test accuracy (%)")
    tables = {
        "table_averaged": averaged_table(read(results, "averaged")),
        "table_dropout": across(dropouts, ["dropout"], "kept", "{:g} %"),
        "table_scores": across(scores.sort_values("then", kind="stable"), ["then", "score"], "kept", "{:g} %"),
        "table_norms": across(read(results, "norms"), ["norm"], "batch", "batch of {}"),
    }
    publish_results(tables, {"figure": figure}, out)


if __name__ == "__main__":
    main()
