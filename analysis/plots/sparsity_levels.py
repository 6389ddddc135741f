"""Scores of sparse runs against the fraction of weights kept: a table by sparsity level, and its figure."""

from typing import Final

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter

from structlearn.analysis.load import Records
from structlearn.analysis.metric_columns import counterpart_on_test, metric_columns, monitored
from structlearn.analysis.plots.drawing import ACCURACY_TITLES, draw_legend, metric_title
from structlearn.analysis.plots.mean_curves import LegendStyles, line_styles
from structlearn.analysis.plots.panel_layout import add_panel_grid, make_figure
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.style import PAGE_WIDTH, figure_style

MAX_LINES: Final = 8
"""Maximum number of lines to draw; later ones are omitted."""
_PRUNING_AMOUNT_COLUMNS: Final = ("config.sparsity.share", "config.sparsity.file")
"""Config keys in which the settings on one line may differ."""
_SCORE_COLUMNS: Final = ["parameters", "valid_loss", "valid_accuracy", "test_loss", "test_accuracy"]


def levels(records: Records) -> pd.DataFrame:
    """Return one row per sparse run and evaluated sparsity level.

    `kept` and `live` are fractions of the weights. Scores are from the level's epoch with the lowest validation loss,
    or from its last epoch if there is no validation split. `epoch` and `step` count from the start of the level.
    """
    sums = records.sparsity.groupby(["run", "level", "epoch"], sort=False)[["weights", "kept", "live"]].sum()
    starts = sums[["kept", "live"]].div(sums["weights"], axis=0).reset_index().rename(columns={"epoch": "first"})
    epochs = records.epochs[records.epochs["run"].isin(starts["run"])].astype({"run": object})
    starts = starts.astype({"run": object}).sort_values("first")
    rows = pd.merge_asof(epochs.sort_values("epoch"), starts, left_on="epoch", right_on="first", by="run")
    rows["step"] -= rows["step"] * (rows["first"] - 1) // rows["epoch"]  # steps are recounted if batch or ranks change
    rows["epoch"] -= rows["first"] - 1
    rows = rows.dropna(subset=["valid_loss", "test_loss"], how="all")
    rows = rows.sort_values("epoch", ascending=False).sort_values("valid_loss", kind="stable")
    best = rows.drop_duplicates(["run", "level"]).sort_values(["run", "level"], ignore_index=True)
    ranking = monitored(records.runs)
    metrics = [
        *metric_columns(records.runs),
        *([ranking.column, counterpart_on_test(ranking.column)] if ranking else []),
    ]
    return best[list(dict.fromkeys(["run", "level", "kept", "live", "epoch", "step", *_SCORE_COLUMNS, *metrics]))]


def level_table(records: Records, runs: pd.DataFrame, names: SettingLabels, measure: str) -> pd.DataFrame:
    """Return the mean, minimum and maximum over seeds of a metric and of its step, per setting and level.

    Settings that differ only in the amount of pruning share a `line`. Runs that failed to learn are included.

    Args:
        records: The loaded records.
        runs: The runs to include, from `group_runs`; only those that are done count.
        names: Display labels for their settings.
        measure: A metric, such as `test_accuracy`.
    """
    runs = runs[(runs["state"] == "done") & runs["run"].isin(records.sparsity["run"])]
    keys = [key for key in names.keys if key not in _PRUNING_AMOUNT_COLUMNS] or ["config.sparsity.name"]
    tokens = runs[keys].map(repr).agg(tuple, axis=1)
    first = ~tokens.duplicated()
    named = dict(zip(tokens[first], names.settings(runs.loc[first, keys].to_dict("records")), strict=True))  # type: ignore[arg-type]
    rows = runs[["run", "group"]].assign(line=tokens.map(named.get)).merge(levels(records), on="run")
    return over_seeds(rows, ["line", "group", "level"], measure)


def over_seeds(rows: pd.DataFrame, keys: list[str], measure: str) -> pd.DataFrame:
    """Average the rows of :func:`levels` with equal `keys`; add the minimum and maximum of the metric and the step."""
    by = rows.groupby(keys, sort=False)
    table = by.agg(seeds=("kept", "size"), kept=("kept", "mean"), parameters=("parameters", "mean"))
    for name in (measure, "step"):
        table[name], table[f"{name}_low"], table[f"{name}_high"] = by[name].mean(), by[name].min(), by[name].max()
    return table.reset_index()


def level_figure(table: pd.DataFrame, measure: str, title: str = "", width: float = PAGE_WIDTH) -> Figure:
    """Plot a metric, and the step of the lowest validation loss, against the weights kept; bars span the seeds.

    Args:
        table: The result of :func:`level_table`, or any frame with its columns.
        measure: The metric that was given to :func:`level_table`.
        title: The text above the panels.
        width: Figure width in inches.
    """
    looks = dict(list(line_styles(table, "line").items())[:MAX_LINES])
    panels = {measure: metric_title(measure), "step": "step of the lowest validation loss"}
    with figure_style():
        figure = make_figure(width, 0, title, "mean over the seeds; bars from the lowest to the highest")
        cells = [axes for row in add_panel_grid(figure, len(panels), 2 if width > 5 else 1, 2.4) for axes in row]
        for axes, (name, label) in zip(cells, panels.items(), strict=True):
            for line, curve_style in looks.items():
                rows = table[table["line"] == line].sort_values("kept")
                scale = 100 if name in ACCURACY_TITLES else 1
                middle, low, high = (scale * rows[f"{name}{end}"] for end in ("", "_low", "_high"))
                axes.errorbar(
                    100 * rows["kept"], middle, [(middle - low).clip(lower=0), (high - middle).clip(lower=0)],
                    color=curve_style.colour, linestyle=curve_style.dash, marker=curve_style.marker,
                    markersize=3, elinewidth=0.6,
                )  # fmt: skip
            axes.set_ylabel(label)
            format_kept_axis(axes)
        draw_legend(figure, None, LegendStyles({}, list(looks.items())), cells)
        return figure


def format_kept_axis(axes: Axes) -> None:
    """Format the x axis as the percentage of weights kept: logarithmic and descending."""
    low, high = axes.dataLim.intervalx
    axes.set_xscale("log")
    axes.invert_xaxis()
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if high < 200 * low else (1,), numticks=9))
    axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
    axes.xaxis.set_minor_formatter(NullFormatter())
    axes.set_xlabel("weights kept (%)")
