"""The tables and the figure of this experiment, from what ``run.py`` wrote.

python tests/stress/method_pairs/figure.py [--results DIR] [--out DIR]
"""

import json
from pathlib import Path

import numpy as np
import pandas as pd
from matplotlib.colors import LinearSegmentedColormap
from matplotlib.figure import Figure
from run import ALONE, DEFAULTS, NEAR, NONE, PAIRS, REASON, RESULTS, choose

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.resumable_csv import ResumableCsv
from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

HERE = Path(__file__).parent
LIMIT = 5.0
"""Points at which the colours end."""


def read(results: Path) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return the methods alone, with their chosen options, and the pairs: means over seeds, accuracies in percent."""
    rows = []
    for name, runs in choose(ResumableCsv(results / "alone.csv", [*ALONE, *RESULTS], ALONE)).items():
        accuracy = [100 * float(run["test_accuracy"]) for run in runs]
        parameters = np.mean([int(run["parameters"]) for run in runs])
        rows.append((name, runs[0]["options"], np.mean(accuracy), np.std(accuracy, ddof=1), parameters))
    alone = pd.DataFrame(rows, columns=["method", "options", "accuracy", "deviation", "parameters"]).set_index("method")
    runs = pd.read_csv(results / "pairs.csv").assign(accuracy=lambda frame: 100 * frame.test_accuracy)
    pairs = runs.groupby(["one", "other"], sort=False).agg(
        accuracy=("accuracy", "mean"),
        parameters=("parameters", "mean"),
        seeds=("seed", "size"),
        reason=(REASON, "first"),
    )
    both = [alone.accuracy.loc[pairs.index.get_level_values(name)].to_numpy() for name in PAIRS[:2]]
    pairs["better"] = (pairs.accuracy - np.maximum(*both)).round(2)
    pairs["worse"] = (pairs.accuracy - np.minimum(*both)).round(2)
    return alone, pairs


def singles(alone: pd.DataFrame) -> pd.DataFrame:
    """Return a row for each method alone."""
    rows = []
    for name, run in alone.iterrows():
        options = ", ".join(f"{key}={value}" for key, value in json.loads(run.options).items())
        rows.append(
            {
                "method": "none (SGD)" if name == NONE else name,
                "options": options or "–",
                "test accuracy, %": f"{run.accuracy:.1f} ± {run.deviation:.1f}",
                "minus none": "–" if name == NONE else f"{run.accuracy - alone.accuracy[NONE]:+.1f}",
                "parameters left": f"{run.parameters:,.0f}",
            }
        )
    return pd.DataFrame(rows)


def by_name(results: Path) -> pd.DataFrame:
    """Return a row for each method with its default options."""
    runs, rows = pd.read_csv(results / "alone.csv"), []
    for name, options in DEFAULTS.items():
        own = runs[(runs.method == name) & (runs.options == json.dumps(options))]
        accuracy = 100 * own.test_accuracy
        rows.append(
            {
                "method": "none (SGD)" if name == NONE else name,
                "test accuracy, %": f"{accuracy.mean():.1f} ± {accuracy.std():.1f}",
                "parameters left": f"{own.parameters.mean():,.0f}",
            }
        )
    return pd.DataFrame(rows)


def poor(pairs: pd.DataFrame) -> pd.DataFrame:
    """Return a row for each pair that is neither near the better of its methods nor refused, the worst first."""
    found = pairs[pairs.better < -100 * NEAR].sort_values("better", kind="stable")
    rows = [
        {
            "pair": " + ".join(name),
            "test accuracy, %": f"{run.accuracy:.1f}",
            "minus the better alone": f"{run.better:+.1f}",
            "minus the other alone": f"{run.worse:+.1f}",
            "parameters left": f"{run.parameters:,.0f}",
        }
        for name, run in found.iterrows()
    ]
    return pd.DataFrame(rows)


def refused(pairs: pd.DataFrame) -> pd.DataFrame:
    """Return a row for each pair that is refused."""
    found = pairs[pairs.reason.notna()]
    return pd.DataFrame([{"pair": " + ".join(name), "reason": run.reason} for name, run in found.iterrows()])


def matrix(alone: pd.DataFrame, pairs: pd.DataFrame) -> Figure:
    """Return a cell for each pair, coloured by its accuracy minus that of the better method alone."""
    names = [name for name in alone.index if name != NONE]
    place = {name: number for number, name in enumerate(names)}
    colours = LinearSegmentedColormap.from_list("pairs", [PALETTE[1], "white", PALETTE[0]])
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 0.92 * PAGE_WIDTH), layout="constrained")
        axes = made.subplots()
        values = np.full((len(names), len(names)), np.nan)
        for (one, other), pair in pairs.iterrows():
            x, y = place[one], place[other]
            values[y, x] = pair.better
            text, colour = ("×", GREY) if pd.notna(pair.reason) else (f"{pair.better:+.1f}", "black")
            weight = "bold" if pair.better < -100 * NEAR else "normal"
            axes.text(x, y, text, ha="center", va="center", fontsize=5.2, color=colour, weight=weight)
        for name, number in place.items():
            axes.text(number, number, f"{alone.accuracy[name]:.1f}", ha="center", va="center", fontsize=5.2, color=GREY)
        image = axes.imshow(values, cmap=colours, vmin=-LIMIT, vmax=LIMIT)
        axes.set_xticks(range(len(names)), names, rotation=90)
        axes.set_yticks(range(len(names)), names)
        axes.tick_params(length=0)
        axes.grid(visible=False)
        axes.spines[:].set_visible(False)
        made.colorbar(image, ax=axes, shrink=0.5, label="accuracy minus the better alone, points")
        axes.text(
            len(names) - 0.5,
            0,
            "diagonal: each method alone, %\n×: refused\nbold: more than 3 points worse",
            ha="right",
        )
    return made


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    alone, pairs = read(results)
    tables = {"table": singles(alone), "table-pairs": poor(pairs), "table-refused": refused(pairs)}
    publish_results(tables | {"table-defaults": by_name(results)}, {"figure": matrix(alone, pairs)}, out)
    no, bad = len(tables["table-refused"]), len(tables["table-pairs"])
    print(f"{len(pairs)} pairs: {len(pairs) - no - bad} near the better alone, {no} refused, {bad} neither")


if __name__ == "__main__":
    main()
