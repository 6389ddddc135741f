"""Column headings and number formats for the HTML report, Markdown and TeX."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pandas as pd

from structlearn.analysis.groups import title, value_text

if TYPE_CHECKING:
    from collections.abc import Callable

    from structlearn.analysis.names import Names

MISSING = "–"


def loss(value: float) -> str:
    """Format a loss with four decimals, or in scientific notation if it is very small or very large."""
    return f"{value:.4f}" if value == 0 or 1e-3 <= abs(value) < 1e4 else f"{value:.2e}"


def percent(value: float) -> str:
    """Format a fraction as a percentage with two decimals; the percent sign is in the heading."""
    return f"{100 * value:.2f}"


def count(value: float) -> str:
    """Format an integer with thousands separators."""
    return f"{value:,.0f}"


def duration(seconds: float) -> str:
    """Format seconds in readable units."""
    if seconds < 59.95:
        return f"{seconds:.1f} s" if seconds >= 10 else f"{seconds:.2f} s"
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes} min {rest:02d} s"
    hours, minutes = divmod(round(seconds / 60), 60)
    if hours < 24:
        return f"{hours} h {minutes:02d} min"
    return f"{hours // 24} d {hours % 24:02d} h"


def size(value: float) -> str:
    """Format bytes in decimal units."""
    for unit in ("B", "kB", "MB", "GB"):
        if abs(value) < 999.5:
            return f"{value:.0f} B" if unit == "B" else f"{value:.3g} {unit}"
        value /= 1000
    return f"{value:,.3g} TB"


def general(value: float) -> str:
    """Format a number of unknown meaning."""
    return f"{value:.4g}"


def seeds(counts: pd.Series[int]) -> str:
    """Describe the number of seeds of some settings: "3 seeds", "2 to 5 seeds"."""
    least, most = counts.min(), counts.max()
    return f"{least} to {most} seeds" if least < most else f"{most} seed{'s' * int(most != 1)}"


def spread(counts: pd.Series[int]) -> str:
    """Describe what ±, bands and error bars mean, in the same words for all tables and figures."""
    return f"mean ± standard deviation over {seeds(counts[counts > 0])}" if (counts > 1).any() else "1 seed each"


@dataclass(frozen=True)
class Column:
    """The heading and the format of one column."""

    heading: str
    write: Callable[[float], str] | None = None  # None: text, set to the left


_COLUMNS = {
    "run": Column("run"),
    "state": Column("state"),
    "ended_by": Column("ended by"),
    "group": Column("setting"),
    "seed": Column("seed", general),
    "runs": Column("runs", count),
    "finished": Column("finished", count),
    "left_out": Column("left out"),
    "failed": Column("failed to learn"),
    "world_size": Column("world", count),
    "epochs": Column("epochs", count),
    "steps": Column("steps", count),
    "parameters": Column("parameters", count),
    "train_loss": Column("train loss", loss),
    "valid_loss": Column("valid loss", loss),
    "test_loss": Column("test loss", loss),
    "valid_task_loss": Column("valid task loss", loss),
    "test_task_loss": Column("test task loss", loss),
    "valid_accuracy": Column("valid acc. (%)", percent),
    "test_accuracy": Column("test acc. (%)", percent),
    "valid_top5_accuracy": Column("valid top-5 acc. (%)", percent),
    "test_top5_accuracy": Column("test top-5 acc. (%)", percent),
    "best_epoch": Column("best epoch", count),
    "test_epoch": Column("tested at epoch", count),
    "seconds": Column("time", duration),
    "samples_per_second": Column("samples/s", count),
    "rank": Column("rank", count),
    "sent": Column("sent", count),
    "received": Column("received", count),
    "skipped": Column("skipped", count),
    "bytes_sent": Column("data sent", size),
    "mass": Column("mass", general),
    "seconds_blocked": Column("blocked", duration),
    **{
        phase: Column(phase, duration)
        for phase in ("data", "forward", "backward", "optimizer", "exchange", "evaluate", "checkpoint")
    },
    "total": Column("total", duration),
    "key": Column("key"),
    "value": Column("value"),
}
_REPORTED = {  # only in tables with names: in a table of the user's own, these words may mean something else
    "seeds": Column("seeds", count),
    "inference_ms": Column("one sample (ms)", "{:.3g}".format),
    "inference_batch_ms": Column("batch (ms)", "{:.3g}".format),
    "line": Column("setting"),
    "kept": Column("weights kept (%)", lambda share: f"{100 * share:.3g}"),
    "step": Column("at step", count),
    "measurements": Column("measurements", count),
    "global_batch": Column("global batch", count),
    "noise_scale": Column("noise scale (samples)", general),
    "paying_ranks": Column("ranks that pay", general),
    "pairs": Column("paired seeds", count),
    "paired": Column("difference", general),
    "explained": Column("share (%)", general),
    "between": Column("95 % interval", general),
}
KNOWN = (*_COLUMNS, *_REPORTED)


def column(name: str, names: Names | None = None) -> Column:
    """Return the format of a column. Config columns are text, with their key as the heading."""
    if names and names.headings.get(name):
        return Column(names.headings[name], column(name).write)
    if names and name in _REPORTED:
        return _REPORTED[name]
    if name in _COLUMNS:
        return _COLUMNS[name]
    # The key `epochs` is the number that a run was asked for, the column `epochs` the number that it made.
    heading = title(name)
    return Column(f"{heading} (config)" if heading in _COLUMNS else heading)


def cell(name: str, value: Any, names: Names | None = None) -> str:
    """Format one value of a column."""
    write = column(name, names).write
    if write is None:
        return (
            (names.value(name, value) if names and name in names.keys else value_text(value))
            if value != ""
            else MISSING
        )
    if value is None or value is pd.NA or (isinstance(value, float) and math.isnan(value)):
        return MISSING
    if isinstance(value, str):
        return value
    return ("∞" if value > 0 else "−∞") if math.isinf(value) else write(float(value))


def formatted(frame: pd.DataFrame, names: Names | None = None) -> pd.DataFrame:
    """Format a frame as text with display headings; a column `X_std` is merged into `X` as `mean ± std`.

    Numeric columns that are missing in every row are dropped: a regression has no accuracy.
    """
    shown: dict[str, list[str]] = {}
    for name in map(str, frame.columns):
        how = column(name, names)
        if (name.endswith("_std") and not name.startswith("config.")) or (
            how.write is not None and len(frame) and frame[name].isna().all()
        ):
            continue
        stds = frame[f"{name}_std"] if f"{name}_std" in frame else [math.nan] * len(frame)
        shown[how.heading] = [
            cell(name, value, names) + _spread(name, value, std, names)
            for value, std in zip(frame[name], stds, strict=True)
        ]
    return pd.DataFrame(shown, dtype="object", index=frame.index)


def _spread(name: str, value: Any, std: float, names: Names | None) -> str:
    """Format the standard deviation with the mean's decimals; empty if undefined, or if all runs must agree."""
    if math.isnan(std) or cell(name, value) == MISSING or (std == 0 and name in ("parameters", "epochs")):
        return ""
    text = cell(name, value)
    if name.endswith("_loss") and "e" not in text:
        return f" ± {std:.4f}"
    return f" ± {cell(name, std, names)}"
