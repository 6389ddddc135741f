"""Column headings and number formats for the HTML report, Markdown and TeX."""

import math
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pandas as pd

from structlearn.analysis.digits import hides_difference
from structlearn.analysis.first_training import WITH_FIRST_TRAINING, total_column
from structlearn.analysis.grouping import column_title, is_missing, value_text
from structlearn.analysis.records.column_table import COLUMNS, Column, Role, Unit, names_of
from structlearn.analysis.records.record_schema import COMMUNICATION, VARIANT
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.arguments.exchange_labels import respell_exchanges

MISSING = "–"
_MAX_EXTRA_DIGITS = 4
_EXCHANGE_COLUMNS = ("config.exchange.name", "chosen_exchange", "exchange_reason")


def format_loss(value: float, extra_digits: int = 0) -> str:
    """Format a loss with four decimals, or in scientific notation if it is very small or very large."""
    if value == 0 or 1e-3 <= abs(value) < 1e4:
        return f"{value:.{4 + extra_digits}f}"
    return f"{value:.{2 + extra_digits}e}"


def format_metric(value: float, extra_digits: int = 0) -> str:
    """Format a metric like a loss. A large one, such as the error of a price, is written out: 49,688."""
    return f"{value:,.{extra_digits}f}" if is_written_out(value) else format_loss(value, extra_digits)


def is_written_out(value: float) -> bool:
    """Return whether a score reads best as a whole number."""
    return 1e3 <= abs(value) < 1e9


def format_percent(value: float, extra_digits: int = 0) -> str:
    """Format a fraction as a percentage with two decimals; the percent sign is in the heading."""
    return f"{100 * value:.{2 + extra_digits}f}"


def format_count(value: float) -> str:
    """Format an integer with thousands separators."""
    return f"{value:,.0f}"


def format_duration(seconds: float) -> str:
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


def format_bytes(value: float) -> str:
    """Format bytes in decimal units."""
    for unit in ("B", "kB", "MB", "GB"):
        if abs(value) < 999.5:
            return f"{value:.0f} B" if unit == "B" else f"{value:.3g} {unit}"
        value /= 1000
    return f"{value:,.3g} TB"


def format_number(value: float) -> str:
    """Format a number of unknown meaning."""
    return f"{value:.4g}"


def describe_seeds(counts: "pd.Series[int]") -> str:
    """Describe the number of seeds of some settings: "3 seeds", "2 to 5 seeds"."""
    least, most = counts.min(), counts.max()
    return f"{least} to {most} seeds" if least < most else f"{most} seed{'s' * int(most != 1)}"


def describe_spread(counts: "pd.Series[int]") -> str:
    """Describe what ±, bands and error bars mean, in the same words for all tables and figures."""
    return (
        f"mean ± standard deviation over {describe_seeds(counts[counts > 0])}" if (counts > 1).any() else "1 seed each"
    )


@dataclass(frozen=True)
class ColumnFormat:
    """The heading and the format of one column."""

    heading: str
    write: Callable[..., str] | None = None  # None: text, set to the left


_UNIT_FORMATS: dict[Unit, tuple[str, Callable[[float], str]]] = {
    "loss": ("", format_loss),
    "fraction": (" (%)", format_percent),
    "number": ("", format_number),
    "count": ("", format_count),
    "amount": ("", format_count),
    "bytes": ("", format_bytes),
    "s": ("", format_duration),
    "ms": (" (ms)", "{:.3g}".format),
    "per second": ("", format_count),
}
"""What each unit adds to a heading, and how its values are written."""


def format_of(column: Column) -> ColumnFormat:
    """Return the format of an entry of `COLUMNS`."""
    suffix, write = _UNIT_FORMATS[column.unit]
    return ColumnFormat(column.heading + suffix, write)


