"""The tables and the figures of this experiment, from its records.

python experiments/reproductions/blot/gossip_clock/figure.py [--results DIR] [--out DIR]
"""

from pathlib import Path

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.seed_statistics import t_critical_value
from structlearn.analysis.style import PAGE_WIDTH, figure_style, line_style

HERE = Path(__file__).parent
GOSSIP = "GoSGD"
METHODS = {"gossip": GOSSIP, "sync": "EASGD, sync", "async": "EASGD, async", "persyn": "PerSyn"}
DEVICES = {"[8, 8, 8, 8]": "4 equal devices", "[8, 8, 8, 24]": "1 of 4 at 1/3 speed"}
LOSSES = {"train_loss": "training loss", "valid_loss": "validation loss"}


def read(results: Path, name: str) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return a sweep's runs and epochs, each with setting, method and seed; accuracies in percent."""
    runs = pd.read_csv(results / f"{name}.csv").rename(columns=lambda key: key.rpartition(".")[2])
    if "step_ms" in runs:
        setting, method = pd.Categorical(runs.step_ms.map(DEVICES), DEVICES.values()), runs["mode"].fillna(runs.name)
    else:
        setting, method = runs.rho.fillna(runs.rate).map("rho {:g}".format), runs.name
    runs = runs.assign(setting=setting, method=pd.Categorical(method.map(METHODS), METHODS.values()))
    epochs = pd.read_csv(results / f"{name}-epochs.csv").merge(runs[["run", "setting", "method", "seed"]])
    for frame in (runs, epochs):
        frame[["valid_accuracy", "test_accuracy"]] *= 100
    return runs, epochs


def reached(curve: pd.DataFrame, loss: str, target: float) -> float:
    """Return the seconds at which a run's loss first falls to the target, interpolated between two epochs."""
    first = np.flatnonzero(curve[loss] <= target)[0]
    around = curve.iloc[[first, max(first - 1, 0)]]
    return float(np.interp(target, around[loss], around.seconds))


def times(epochs: pd.DataFrame, loss: str) -> dict[str, float]:
    """Return each run's seconds to the lowest loss that all methods reach with its seed and devices."""
    found = {}
    for _, rivals in epochs.groupby(["setting", "seed"], observed=True):
        curves = rivals.groupby("run")
        found |= {run: reached(curve, loss, curves[loss].min().max()) for run, curve in curves}
    return found


def interval(values: pd.Series) -> np.ndarray:
    """Return the mean and, of several values, the ends of Student's 95 % interval."""
    if len(values) == 1:
        return values.to_numpy()
    return values.mean() + np.array([0, -1, 1]) * t_critical_value(len(values) - 1) * values.sem()


def written(numbers: np.ndarray, form: str) -> str:
    """Return an estimate, with its interval in brackets."""
    mean, *ends = (format(number, form) for number in numbers)
    return f"{mean} [{', '.join(ends)}]" if ends else mean


def clock_table(runs: pd.DataFrame, epochs: pd.DataFrame) -> pd.DataFrame:
    """Return the methods' times, and their ratios to GoSGD's with the same seed."""
    spans = {f"to a {name}": runs.run.map(times(epochs, loss)) for loss, name in LOSSES.items()}
    runs, rows = runs.assign(**spans).set_index("seed"), []
    for (setting, method), own in runs.groupby(["setting", "method"], observed=True):
        gossip = runs[(runs.setting == setting) & (runs.method == GOSSIP)]
        row = {
            "devices": setting,
            "method": method,
            "seeds": f"{len(own)}",
            "all steps, s": f"{own.seconds.mean():.1f}",
        }
        for span in spans:
            ratio = written(np.exp(interval(np.log(own[span] / gossip[span]))), ".2f")
            row[f"time {span}"] = f"{own[span].mean():.1f} s" if method == GOSSIP else f"x {ratio}"
        rows.append(row | {"test accuracy, %": f"{own.test_accuracy.mean():.1f}"})
    return pd.DataFrame(rows)


def rho_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the scores of GoSGD and PerSyn, and their differences paired by seed."""
    measures = {
        "train_loss": ("last training loss", ".3f"),
        "valid_accuracy": ("validation accuracy, %", ".2f"),
        "test_accuracy": ("test accuracy, %", ".2f"),
    }
    rows = []
    for setting, own in runs.groupby("setting"):
        for measure, (name, form) in measures.items():
            scores = own.pivot_table(measure, "seed", "method", observed=True)
            means = {method: format(mean, form) for method, mean in scores.mean().items()}
            apart = written(interval(scores[GOSSIP] - scores.PerSyn), f"+{form}")
            rows.append({"setting": setting, "measure": name, **means, "GoSGD minus PerSyn": apart})
    return pd.DataFrame(rows)


def draw(axes: Axes, epochs: pd.DataFrame, x: str, y: str) -> None:
    """Draw each method's mean over seeds."""
    for place, (method, own) in enumerate(epochs.dropna(subset="valid_loss").groupby("method", observed=True)):
        mean, its = own.groupby("epoch")[[x, y]].mean(), line_style(place)
        axes.plot(mean[x], mean[y], color=its.colour, linestyle=its.dash, marker=its.marker, ms=2.5, lw=1, label=method)


def figure(epochs: pd.DataFrame, x: str, label: str, measures: dict[str, str]) -> Figure:
    """Draw a column of curves for each setting, and a row for each measure."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH / 2, 3.3), layout="constrained")
        panels = made.subplots(len(measures), epochs.setting.nunique(), sharex=True, sharey="row")
        for column, (setting, own) in zip(panels.T, epochs.groupby("setting", observed=True), strict=True):
            for axes, (measure, name) in zip(column, measures.items(), strict=True):
                draw(axes, own, x, measure)
                axes.set(xlabel=label, ylabel=name)
                axes.label_outer()
            seeds = own.seed.nunique()
            column[0].set_title(f"{setting}\n" + (f"(mean of {seeds} seeds)" if seeds > 1 else "(1 seed)"))
        panels[0, 0].set_xlim(left=0)
        made.legend(*panels[0, 0].get_legend_handles_labels(), loc="outside lower center", ncols=3, columnspacing=1)
    return made


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    (runs, epochs), (rho_runs, rho_epochs) = read(results, "small"), read(results, "rho")
    scores = {"train_loss": "training loss", "valid_accuracy": "validation accuracy, %"}
    figures = {
        "figure": figure(epochs, "seconds", "seconds", LOSSES),
        "accuracy": figure(rho_epochs, "step", "steps of a rank", scores),
    }
    publish_results({"table": clock_table(runs, epochs), "accuracy": rho_table(rho_runs)}, figures, out)


if __name__ == "__main__":
    main()
