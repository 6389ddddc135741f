"""The tables and the figure of this experiment, from what ``run.py`` wrote.

python tests/stress/defaults/figure.py [--results DIR] [--out DIR]
"""

from pathlib import Path

import pandas as pd
from cases import PARTS, PLAIN
from matplotlib.figure import Figure
from shortfall import JUDGED, LONGER, NEAR, distances, read

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

HERE = Path(__file__).parent
TITLES = {"digits": "digits", "fashion": "Fashion-MNIST"}


def alone(results: Path) -> pd.DataFrame:
    """Return a row for each choice that is not the default: what it gains on both data sets."""
    columns = {}
    names = list(dict.fromkeys(each.name for each in PARTS["alone-digits"]()))
    for data, title in TITLES.items():
        runs = read(results / f"alone-{data}.csv").groupby("name").test.agg(["mean", "std"]).loc[names]
        columns[f"{title}, %"] = [f"{run['mean']:.1f} ± {run['std']:.1f}" for _, run in runs.iterrows()]
        columns[f"{title}, minus defaults"] = (runs["mean"] - runs.loc[PLAIN, "mean"]).map("{:+.1f}".format).tolist()
    return pd.DataFrame({"choice": names, **columns})


def rates(results: Path) -> pd.DataFrame:
    """Return Alrao's runs, with their distance from SGD at its best rate by validation, in the column `minus`."""
    runs = read(results / "rates.csv")
    runs[["network", "how"]] = runs.name.str.split(": ", n=1, expand=True)
    is_sgd = runs.how.str.startswith("sgd")
    tried = runs[is_sgd].groupby(["network", "how"], as_index=False)[["valid", "test"]].mean()
    best = tried.loc[tried.groupby("network").valid.idxmax()].set_index("network").test
    ours = runs[~is_sgd]
    return ours.assign(how=ours.how.str.removeprefix("alrao, "), minus=ours.test - ours.network.map(best))


def beside_sgd(runs: pd.DataFrame) -> pd.DataFrame:
    """Return a row for each network: mean and lowest distance of five seeds."""
    rows = []
    for network, own in runs.groupby("network", sort=False):
        cells = own.groupby("how", sort=False).minus.agg(["mean", "min"])
        texts = {how: f"{cell['mean']:+.1f} ({cell['min']:+.1f})" for how, cell in cells.iterrows()}
        rows.append({"network": network, **texts})
    return pd.DataFrame(rows)


def pairs(results: Path) -> pd.DataFrame:
    """Return the pairs that lose more than NEAR against the weaker of their choices alone."""
    single = read(results / "alone-digits.csv").groupby("name").test.mean()
    runs = read(results / "pairs-digits.csv")
    weaker = runs.name.map(lambda name: min(single[each] for each in name.split(" + ")))
    rows = runs.assign(lost=runs.test - weaker).sort_values("lost")
    rows = rows[rows.lost < -NEAR]
    return pd.DataFrame(
        {
            "pair": rows.name,
            "test accuracy, %": rows.test.map("{:.1f}".format),
            "minus the weaker alone": rows.lost.map("{:+.1f}".format),
        }
    )


def together(results: Path) -> pd.DataFrame:
    """Return a row for each data set and kind of combination: how many lose more than they may."""
    rows = []
    for data, title in TITLES.items():
        found = distances(read(results / f"together-{data}.csv"))
        pruned, four = (found.index.str.contains(word) for word in ("pruning", "4 ranks"))
        for (prunes, many), own in found.groupby([pruned, four]):
            rows.append(
                {
                    "data": title,
                    "pruning": "yes" if prunes else "no",
                    "ranks": "4" if many else "1 or 2",
                    "fall short": f"{own.short.sum()} of {len(own)}",
                    "median, minus defaults": f"{own.minus.median():+.1f}",
                    "lowest": f"{own.minus.min():+.1f}",
                }
            )
    return pd.DataFrame(rows)


def shortfalls(results: Path) -> pd.DataFrame:
    """Return all that loses more than it may, and what it loses in a longer run."""
    runs, frames = read(results / "longer.csv"), []
    for part, data in JUDGED:
        found = distances(read(results / f"{part}-{data}.csv")).query("short")
        later = distances(runs[runs.part == f"{part}, {data}"]).minus
        columns = {
            "data": TITLES[data],
            "choices": found.index,
            "minus defaults": [f"{each:+.1f}" for each in found.minus],
            f"after {LONGER} times the epochs": [f"{later[name]:+.1f}" for name in found.index],
        }
        frames.append(pd.DataFrame(columns, dtype=object))
    return pd.concat(frames, ignore_index=True)


def figure(runs: pd.DataFrame) -> Figure:
    """Return Alrao's runs as points: their distance from SGD at its best rate."""
    with figure_style():
        drawn = Figure(figsize=(PAGE_WIDTH, 3.6), layout="constrained")
        axes = drawn.subplots()
        networks, ways = sorted(runs.network.unique()), list(runs.how.unique())
        for number, (way, colour) in enumerate(zip(ways, PALETTE, strict=False)):
            each = runs[runs.how == way]
            places = each.network.map(networks.index) + 0.18 * (number - (len(ways) - 1) / 2)
            axes.scatter(each.minus, places, s=6, color=colour, label=way, linewidths=0)
        axes.axvline(0, color=GREY, linewidth=0.8)
        axes.axvline(-NEAR, color=GREY, linewidth=0.8, linestyle=":")
        axes.set_yticks(range(len(networks)), networks)
        axes.invert_yaxis()
        axes.set_xlabel("test accuracy, minus that of SGD at its best rate, in points")
        drawn.legend(loc="outside upper center", ncols=len(ways), frameon=False)
    return drawn


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    runs = rates(results)
    far = runs[runs.minus < -NEAR]
    print(f"{len(far)} of {len(runs)} runs with Alrao lose over {NEAR:g} points; the lowest: {runs.minus.min():.1f}")
    tables = {"alone": alone(results), "alrao": beside_sgd(runs), "pairs": pairs(results)}
    tables |= {"combinations": together(results), "shortfalls": shortfalls(results)}
    publish_results(tables, {"figure": figure(runs)}, out)


if __name__ == "__main__":
    main()
