"""The tables and the figures of this experiment, from its records.

python experiments/reproductions/hayou/sparse_start/figure.py [--results DIR] [--out DIR]
"""

from pathlib import Path

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.plots.sparsity_levels import format_kept_axis
from structlearn.analysis.style import GREY, PAGE_WIDTH, figure_style, line_style

HERE = Path(__file__).parent
NETWORKS = {"small": "LeNet-300-100", "residual": "ResNet-18, half width", "deep": "perceptron of 20 layers"}
DEFAULTS = {"control": "none", "scope": "global", "rounds": 1}
VARIANTS = {
    "rescaled": ("-", "o"),
    "not rescaled": ((0, (5, 1.5)), "s"),
    "shuffled": ((0, (1, 1.2)), "^"),
    "reinitialised": ((0, (5, 1.5, 1, 1.5)), "v"),
}
SCORES = ["snip", "magnitude", "random", "magnitude by layer", "snip, 100 rounds"]


def runs_of(results: Path, name: str) -> pd.DataFrame:
    """Return a sweep's runs, each with its score, its variant, and the percent of weights kept."""
    runs = pd.read_csv(results / f"{name}.csv").rename(columns=lambda key: key.removeprefix("config.sparsity."))
    runs = runs.reindex(columns=[*runs.columns.union(DEFAULTS)]).astype(dict.fromkeys(DEFAULTS, object))
    runs = runs.assign(**{key: runs[key].where(runs[key].notna(), value) for key, value in DEFAULTS.items()})
    score = runs["name"].mask(runs.scope == "layer", "magnitude by layer").mask(runs.rounds == 100, "snip, 100 rounds")
    variant = runs.rescale.map({True: "rescaled", False: "not rescaled"})
    variant = variant.mask(runs.control == "shuffle", "shuffled").mask(runs.control == "reinitialise", "reinitialised")
    guarded = pd.read_csv(results / f"{name}-layers.csv").groupby("run").guarded.sum() > 0
    return runs.assign(
        score=pd.Categorical(score, SCORES),
        variant=pd.Categorical(variant, VARIANTS),
        kept=(100 * (1 - runs.share)).round(6),
        accuracy=100 * runs.test_accuracy.fillna(0.1),
        guarded=runs.run.map(guarded),
    )


def dense_of(results: Path) -> dict[str, pd.Series]:
    """Return the accuracies of each network with all its weights."""
    runs, residual = pd.read_csv(results / "dense.csv"), pd.read_csv(results / "dense_residual.csv")
    deep = runs["config.optimizer.name"] == "sgd"
    found = {"small": runs[~deep], "residual": residual, "deep": runs[deep]}
    return {name: 100 * own.test_accuracy for name, own in found.items()}


def table(runs: pd.DataFrame, dense: pd.Series) -> pd.DataFrame:
    """Return the mean accuracy of each method by the weights kept; a star where the guard has acted in any seed."""
    means = runs.groupby(["score", "variant", "kept"], observed=True).agg({"accuracy": "mean", "guarded": "any"})
    cells = (means.accuracy.map("{:.1f}".format) + means.guarded.map({True: "*", False: ""})).unstack("kept")  # noqa: PD010
    cells = cells[sorted(cells.columns, reverse=True)].rename(columns="{:g} %".format)
    cells.insert(0, "100 %", f"{dense.mean():.1f}")
    return cells.reset_index().rename(columns={"variant": "weights"}).astype(str)


def curves(axes: Axes, runs: pd.DataFrame, dense: pd.Series) -> None:
    """Draw a line for each score and variant, from the dense network on; bars span the seeds."""
    for (score, variant), own in runs.groupby(["score", "variant"], observed=True):
        by = pd.concat([own, pd.DataFrame({"kept": 100.0, "accuracy": dense})]).groupby("kept").accuracy
        mean, (dash, marker) = by.mean(), VARIANTS[variant]
        bars = [(mean - by.min()).clip(lower=0), (by.max() - mean).clip(lower=0)]
        colour = line_style(SCORES.index(score)).colour
        axes.errorbar(mean.index, mean, bars, color=colour, linestyle=dash, marker=marker, ms=2.5, lw=1, elinewidth=0.5)
    format_kept_axis(axes)


def figure(runs: dict[str, pd.DataFrame], dense: dict[str, pd.Series]) -> Figure:
    """Draw a column for each network: the scores with and without rescaling, and below them the controls."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 5.0), layout="constrained")
        panels = made.subplots(2, len(runs), sharey=True)
        for (upper, lower), (name, own) in zip(panels.T, runs.items(), strict=True):
            controlled = own.score.isin(own.score[own.control != "none"])
            curves(upper, own[own.control == "none"], dense[name])
            upper.set_title(NETWORKS[name])
            if controlled.any():
                curves(lower, own[controlled & own.rescale], dense[name])
                lower.set_title("against the controls")
            else:
                lower.set_axis_off()
        for axes in panels[:, 0]:
            axes.set_ylabel("test accuracy (%)")
        corner = panels[1, -1]
        for place, score in enumerate(SCORES):
            corner.plot([], [], color=line_style(place).colour, label=score)
        for variant, (dash, marker) in VARIANTS.items():
            corner.plot([], [], color=GREY, linestyle=dash, marker=marker, ms=3, label=variant)
        corner.legend(loc="center", handlelength=3.5)
    return made


def by_layer(results: Path, runs: dict[str, pd.DataFrame]) -> Figure:
    """Draw the share that each layer keeps where 1 % of all weights is kept."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 2.4), layout="constrained")
        for axes, name in zip(
            made.subplots(1, 2, sharey=True, width_ratios=(1, 2)), ("small", "residual"), strict=True
        ):
            own = runs[name].query("kept == 1 and variant == 'rescaled' and score != 'magnitude by layer'")
            layers = pd.read_csv(results / f"{name}-layers.csv").merge(own[["run", "score"]])
            layers = layers.assign(place=layers.groupby("run").cumcount() + 1, share=100 * layers.kept / layers.weights)
            for score, rows in layers.groupby("score", observed=True):
                its = line_style(SCORES.index(score))
                axes.plot(
                    rows.groupby("place").share.mean(), color=its.colour, marker=its.marker, ms=3, lw=1, label=score
                )
            axes.set(yscale="log", xlabel="layer", title=NETWORKS[name], xticks=sorted(set(layers.place))[::2])
        made.axes[0].set_ylabel("weights kept in the layer (%)")
        made.legend(*made.axes[0].get_legend_handles_labels(), loc="outside right center")
    return made


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    runs, dense = {name: runs_of(results, name) for name in NETWORKS}, dense_of(results)
    tables = {f"table_{name}": table(own, dense[name]) for name, own in runs.items()}
    publish_results(tables, {"figure": figure(runs, dense), "layers": by_layer(results, runs)}, out)


if __name__ == "__main__":
    main()
