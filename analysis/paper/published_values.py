"""Find the cells of a table beside which published values belong."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.paper.comparison import COLUMN, ROW, Comparison
from structlearn.analysis.records.config_columns import column_of_key, flatten_config
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.records.sweep_files import PublishedRow
from structlearn.analysis.what_ran import list_names, name_adamw


@dataclass(frozen=True)
class PlacedValues:
    """Published scores with their cell. Its row is a new one if we did not run that method or setting."""

    row: str
    column: str
    published: PublishedRow


def place_published(comparison: Comparison) -> tuple[list[PlacedValues], list[str]]:
    """Return each published row in each cell that it describes, and sentences on those that fit nowhere."""
    loaded, shown = comparison.loaded.runs, comparison.runs
    if not comparison.loaded.study.published:
        return [], []
    # The loaded runs still have their tuned values, and include those that the table leaves out.
    finals = loaded[~grouping.is_trial(loaded)].merge(shown[["run", ROW, COLUMN]], on="run", how="left")
    placed, homeless = [], list[str]()
    for published in comparison.loaded.study.published:
        runs = finals[finals["run"].str.startswith(published.prefix)]
        point = {column_of_key(runs, key): value for key, value in flatten_config(published.point).items()}
        ours = runs[_has_values(runs, point | ({VARIANT: published.variant} if published.variant else {}))]
        if len(ours):
            cells = list(ours[[ROW, COLUMN]].dropna().drop_duplicates().itertuples(index=False, name=None))
        else:
            cells = _cells_of_new_row(comparison, runs, published.variant, point)
        placed += [PlacedValues(row, column, published) for row, column in cells]
        if not cells:
            homeless.append(_label(comparison, published.variant, point))
    if not homeless:
        return placed, []
    count = f"{len(homeless)} ({list_names(homeless)})"
    return placed, [f"Published rows that are not shown, because the table lacks their data or setting: {count}."]


def _cells_of_new_row(
    comparison: Comparison, runs: pd.DataFrame, variant: str, point: Mapping[str, Any]
) -> list[tuple[str, str]]:
    """Return the cells for values that no run shares. Some keys choose the columns, and the others label the row."""
    shown = runs.dropna(subset=COLUMN)
    if variant and comparison.column_key == VARIANT:  # another variant's column is no place for them
        shown = shown[_has_values(shown, {VARIANT: variant})]
    of_column, of_row = {}, {}
    for key, value in point.items():
        is_fixed = key in runs and not grouping.varies_within(shown, key, [COLUMN])
        if key == "config.data.name" or (is_fixed and _has_values(runs, {key: value}).any()):
            of_column[key] = value
        else:
            of_row[key] = value
    row = _label(comparison, variant, of_row)
    return [(row, column) for column in shown.loc[_has_values(shown, of_column), COLUMN].unique()]


def _label(comparison: Comparison, variant: str, values: Mapping[str, Any]) -> str:
    return ", ".join(comparison.names.phrase(key, value) for key, value in {VARIANT: variant, **values}.items())


def _has_values(runs: pd.DataFrame, values: Mapping[str, Any]) -> "pd.Series[bool]":
    mask = pd.Series(True, index=runs.index)
    for key, value in values.items():
        named = name_adamw(runs) if value == "adamw" else runs
        mask &= key in runs and named[key].isin([value])
    return mask


def source_marks(placed: Sequence[PlacedValues]) -> dict[str, str]:
    """Return the mark of each source in the cells, such as " (a)". A single source needs none."""
    sources = list(dict.fromkeys(values.published.source for values in placed))
    if len(sources) == 1:
        return {sources[0]: ""}
    return {source: f" ({chr(ord('a') + index % 26) * (1 + index // 26)})" for index, source in enumerate(sources)}
