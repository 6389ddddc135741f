"""Make the tables and figures of the neural tangent kernel from the kept results.

python experiments/reproductions/hayou/tangent_kernel/figure.py
"""

from pathlib import Path

import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, figure_style, line_style

STARTS = {"ordered": "tanh, ordered", "edge": "tanh, edge", "chaotic": "tanh, chaotic", "relu": "ReLU, edge"}


def spanned(values: pd.Series) -> str:
    return f"{values.median():.2f} ({values.min():.2f} to {values.max():.2f})"


def paths_table(paths: pd.DataFrame) -> pd.DataFrame:
    """Return a row for each width, after the last step."""
    return pd.DataFrame(
        {
            "width": row.width,
            "kernel: from infinite": f"{row.from_infinite:.3f}",
            "kernel: moved": f"{row.moved:.3f}",
            "outputs: real from linear": f"{row.gap:.3f}",
            "loss: real / linear / predicted": (
                f"{row.loss_real:.4f} / {row.loss_linear:.4f} / {row.loss_predicted:.4f}"
            ),
            "spread: real / linear / predicted": (
                f"{row.spread_real:.3f} / {row.spread_linear:.3f} / {row.spread_predicted:.3f}"
            ),
        }
        for row in paths[paths.step == paths.step.max()].itertuples()
    )


def paths_figure(paths: pd.DataFrame) -> Figure:
    """Draw a column for each width: the loss above, the spread of the outputs below."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 3.9), layout="constrained")
        panels = made.subplots(2, paths.width.nunique(), sharex=True, sharey="row", squeeze=False)
        for (upper, lower), (width, mine) in zip(panels.T, paths.groupby("width"), strict=True):
            upper.fill_between(mine.step, mine.loss_low, mine.loss_high, color=GREY, alpha=0.25, lw=0)
            lower.plot(mine.step, mine.spread_simulated, c=GREY, alpha=0.4, lw=3, label="many linearised runs")
            for axes, what in ((upper, "loss"), (lower, "spread")):
                axes.plot(mine.step, mine[f"{what}_predicted"], "k-", lw=0.9, label="predicted")
                axes.plot(
                    mine.step,
                    mine[f"{what}_linear"],
                    "o",
                    c=line_style(0).colour,
                    mfc="none",
                    label="a few linearised runs",
                )
                axes.plot(mine.step, mine[f"{what}_real"], ".", c=line_style(1).colour, label="real runs, same batches")
            upper.set(title=f"width {width:,}", xscale="log", yscale="log")
            lower.set(xlabel="step", ylim=(0, 1.05 * paths.filter(like="spread").max(axis=None)))
        panels[0, 0].set_ylabel("loss on all samples")
        panels[1, 0].set_ylabel("deviation of an output")
        made.legend(*panels[1, 0].get_legend_handles_labels(), loc="outside lower center", ncols=4)
    return made


def ceilings_table(ceilings: pd.DataFrame) -> pd.DataFrame:
    """Return a row for each network, batch size and momentum."""
    return pd.DataFrame(
        {
            "network": model,
            "batch": size,
            "momentum": momentum,
            "ceiling": f"{mine.ceiling.median():.3g}",
            "the mean's bound / ceiling": f"{(mine.of_mean / mine.ceiling).median():.1f}",
            "unstable / ceiling": spanned(mine.unstable),
            "fails / ceiling": spanned(mine.fails),
        }
        for (model, size, momentum), mine in ceilings.groupby(["model", "batch_size", "momentum"], sort=False)
    )


def ceilings_figure(ceilings: pd.DataFrame) -> Figure:
    """Draw the rates that were found against the ceiling, for each seed and setting."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 3.0), layout="constrained")
        panels = made.subplots(1, 2, sharex=True, sharey=True)
        for axes, what, title in zip(
            panels,
            ("unstable", "fails"),
            ("the loss rises 100 times", "it ends no better than a constant"),
            strict=True,
        ):
            ends = [ceilings.ceiling.min() / 1.5, ceilings.ceiling.max() * 1.5]
            axes.plot(ends, ends, c=GREY, lw=0.7, label="as predicted")
            for place, (model, mine) in enumerate(ceilings.groupby("model", sort=False)):
                line = line_style(place)
                axes.plot(mine.ceiling, mine.ceiling * mine[what], line.marker, c=line.colour, alpha=0.7, label=model)
            axes.set(title=title, xscale="log", yscale="log", xlabel="ceiling, predicted before training")
        panels[0].set_ylabel("least rate at which it happens")
        panels[0].legend(loc="lower right")
    return made


def sampling_table(sampling: pd.DataFrame) -> pd.DataFrame:
    """Return a row for each batch size and momentum."""
    return pd.DataFrame(
        {
            "batch": size,
            "momentum": momentum,
            "ceiling": f"{mine.ceiling.median():.3g}",
            "drawn anew: unstable / ceiling": spanned(mine.unstable[~mine.epochs]),
            "by epoch: unstable / ceiling": spanned(mine.unstable[mine.epochs]),
        }
        for (size, momentum), mine in sampling.groupby(["batch_size", "momentum"])
    )


def spectra_table(spectra: pd.DataFrame) -> pd.DataFrame:
    """Return a row for each start and depth."""
    return pd.DataFrame(
        {
            "start": STARTS[start],
            "layers": layers,
            "largest eigenvalue": f"{mine.eigenvalue.iloc[0]:.3g}",
            "largest / least": f"{mine.eigenvalue.iloc[0] / mine.eigenvalue.iloc[-1]:.3g}",
            "training loss": f"{mine.loss.iloc[0]:.3f}",
            "held-out accuracy, %": f"{100 * mine.held_out.iloc[0]:.0f}",
        }
        for (start, layers), mine in spectra.groupby(["start", "layers"], sort=False)
    )


def spectra_figure(spectra: pd.DataFrame) -> Figure:
    """Draw the eigenvalues over the largest, a panel for each depth."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 2.7), layout="constrained")
        panels = made.subplots(1, spectra.layers.nunique(), sharey=True, squeeze=False)[0]
        for axes, (layers, deep) in zip(panels, spectra.groupby("layers"), strict=True):
            for place, (start, mine) in enumerate(deep.groupby("start", sort=False)):
                line, shares = line_style(place), mine.eigenvalue / mine.eigenvalue.iloc[0]
                axes.plot(mine.place, shares, c=line.colour, ls=line.dash, label=STARTS[start])
            axes.set(title=f"{layers} hidden layers", xscale="log", yscale="log", xlabel="place of the eigenvalue")
        panels[0].set_ylabel("eigenvalue / the largest")
        panels[0].legend(loc="lower left")
    return made


def main() -> None:
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    tables = {"paths": paths_table, "ceilings": ceilings_table, "sampling": sampling_table, "spectra": spectra_table}
    figures = {"paths": paths_figure, "ceilings": ceilings_figure, "spectra": spectra_figure}
    found = {part: pd.read_csv(results / f"{part}.csv") for part in tables}
    publish_results(
        {f"table-{part}": make(found[part]) for part, make in tables.items()},
        {part: make(found[part]) for part, make in figures.items()},
        out,
    )


if __name__ == "__main__":
    main()
