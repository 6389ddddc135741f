"""Make a paper's table and figure from the records of sweep.yaml. It needs neither torch nor MPI.

    python analyze.py runs/imagenet --out paper

The source may also be the file of `structlearn collect`. ImageNet's 50,000 validation images are the test split.
"""

import argparse
from pathlib import Path

import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis import load
from structlearn.analysis.experiment import publish
from structlearn.analysis.style import figure_style
from structlearn.analysis.tables import group_table

METHODS = ["SGD", "Alrao", "ScaLP", "SHADE", "auto + budget"]
EXCHANGES = {"sync": "all-reduce", "persyn": "local SGD", "async_mean": "asynchronous mean", "gossip": "gossip"}


def method_name(run: pd.Series) -> str:
    """Return the method of a run whose sweep names no variants."""
    if run["config.pruning.name"] == "scalp":
        return "ScaLP"
    if run["config.pruning.name"] == "budget":
        return "auto + budget"
    if run["config.optimizer.name"] == "alrao":
        return "Alrao"
    return "SHADE" if run.get("config.regularizers.0.name") == "shade" else "SGD"


def percent(accuracies: pd.Series) -> str:
    """Return the mean over the seeds and, if there are several, their standard deviation."""
    mean = f"{100 * accuracies.mean():.1f}"
    return f"{mean} ± {100 * accuracies.std():.1f}" if len(accuracies) > 1 else mean


def make_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the test scores of the models that validation has selected, by method and exchange."""
    columns = {
        "seeds": ("run", "count"),
        "top-1 (%)": ("test_accuracy", percent),
        "top-5 (%)": ("test_top5_accuracy", percent),
        "parameters (M)": ("parameters", lambda counts: f"{counts.mean() / 1e6:.2f}"),
        "MFLOPs": ("flops", lambda counts: f"{counts.mean() / 1e6:,.1f}"),
        "minutes": ("seconds", lambda seconds: f"{seconds.mean() / 60:,.1f}"),
    }
    return runs.groupby(["method", "exchange"], observed=True).agg(**columns).reset_index()


def make_figure(runs: pd.DataFrame, epochs: pd.DataFrame) -> Figure:
    """Return the test accuracy by epoch, with a panel for each exchange. Bands span the seeds."""
    epochs = epochs.merge(runs[["run", "method", "exchange"]]).dropna(subset="test_accuracy")
    figure = Figure(figsize=(9, 3.2), layout="constrained")
    exchanges = runs["exchange"].cat.remove_unused_categories().cat.categories
    (panels,) = figure.subplots(1, len(exchanges), sharex=True, sharey=True, squeeze=False)
    lines = {}
    for panel, exchange in zip(panels, exchanges, strict=True):
        for method, rows in epochs[epochs["exchange"] == exchange].groupby("method", observed=True):
            curve = 100 * rows.groupby("epoch")["test_accuracy"].agg(["mean", "min", "max"])
            color = f"C{runs['method'].cat.categories.get_loc(method)}"
            (lines[method],) = panel.plot(curve["mean"], color=color)
            panel.fill_between(curve.index, curve["min"], curve["max"], color=color, alpha=0.2, linewidth=0)
        panel.set(title=exchange, xlabel="epoch")
    panels[0].set_ylabel("top-1 accuracy (%)")
    figure.legend(lines.values(), lines.keys(), loc="outside lower center", ncols=len(lines))
    return figure


def main() -> None:
    """Write `accuracy.{md,tex,csv}` and `curves.{png,pdf}`."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("source", type=Path)
    parser.add_argument("--out", type=Path, default=Path("paper"))
    arguments = parser.parse_args()
    records = load(arguments.source)
    methods = records.runs.get("variant")
    if methods is None:
        methods = pd.Categorical(records.runs.apply(method_name, axis=1), METHODS)
    runs = records.runs.assign(
        method=methods,
        exchange=pd.Categorical(records.runs["config.exchange.name"].map(EXCHANGES), list(EXCHANGES.values())),
    )
    if "stage" in runs:  # with `tune`, only the final runs are results, and not the trials
        runs = runs[runs["stage"] == "final"]
    for run in runs[~runs["averaged"]].itertuples():
        print(f"left out: {run.run} ({run.method}, {run.exchange}): {run.failed or run.state}")
    runs = runs[runs["averaged"]]
    if runs.empty:
        raise SystemExit("no run has finished and learned yet")
    for (method, exchange), rows in runs.groupby(["method", "exchange"], observed=True):
        if len(group_table(rows)) > 1:
            raise SystemExit(
                f"the runs of {method} with {exchange} differ in more than their seed, so their mean is no result; "
                "give each setting a variant of its own, or use structlearn paper"
            )
    with figure_style():
        publish({"accuracy": make_table(runs)}, {"curves": make_figure(runs, records.epochs)}, arguments.out)


if __name__ == "__main__":
    main()
