"""The tables and the figure of this experiment, from its records.

python experiments/reproductions/wolinski/alrao_screening/figure.py [--results DIR] [--out DIR]
"""

from pathlib import Path

import numpy as np
import pandas as pd
from matplotlib.figure import Figure
from scipy.stats import rankdata

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

HERE = Path(__file__).parent
ARCHITECTURE = [f"config.model.{key}" for key in ("widths", "width", "activation", "batch_norm")]
NAME, RATE = "config.optimizer.name", "config.optimizer.lr"
GRID, ALRAO, ADAM = "SGD, best of 7 rates", "Alrao", "Adam, default"
RESAMPLES = 10_000


def best(runs: pd.DataFrame) -> pd.DataFrame:
    """Return each architecture's best run by validation, with the seconds of all its runs."""
    groups = runs.sort_values(RATE).groupby(ARCHITECTURE)
    return runs.loc[groups.valid_accuracy.idxmax()].set_index(ARCHITECTURE).assign(seconds=groups.seconds.sum())


def screens(runs: pd.DataFrame) -> dict[str, pd.DataFrame]:
    """Return the score and the seconds that each way of screening has for each architecture."""
    sgd = runs[runs[NAME] == "sgd"]
    sides = {GRID: sgd, ALRAO: runs[runs[NAME] == "alrao"], ADAM: runs[runs[NAME] == "adam"]}
    sides |= {f"SGD, {rate:g}": sgd[sgd[RATE] == rate] for rate in (0.01, 0.1, 1)}
    found = {name: best(side).assign(score=lambda frame: frame.valid_accuracy) for name, side in sides.items()}
    return found | {"number of parameters": pd.DataFrame({"score": found[GRID].parameters, "seconds": 0.0})}


def spearman(one: np.ndarray, other: np.ndarray) -> np.ndarray:
    """Return rank correlations along the last axis; ties share their mean rank."""
    x, y = (rankdata(values, axis=-1) - (values.shape[-1] + 1) / 2 for values in (one, other))
    return (x * y).sum(-1) / np.sqrt((x * x).sum(-1) * (y * y).sum(-1))


def correlations(score: pd.Series, reference: pd.Series) -> np.ndarray:
    """Return the rank correlation, then those of bootstrap samples of the architectures, the same in every call."""
    count = len(reference)
    drawn = np.random.RandomState(0).randint(count, size=(RESAMPLES, count))  # this stream is frozen across versions
    rows = np.vstack([np.arange(count), drawn])
    return spearman(score.loc[reference.index].to_numpy()[rows], reference.to_numpy()[rows])


def interval(values: np.ndarray) -> tuple[float, ...]:
    """Return the estimate and the ends of its 95 % percentile interval."""
    return values[0], *np.percentile(values[1:], [2.5, 97.5])


def cost(found: dict[str, pd.DataFrame], name: str) -> float:
    """Return a screen's training time, in percent of that of all seven rates."""
    return 100 * found[name].seconds.sum() / found[GRID].seconds.sum()


def table(found: dict[str, pd.DataFrame], reference: pd.Series) -> pd.DataFrame:
    """Return how well each screen predicts the reference, and what it costs."""
    alrao, rows = correlations(found[ALRAO].score, reference), []
    for name, screen in found.items():
        own, same = (correlations(screen.score, other) for other in (reference, found[GRID].score))
        rows.append(
            {
                "screen": name,
                "with the reference": "{:.2f} [{:.2f}, {:.2f}]".format(*interval(own)),
                "minus Alrao's": "" if name == ALRAO else "{:+.2f} [{:+.2f}, {:+.2f}]".format(*interval(own - alrao)),
                "with 7 rates, same seed": "" if name == GRID else "{:.2f} [{:.2f}, {:.2f}]".format(*interval(same)),
                "its pick below the best, points": f"{reference.max() - reference[screen.score.idxmax()]:.1f}",
                "median test accuracy, %": f"{100 * screen.test_accuracy.median():.1f}" if NAME in screen else "",
                "training, s": f"{screen.seconds.sum():.0f}",
                "cost, %": f"{cost(found, name):.0f}",
            }
        )
    return pd.DataFrame(rows)


def architectures(found: dict[str, pd.DataFrame], reference: pd.Series) -> pd.DataFrame:
    """Return the architectures, the best first, with their accuracies."""
    rows = []
    for key, accuracy in reference.sort_values(ascending=False, kind="stable").items():
        layers, width, activation, batch_norm = key
        name = f"{layers.count(',') + 1} x {64 * width:.0f}, {activation}" + (", BatchNorm" if batch_norm else "")
        row = {"hidden layers": name, "reference, %": f"{accuracy:.1f}", "best rate": f"{found[GRID][RATE][key]:g}"}
        rows.append(row | {f"{side}, %": f"{100 * found[side].score[key]:.1f}" for side in (GRID, ALRAO, ADAM)})
    return pd.DataFrame(rows)


def figure(found: dict[str, pd.DataFrame], reference: pd.Series) -> Figure:
    """Draw each screen's rank correlation beside its cost."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH / 2, 2.5), layout="constrained")
        left, right = made.subplots(1, 2, sharey=True, width_ratios=[2, 1])
        for place, (name, screen) in enumerate(found.items()):
            colour, marker = (PALETTE[0], "D") if name == ALRAO else (GREY, "o")
            value, low, high = interval(correlations(screen.score, reference))
            left.plot([low, high], [place, place], color=colour)
            left.plot(value, place, marker, color=colour, markersize=4.5)
            right.bar_label(right.barh(place, cost(found, name), 0.6, color=colour), fmt="%.0f", padding=2)
        left.set_yticks(range(len(found)), list(found))
        left.invert_yaxis()
        left.axvline(0, color=GREY, linewidth=0.5)
        left.set(xlabel="rank correlation with tuned SGD\n(another seed; 95 % interval)", xlim=(None, 1))
        right.set(xlabel="training\ntime, %", xlim=(0, 140), xticks=[0, 100])
        right.grid(visible=False)
        made.suptitle(f"Ranking {len(reference)} architectures: how well, at what cost")
    return made


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    found = screens(pd.read_csv(results / "small.csv"))
    reference = 100 * best(pd.read_csv(results / "reference.csv")).test_accuracy
    tables = {"table": table(found, reference), "architectures": architectures(found, reference)}
    publish_results(tables, {"figure": figure(found, reference)}, out)


if __name__ == "__main__":
    main()
