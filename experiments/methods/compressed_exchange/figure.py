"""The tables and the figure of this experiment, from what ``run.py`` wrote.

python experiments/methods/compressed_exchange/figure.py [--results DIR] [--out DIR]
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

SETTING: Final = ["steps", "ranks", "side"]


def chosen_runs(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the runs at each side's best rate, with the share of sync's gain over one rank that each keeps."""
    best = runs[runs.seed == 0].sort_values(["valid_loss", "lr"]).drop_duplicates(SETTING)
    chosen = runs.merge(best[[*SETTING, "lr"]])
    alone = chosen[chosen.side == "one rank"].set_index(["steps", "seed"]).test_loss.rename("alone")
    sync = chosen[chosen.side == "sync"].set_index(["steps", "ranks", "seed"]).test_loss.rename("sync")
    chosen = chosen.join(alone, on=["steps", "seed"]).join(sync, on=["steps", "ranks", "seed"])
    return chosen.assign(gain=100 * (chosen.alone - chosen.test_loss) / (chosen.alone - chosen.sync))


def mean_and_deviation(values: pd.Series, digits: int) -> str:
    """Return the mean, with the standard deviation if there are several values."""
    return f"{values.mean():.{digits}f}" + f" ± {values.std():.{digits}f}" * (len(values) > 1)


def table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the loss, the gain and the bytes of each side: means over the seeds, with standard deviations."""
    rows = []
    for (_, ranks, side), found in runs.groupby(SETTING):
        compared = side not in {"one rank", "sync"}
        rows.append(
            {
                "ranks": ranks,
                "side": side,
                "learning rate": f"{found.lr.iloc[0]:g}",
                "seeds": len(found),
                "test loss": mean_and_deviation(found.test_loss, 3),
                "gain kept, %": mean_and_deviation(found.gain, 0) if compared else "",
                "bytes, of sync's": f"1/{1 / found.bytes_fraction.mean():.0f}" if compared else "",
                "order": found.test_loss.mean(),
            }
        )
    return pd.DataFrame(rows).sort_values(["ranks", "order"]).drop(columns="order")


def figure(runs: pd.DataFrame) -> Figure:
    """Return the gain of each side as a bar, with a dot for each seed, and a panel for each number of ranks."""
    runs = runs[~runs.side.isin(["one rank", "sync"])]
    sides = runs.groupby("side").gain.mean().sort_values().index
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 2.4), layout="constrained")
        panels = made.subplots(1, runs.ranks.nunique(), sharex=True, sharey=True, squeeze=False)[0]
        for axes, (ranks, of_ranks) in zip(panels, runs.groupby("ranks"), strict=True):
            for side, found in of_ranks.groupby("side"):
                place = sides.get_loc(side)
                axes.barh(place, found.gain.mean(), color=PALETTE[0] if "sign" in str(side) else GREY)
                axes.plot(found.gain, [place] * len(found), "k.", markersize=3)
                axes.text(2, place, f"1/{1 / found.bytes_fraction.mean():.0f}", va="center", color="white", fontsize=7)
            axes.set(title=f"{ranks} ranks", xlim=(0, 100), yticks=range(len(sides)), yticklabels=sides)
        made.supxlabel(
            "Share of sync's gain over one rank, %. In the bars: bytes, as a fraction of sync's", fontsize=8.5
        )
    return made


def main() -> None:
    """Write the tables and the figure."""
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    chosen = chosen_runs(pd.read_csv(results / "runs.csv"))
    tables = {f"table-{steps}-steps": table(runs) for steps, runs in chosen.groupby("steps")}
    publish_results(tables, {"figure": figure(chosen[chosen.steps == chosen.steps.min()])}, out)


if __name__ == "__main__":
    main()