# The report's own tables show no other entries, so a column of such a name there is a value that a script has logged.
_RESERVED = {name: column for name, column in COLUMNS.items() if column.is_reserved}
_COLUMN_FORMATS = {
    **{name: format_of(column) for name, column in _RESERVED.items() if column.unit != "ms"},
    **{
        total_column(name): ColumnFormat(f"{column.heading} {WITH_FIRST_TRAINING}", format_of(column).write)
        for name, column in _RESERVED.items()
        if column.role is Role.COST
    },
    "run": ColumnFormat("run"),
    "state": ColumnFormat("state"),
    "ended_by": ColumnFormat("ended by"),
    "group": ColumnFormat("setting"),
    "seed": ColumnFormat("seed", "{:.16g}".format),
    "runs": ColumnFormat("runs", format_count),
    "finished": ColumnFormat("finished", format_count),
    "left_out": ColumnFormat("left out"),
    "failed": ColumnFormat("failed to learn"),
    "world_size": ColumnFormat("world", format_count),
    "best_epoch": ColumnFormat("best epoch", format_count),
    "test_epoch": ColumnFormat("tested at epoch", format_count),
    "rank": ColumnFormat("rank", format_count),
    "sent": ColumnFormat("sent", format_count),
    "received": ColumnFormat("received", format_count),
    "skipped": ColumnFormat("skipped", format_count),
    "mass": ColumnFormat("mass", format_number),
    "chosen_exchange": ColumnFormat("chosen exchange"),
    "exchange_reason": ColumnFormat("why"),
    "seconds_blocked": ColumnFormat("blocked", format_duration),
    "steps_per_round": ColumnFormat("steps per round", format_number),
    **{
        phase: ColumnFormat(phase, format_duration)
        for phase in ("data", "forward", "backward", "optimizer", "exchange", "evaluate", "checkpoint")
    },
    "total": ColumnFormat("total", format_duration),
    "key": ColumnFormat("key"),
    "value": ColumnFormat("value"),
}
# Used only in tables with `SettingLabels`: in a user's own table, these column names may mean something else.
_REPORT_COLUMN_FORMATS = {
    "world_size": ColumnFormat("ranks", format_count),
    COMMUNICATION: ColumnFormat("exchange used"),
    "seeds": ColumnFormat("seeds", format_count),
    **{name: format_of(column) for name, column in _RESERVED.items() if column.unit == "ms"},
    "line": ColumnFormat("setting"),
    "kept": ColumnFormat("weights kept (%)", lambda share: f"{100 * share:.3g}"),
    "step": ColumnFormat("at step", format_count),
    "measurements": ColumnFormat("measurements", format_count),
    "global_batch": ColumnFormat("global batch", format_count),
    "noise_scale": ColumnFormat("noise scale (samples)", format_number),
    "paying_ranks": ColumnFormat("useful ranks", format_number),
    "pairs": ColumnFormat("paired seeds", format_count),
    "paired": ColumnFormat("difference", format_number),
    "explained": ColumnFormat("share (%)", format_number),
    "between": ColumnFormat("95 % interval", format_number),
}
KNOWN_COLUMNS = (*_COLUMN_FORMATS, *_REPORT_COLUMN_FORMATS)
REPORT_TEXT_COLUMNS = re.compile(r"variant|verdict|epoch \d+")
"""The report's other columns of text. Any further column in its tables is a value that a script has logged."""


def column_format(name: str, names: SettingLabels | None = None) -> ColumnFormat:
    """Return the format of a column. Config columns are text, with their key as the heading."""
    if names and names.headings.get(name):
        plain = (
            _metric_format(name, names)
            if name in names.evaluated and name not in _COLUMN_FORMATS
            else column_format(name)
        )
        return ColumnFormat(names.headings[name], plain.write)
    if names and name in _REPORT_COLUMN_FORMATS:
        return _REPORT_COLUMN_FORMATS[name]
    if name in _COLUMN_FORMATS:
        return _COLUMN_FORMATS[name]
    if names and re.fullmatch(r"(valid|test)_\w+", name):
        return _metric_format(name, names)
    if names and not name.startswith("config.") and not REPORT_TEXT_COLUMNS.fullmatch(name):
        return ColumnFormat(name, format_loss)
    # The key `epochs` is the number that a run was asked for, the column `epochs` the number that it made.
    heading = column_title(name)
    taken = list(_COLUMN_FORMATS)
    if names and name != heading:  # a script may have keys of these names
        taken += ["ranks", VARIANT] if VARIANT in names.keys else ["ranks"]
    return ColumnFormat(f"{heading} (config)" if heading in taken else heading)


