"""The values that a table's runs have trained with, apart from those of `tune`. Each is listed once."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from structlearn.analysis import grouping
from structlearn.analysis.paper.appendix.run_values import RunValues, Values, as_written, find_run_values, value_text
from structlearn.analysis.paper.comparison import COLUMN, ROW, Comparison
from structlearn.analysis.records.config_columns import column_of_key
from structlearn.analysis.records.record_schema import USED_VALUES, VARIANT
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.what_ran import name_adamw
from structlearn.arguments.secrets import is_personal

_MAX_LISTED: Final = 12  # more numbers are given by their range


@dataclass(frozen=True)
class Choice:
    """The number of settings in a cell, the values that they have tried, and those of the winner, if there is one."""

    settings: int
    tried: Values
    winner: Values


@dataclass(frozen=True)
class FixedValues:
    """What all runs share, and what else a column, a row, or only a cell (row, column) has.

    If several settings fall into a cell, the keys in which they differ are not fixed. `chosen` has these.
    """

    shared: Values
    of_column: dict[str, Values]
    of_row: dict[str, Values]
    of_cell: dict[tuple[str, str], Values]
    chosen: dict[tuple[str, str], Choice]


def find_fixed_values(comparison: Comparison) -> FixedValues:
    """Return the values of the table's settings. The optimizer's stand with each row, even if all rows share them."""
    chosen = _find_choices(comparison)
    cells = _values_by_cell(comparison, chosen)
    by_column: dict[str, list[Values]] = {}
    for (_, column), values in cells.items():
        by_column.setdefault(column, []).append(
            {key: text for key, text in values.items() if not key.startswith("config.optimizer.")}
        )
    of_column = {column: _common(members) for column, members in by_column.items()}
    shared = _common(of_column.values())
    cells = {(row, column): _without(values, of_column[column]) for (row, column), values in cells.items()}
    by_row: dict[str, list[Values]] = {}
    for (row, _), values in cells.items():
        by_row.setdefault(row, []).append(values)
    of_row = {row: _common(members) for row, members in by_row.items()}
    return FixedValues(
        shared,
        {column: _without(values, shared) for column, values in of_column.items()},
        of_row,
        {(row, column): _without(values, of_row[row]) for (row, column), values in cells.items()},
        chosen,
    )


def _find_choices(comparison: Comparison) -> dict[tuple[str, str], Choice]:
    """Return the searches of a sweep without `tune`. Its records have the values, but not their distribution."""
    shown, choices = set(comparison.finished["run"]), {}
    for (row, label), runs in comparison.rivals.groupby([ROW, COLUMN], sort=False):
        tried, winner = {}, {}
        best = next((position for position, run in enumerate(runs["run"]) if run in shown), None)
        for column in grouping.differing_columns(runs):
            values = runs[column].tolist()
            if any(is_personal(column, value) for value in values):
                continue
            tried[column] = _describe_tried(comparison.names, column, values)
            if best is not None and not grouping.is_missing(values[best]):
                winner[column] = value_text(column, values[best])
        choices[str(row), str(label)] = Choice(runs["group"].nunique(), tried, winner)
    return choices


def _describe_tried(names: SettingLabels, column: str, values: list[Any]) -> str:
    given = [value for value in values if not grouping.is_missing(value)]
    unset = ", or unset" if len(given) < len(values) else ""
    are_numbers = all(map(grouping.is_number, given))
    texts = list(dict.fromkeys(value_text(column, value) for value in (sorted(given) if are_numbers else given)))
    if are_numbers and len(texts) > _MAX_LISTED:
        return f"at {len(texts):,} values from {texts[0]} to {texts[-1]}{unset}"
    return f"in {{{', '.join(names.texts.get((column, text), text) for text in texts)}}}{unset}"


def _values_by_cell(comparison: Comparison, choices: dict[tuple[str, str], Choice]) -> dict[tuple[str, str], Values]:
    # The loaded runs still have the values that follow from tuned ones.
    loaded = grouping.hide_variant_models(name_adamw(comparison.loaded.runs))
    columns = [column for column in grouping.setting_columns(loaded) if column != VARIANT]
    names = {place: runs["run"].tolist() for place, runs in comparison.runs.groupby([ROW, COLUMN], sort=False)}
    examples = loaded.set_index("run").loc[[runs[0] for runs in names.values()]].to_dict("records")
    tuned_keys = {run: [*cell.space, *cell.inherited] for cell in comparison.cells for run in cell.final}
    sources = comparison.loaded.sources.set_index("run")
    cells: dict[tuple[str, str], Values] = {}
    needed: dict[str, set[str]] = {}
    for ((row, label), runs), example in zip(names.items(), examples, strict=True):
        place = str(row), str(label)
        found = find_run_values(example, columns, sources["config"][runs[0]], sources[USED_VALUES][runs].tolist())
        tuned = [column_of_key(loaded, key) for key in tuned_keys.get(runs[0], ())]
        cells[place] = _without_searched(found, [*tuned, *(choices[place].tried if place in choices else ())])
        needed.setdefault(place[1], set()).update(cells[place].keys() - found.off)
    # An option that one row has on is listed for the others too, since an ablation may consist in it.
    return {
        (row, label): {key: text for key, text in texts.items() if key in needed[label]}
        for (row, label), texts in cells.items()
    }


def _without_searched(found: RunValues, searched: Iterable[str]) -> Values:
    """Drop the keys and sections whose winners are listed. What the winner has left to its runs stays."""
    prefixes = tuple(f"{as_written(column)}." for column in searched)
    return {
        column: text
        for column, text in found.texts.items()
        if column in found.chosen or not f"{as_written(column)}.".startswith(prefixes)
    }


def key_as_written(column: str) -> str:
    """Return a column's key in the shortest spelling that a sweep's file accepts."""
    return "ranks" if column == "world_size" else as_written(column).removeprefix("config.").removesuffix(".name")


def _common(members: Iterable[Values]) -> Values:
    first, *others = members
    return {key: text for key, text in first.items() if all(other.get(key) == text for other in others)}


def _without(values: Values, listed: Values) -> Values:
    return {key: text for key, text in values.items() if key not in listed}
