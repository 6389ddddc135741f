"""The figure of a forecast: the throughput of each distributed strategy against the number of ranks."""

from collections.abc import Mapping, Sequence

from matplotlib.figure import Figure
from matplotlib.ticker import NullLocator, StrMethodFormatter

from structlearn.analysis.style import GREY, PAGE_WIDTH, figure_style, line_style
from structlearn.arguments.exchange_labels import respell_exchanges


def throughput_figure(rows: Sequence[tuple[int, Mapping[str, float], str]], title: str, note: str) -> Figure:
    """Plot total throughput on the left and efficiency on the right; rings mark the recommended strategy.

    Args:
        rows: Each has a number of ranks, every strategy's speedup over a single rank, and the recommended strategy.
        title: The text above the panels.
        note: The text below them.
    """
    ranks = [count for count, _, _ in rows]
    with figure_style():
        figure = Figure(figsize=(PAGE_WIDTH, 3.3), layout="constrained")
        left, right = figure.subplots(1, 2)
        for axes, units in ((left, dict.fromkeys(ranks, 1.0)), (right, {count: count / 100 for count in ranks})):
            axes.plot(ranks, [count / units[count] for count in ranks], color=GREY, linewidth=0.6, label="ideal")
            for index, name in enumerate(rows[0][1]):
                curve_style, values = line_style(index), [speedup[name] / units[count] for count, speedup, _ in rows]
                axes.plot(
                    ranks,
                    values,
                    color=curve_style.colour,
                    linestyle=curve_style.dash,
                    marker=curve_style.marker,
                    label=respell_exchanges(name),
                )
            taken = [speedup[take] / units[count] for count, speedup, take in rows]
            axes.plot(ranks, taken, "ko", markersize=8, fillstyle="none", markeredgewidth=0.7, label="the one to take")
            axes.set(xscale="log", xlabel="ranks")
            axes.set_xticks(ranks, map(str, ranks), fontsize=6.5)
            axes.xaxis.set_minor_locator(NullLocator())
        left.set(yscale="log", ylabel="all ranks over one rank alone")
        left.yaxis.set_major_formatter(StrMethodFormatter("{x:,g}"))
        left.legend(loc="best")
        right.set(ylim=(0, 105), ylabel="share of the ideal (%)")
        figure.suptitle(f"Expected throughput: {title}", fontsize=7.5)
        figure.supxlabel(note, fontsize=6.5, color="#444444")
        return figure
