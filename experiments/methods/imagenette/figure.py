"""The table and the figure of this experiment, from its records and from what ``plain.py`` wrote.

python experiments/methods/imagenette/figure.py [--results DIR] [--out DIR]
"""

from pathlib import Path

import pandas as pd
from matplotlib.figure import Figure

from structlearn import analysis
from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

HERE = Path(__file__).parent
PLAIN = "plain PyTorch"


def sides(records: analysis.Records) -> pd.DataFrame:
    """Epochs of each run with the name of its side."""
    runs = records.runs.set_index("run")
    names = {}
    for run, row in runs.iterrows():
        learns = "Alrao" if row["config.optimizer.name"] == "alrao" else "SGD"
        half = pd.notna(row.get("config.data.train_size"))
        start = "from the run with sync" if isinstance(row.get("config.model.weights"), str) else "from new weights"
        names[run] = f"half of the images, {start}" if half else f"{row['config.exchange.name']}, {learns}"
    found = records.epochs.assign(side=records.epochs.run.map(names), accuracy=100 * records.epochs.valid_accuracy)
    return found[["side", "epoch", "seconds", "accuracy"]]


def table(epochs: pd.DataFrame) -> pd.DataFrame:
    """Where each side ends."""
    last = epochs.groupby("side", sort=False).last()
    return pd.DataFrame(
        {
            "side": last.index,
            "epochs": last.epoch.astype(int).astype(str).to_numpy(),
            "minutes": (last.seconds / 60).map("{:.1f}".format).to_numpy(),
            "accuracy, %": last.accuracy.map("{:.1f}".format).to_numpy(),
        }
    )


def figure(epochs: pd.DataFrame) -> Figure:
    """Accuracy on the validation images against time."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH * 0.6, 2.9), layout="constrained")
        axes = made.subplots()
        colours = iter(PALETTE)
        for side, mine in epochs.groupby("side", sort=False):
            colour = GREY if side == PLAIN else next(colours)
            axes.plot(mine.seconds / 60, mine.accuracy, marker="o", markersize=3, color=colour, label=side)
        axes.set(xlabel="minutes, evaluation included", ylabel="validation accuracy, %", xlim=(0, None), ylim=(0, 100))
        axes.legend()
    return made


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    epochs = sides(analysis.load(results)).dropna()
    plain = pd.read_csv(results / "plain.csv").assign(side=PLAIN)
    plain["accuracy"] *= 100
    whole = epochs[~epochs.side.str.startswith("half")]
    everything = pd.concat([whole, plain[list(epochs)], epochs[epochs.side.str.startswith("half")]])
    publish_results(
        {"table": table(everything)}, {"figure": figure(everything[~everything.side.str.startswith("half")])}, out
    )


if __name__ == "__main__":
    main()
