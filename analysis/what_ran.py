"""What runs did beyond what their labels say: their ranks, their exchange, a variant's optimizer, and warnings."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from structlearn.analysis.grouping import differs
from structlearn.analysis.records.record_schema import COMMUNICATION, VARIANT, WARNINGS

if TYPE_CHECKING:
    from collections.abc import Sequence

    import pandas as pd

OPTIMIZER_COLUMN: Final = "config.optimizer.name"
_MAX_NAMES: Final = 4


def fact_columns(runs: pd.DataFrame) -> list[str]:
    """Return the columns that a table needs beside its labels, because the runs differ in them."""
    columns = ["world_size", COMMUNICATION]
    if VARIANT in runs:  # a name does not show which optimizer the defaults have chosen
        columns.insert(0, OPTIMIZER_COLUMN)
    return [column for column in columns if column in runs and differs(runs[column])]


def describe_shared_exchange(runs: pd.DataFrame) -> str:
    """Return a sentence with the exchange if all runs have the same; otherwise nothing."""
    if COMMUNICATION not in runs or differs(runs[COMMUNICATION]) or runs[COMMUNICATION].isna().any():
        return ""
    return f"Communication: {runs[COMMUNICATION].iloc[0]}."


def describe_warnings(runs: pd.DataFrame) -> list[str]:
    """Return each distinct warning of runs from `group_runs`, with its settings; the most frequent first."""
    if WARNINGS not in runs:
        return []
    settings: dict[str, list[str]] = {}
    for group, warnings in zip(runs["group"], runs[WARNINGS], strict=True):
        for warning in warnings.splitlines():
            settings.setdefault(warning, []).append(group)
    lines = []
    for warning, groups in sorted(settings.items(), key=lambda item: -len(item[1])):
        count = "1 run" if len(groups) == 1 else f"{len(groups)} runs"
        lines.append(f"{list_names(groups)} ({count}): {warning}")
    return lines


def list_names(names: Sequence[str]) -> str:
    """Join the first few distinct names of settings, which may contain commas themselves."""
    distinct = list(dict.fromkeys(names))
    separator = "; " if any("," in name for name in distinct) else ", "
    text = separator.join(distinct[:_MAX_NAMES])
    return text if len(distinct) <= _MAX_NAMES else f"{text} and {len(distinct) - _MAX_NAMES} more"