def _metric_format(name: str, names: SettingLabels) -> ColumnFormat:
    """Return the format of a metric of the runs. An accuracy on other data is in percent, like their own."""
    own, _, data = name.partition("_on_")
    if data and name in names.evaluated:
        plain = column_format(own, names)
        heading, unit, _ = plain.heading.partition(" (%)")
        return ColumnFormat(f"{heading} on {data}{unit}", plain.write)
    return ColumnFormat(name.replace("_", " ", 1), format_metric)


def format_cell(name: str, value: Any, names: SettingLabels | None = None, extra_digits: int = 0) -> str:
    """Format one value of a column. Only a score can have `extra_digits`."""
    if name in _EXCHANGE_COLUMNS and isinstance(value, str) and not (names and name in names.keys):
        value = respell_exchanges(value)
    write = column_format(name, names).write
    if write is None:
        return (
            (
                names.value(name, value)
                if names and name in (*names.keys, "config.optimizer.name")
                else value_text(value)
            )
            if value != ""
            else MISSING
        )
    if value is None or value is pd.NA or is_missing(value):
        return MISSING
    if isinstance(value, str):
        return value
    if math.isinf(value):
        return "∞" if value > 0 else "−∞"
    return write(float(value), extra_digits) if extra_digits else write(float(value))


def format_frame(frame: pd.DataFrame, names: SettingLabels | None = None) -> pd.DataFrame:
    """Format a frame as text with display headings; a column `X_std` is merged into `X` as `mean ± std`.

    Numeric columns that are missing in every row are dropped: a regression has no accuracy.
    """
    if list(frame.columns) == ["key", "value"]:
        respelled = frame["value"].astype(str).map(respell_exchanges)
        frame = frame.assign(value=frame["value"].mask(frame["key"] == "exchange.name", respelled))
    shown: dict[str, list[str]] = {}
    for name in map(str, frame.columns):
        how = column_format(name, names)
        if (name.endswith("_std") and not name.startswith("config.") and not _is_metric(name, frame)) or (
            how.write is not None and len(frame) and frame[name].isna().all()
        ):
            continue
        stds = frame[f"{name}_std"] if f"{name}_std" in frame else [math.nan] * len(frame)
        extra_digits = _count_extra_digits(frame, name, names)
        shown[how.heading] = [
            format_cell(name, value, names, extra_digits) + _format_spread(name, value, std, names, extra_digits)
            for value, std in zip(frame[name], stds, strict=True)
        ]
    return pd.DataFrame(shown, dtype="object", index=frame.index)


def _count_extra_digits(frame: pd.DataFrame, name: str, names: SettingLabels | None) -> int:
    """Return the further digits that a column of mean scores needs to tell its rows apart."""
    is_score = column_format(name, names).write in {format_loss, format_metric, format_percent}
    if not is_score or f"{name}_std" not in frame or not pd.api.types.is_float_dtype(frame[name]):
        return 0
    means, spreads = frame[[name, f"{name}_std"]].to_numpy(dtype="float64").T
    for extra_digits in range(_MAX_EXTRA_DIGITS):
        if not hides_difference([format_cell(name, mean, names, extra_digits) for mean in means], means, spreads):
            return extra_digits
    return _MAX_EXTRA_DIGITS


def _is_metric(name: str, frame: pd.DataFrame) -> bool:
    """Return whether a column that ends in `_std` is a metric of its own, and not the deviation of another."""
    return name.startswith(("valid_", "test_")) and name.removesuffix("_std") not in frame


def _format_spread(name: str, value: Any, std: float, names: SettingLabels | None, extra_digits: int) -> str:
    """Format the standard deviation with the mean's decimals; empty if undefined, or if all runs must agree."""
    all_agree = std == 0 and name in (*names_of(Role.MODEL), "epochs")
    if math.isnan(std) or format_cell(name, value) == MISSING or all_agree:
        return ""
    write = column_format(name, names).write
    if write is format_metric and is_written_out(value):
        return f" ± {format_count(std)}" if std >= 10 else f" ± {std:.2g}"
    if (write in {format_loss, format_metric} or name.endswith("_loss")) and "e" not in format_cell(name, value, names):
        return f" ± {std:.{4 + extra_digits}f}"
    return f" ± {format_cell(name, std, names, extra_digits)}"
