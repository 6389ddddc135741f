"""Make the tables and figures of the estimators of eigenvalues from the kept results.

python experiments/reproductions/hayou/eigenvalues/figure.py
"""

from pathlib import Path

import pandas as pd
from matplotlib.figure import Figure
from matplotlib.ticker import NullLocator

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, LineStyle, figure_style, line_style

ESTIMATORS = ("analytical", "invariant", "autoencoder")
LOOKS = {"sample": LineStyle(GREY), "oracle": LineStyle("black", ":")} | {
    name: line_style(at) for at, name in enumerate(ESTIMATORS)
}
ERRORS = {"matrix": "of the covariance", "population": "against the population's eigenvalues"}
LEAST = 1e-4
"""Least error that is drawn."""
FEW = 0.5
"""Largest n / p that counts as few samples."""


def removed_table(errors: pd.DataFrame, ratio: float) -> pd.DataFrame:
    """Return the share of the sample's squared error that each estimator removes, for each kind of error."""
    rows = []
    for case, mine in errors[errors.ratio == ratio].groupby("case", sort=False):
        found, row = mine.set_index("estimator"), {"population": case}
        for error, name in {"matrix": "matrix", "oracle": "u'Cu", "population": "eigenvalues"}.items():
            shares = 100 * (1 - found[error] / found[error]["sample"])
            row[name] = " / ".join(f"{round(shares[each])}" for each in ESTIMATORS)
            if error == "matrix":
                row["matrix: oracle"] = f"{round(shares['oracle'])}"
        rows.append(row)
    return pd.DataFrame(rows)


def claim_table(errors: pd.DataFrame) -> pd.DataFrame:
    """Return at how many ratios of few samples the autoencoder is better, level, or worse, by two standard errors."""
    rows = []
    for case, mine in errors[errors.ratio <= FEW].groupby("case", sort=False):
        found, row = mine.set_index(["estimator", "ratio"]).sort_index(), {"population": case}
        for error, name in {"population": "eigenvalues", "matrix": "matrix"}.items():
            for rival in ("invariant", "analytical"):
                gain = (found.loc[rival, error] - found.loc["autoencoder", error]) / found.loc[rival, f"{error}_se"]
                row[f"{name}: {rival}"] = f"{(gain > 2).sum()} / {(gain.abs() <= 2).sum()} / {(gain < -2).sum()}"
        rows.append(row)
    return pd.DataFrame(rows)


def unseen_table(network: pd.DataFrame) -> pd.DataFrame:
    """Return the share of the variance outside the span of the samples: the true one, and each estimate."""
    rows = []
    for (case, n), mine in network[network.ratio <= FEW].groupby(["case", "n"], sort=False):
        found = mine.set_index("estimator")
        shares = {name: f"{100 * found.unseen[name]:.1f}" for name in ("oracle", *ESTIMATORS)}
        rows.append({"": case, "samples": n + 1, "effective": f"{found.effective.iloc[0] * (n + 1):.0f}", **shares})
    return pd.DataFrame(rows)


def extremes_table(extremes: pd.DataFrame) -> pd.DataFrame:
    """Return how often, in %, the largest sample eigenvalue is too large and the smallest too small."""
    cells = extremes.assign(cell=[f"{100 * row.above:.0f} / {100 * row.below:.0f}" for row in extremes.itertuples()])
    rows = [
        {"population": case, **dict(zip(mine.p.map("p = {}".format), mine.cell, strict=True))}
        for case, mine in cells.groupby("case", sort=False)
    ]
    return pd.DataFrame(rows)


def errors_figure(errors: pd.DataFrame, error: str) -> Figure:
    """Draw one kind of error against n / p, a panel for each population."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 5.0), layout="constrained")
        panels = list(made.subplots(3, 4).flat)
        for axes, (case, mine) in zip(panels, errors.groupby("case", sort=False), strict=False):
            for name, line in LOOKS.items():
                own = mine[(mine.estimator == name) & (mine[error] > 1e-12)]  # the oracle of the identity is exact
                axes.plot(own.ratio, own[error], c=line.colour, ls=line.dash, marker=line.marker, label=name, lw=1)
            axes.set(xscale="log", yscale="log")
            axes.set_title(f"{case} (p = {mine.p.iloc[0]})", loc="left")
            axes.set_xticks([0.125, 0.5, 2, 8], ["1/8", "1/2", "2", "8"])
            axes.set_ylim(bottom=max(axes.get_ylim()[0], LEAST))
            axes.xaxis.set_minor_locator(NullLocator())
            axes.tick_params(axis="y", which="minor", labelleft=False)
        for axes in panels[errors.case.nunique() :]:
            axes.set_axis_off()
        panels[-2].legend(*panels[0].get_legend_handles_labels(), loc="center")
        made.supxlabel("n / p: samples for each feature", fontsize=8)
        made.supylabel(f"relative squared error {ERRORS[error]}", fontsize=8)
        return made


def extremes_figure(extremes: pd.DataFrame) -> Figure:
    """Draw the share of draws whose extreme eigenvalues are further out than the population's."""
    titles = {"above": "the largest is above the population's", "below": "the smallest is below the population's"}
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 2.0), layout="constrained")
        for axes, (key, title) in zip(made.subplots(1, 2, sharey=True), titles.items(), strict=True):
            for place, (case, mine) in enumerate(extremes.groupby("case", sort=False)):
                line = line_style(place)
                axes.plot(mine.p, 100 * mine[key], c=line.colour, ls=line.dash, marker=line.marker, label=case)
            axes.set(xscale="log", xlabel=f"p, with n = {extremes.ratio.iloc[0]} p", ylim=(0, 104))
            axes.set_title(title, loc="left")
        made.axes[0].set_ylabel("% of draws")
        made.axes[1].legend(loc="lower right")
        return made


def main() -> None:
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    simulated, network, extremes = (
        pd.read_csv(results / f"{name}.csv") for name in ("simulated", "network", "extremes")
    )
    errors = pd.concat([simulated, network], ignore_index=True)
    tables = {
        "table-few": removed_table(errors, FEW), "table-many": removed_table(errors, 2),
        "table-claim": claim_table(errors),
        "table-unseen": unseen_table(network), "table-extremes": extremes_table(extremes),
    }  # fmt: skip
    publish_results(
        tables, {error: errors_figure(errors, error) for error in ERRORS} | {"extremes": extremes_figure(extremes)}, out
    )


if __name__ == "__main__":
    main()
