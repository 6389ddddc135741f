"""Build the content of the report's page as plain data for the template. Nothing here draws or writes files."""

import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Any

import pandas as pd

from structlearn.analysis import formatting, tables
from structlearn.analysis.compare.comparable_runs import (
    ComparableRuns,
    describe_unranked,
    find_data_keys,
    split_by_task,
)
from structlearn.analysis.compare.training_costs import describe_estimate
from structlearn.analysis.evaluated_scores import describe_evaluated_scores
from structlearn.analysis.first_training import WITH_FIRST_TRAINING, total_column
from structlearn.analysis.grouping import (
    OUTCOMES,
    distinct_trainings,
    group_runs,
    is_averaged,
    is_paused_at_rung,
    is_trial,
    loss_identities,
    run_outcomes,
)
from structlearn.analysis.html_report.provenance import tool_versions
from structlearn.analysis.load import Records
from structlearn.analysis.metric_columns import (
    counterpart_on_test,
    logged_modes,
    metric_columns,
    monitored,
    results_on_test_sets,
)
from structlearn.analysis.paper.planned_names import name_missing_runs
from structlearn.analysis.plots.drawing import metric_name
from structlearn.analysis.records.column_table import COLUMNS
from structlearn.analysis.records.record_schema import COMMUNICATION, LOGGED
from structlearn.analysis.run_costs import find_estimates
from structlearn.analysis.run_selection import label_runs
from structlearn.analysis.script_scores import describe_compared_scores
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.table_writers import TextTable
from structlearn.analysis.what_ran import (
    describe_custom_methods,
    describe_irregular_runs,
    describe_loss,
    describe_notes,
    describe_shared_exchange,
    describe_warnings,
    loss_headings,
)

_MAX_UNFOLDED_ROWS = 24  # tables with more rows are folded
_PREVIEW_ROWS = 10  # rows of a folded table that are shown above it
_MAX_TABLE_CHARS = 160  # of a row in a window of 1,300 pixels; a gap counts as two
_EXCHANGE_CHARS = 24  # of the column of exchanges, in two lines
_MAX_METRICS = 3  # metrics in a table of the page


@dataclass(frozen=True, slots=True)
class PageCell:
    """A table cell: its text and its CSS class."""

    text: str
    kind: str = ""

    @property
    def badge(self) -> str:
        """The CSS class of a state: done, diverged, chance, failed, paused, stopped or running."""
        return self.text.removeprefix("at ").split(" ")[0]


@dataclass(frozen=True)
class PageTable:
    """A table as the template prints it."""

    name: str
    heads: list[PageCell]
    rows: list[list[PageCell]]
    caption: str = ""

    @property
    def long(self) -> bool:
        """Whether the table is collapsed on the page."""
        return len(self.rows) > _MAX_UNFOLDED_ROWS

    @property
    def top(self) -> PageTable:
        """The first rows."""
        return replace(self, rows=self.rows[:_PREVIEW_ROWS])

    def with_stacked_spreads(self) -> PageTable:
        """Return a narrower table, with each standard deviation below its mean."""
        rows = [[replace(cell, text=cell.text.replace(" ± ", "\n± ")) for cell in row] for row in self.rows]
        return replace(self, rows=rows)


def make_page_table(
    frame: pd.DataFrame,
    name: str,
    caption: str = "",
    *,
    best: int | Collection[int] | None = None,
    names: SettingLabels | None = None,
) -> PageTable:
    """Format a frame as a table of text, with numbers right-aligned and the `best` row or rows marked."""
    shown = formatting.format_frame(frame, names)
    marked = [best] if isinstance(best, int) else best or ()
    kinds = {formatting.column_format(str(n), names).heading: _css_class(str(n), names) for n in frame.columns}
    heads = [PageCell(str(head), kinds[str(head)]) for head in shown.columns]
    rows = [
        [
            PageCell(str(text), f"{head.kind} best" if row in marked else head.kind)
            for head, text in zip(heads, cells, strict=True)
        ]
        for row, cells in enumerate(shown.to_numpy())
    ]
    return PageTable(name, heads, rows, caption)


def text_page_table(table: TextTable, name: str) -> PageTable:
    """Return a table that is formatted already."""
    heads = [PageCell(heading, "number" if table.numeric[heading] else "") for heading in table.cells.columns]
    rows = []
    for row, texts in enumerate(table.cells.to_numpy()):
        kinds = [f"{head.kind} best" if (row, column) in table.bold else head.kind for column, head in enumerate(heads)]
        rows.append(list(map(PageCell, texts, kinds, strict=False)))
    return PageTable(name, heads, rows)


def _css_class(name: str, names: SettingLabels | None) -> str:
    """Return the CSS class of a column's cells."""
    if name in ("run", "state", "key", "value"):
        return name
    if name == "exchange_reason":
        return "value"
    return "" if formatting.column_format(name, names).write is None else "number"


def _surplus_metrics(runs: pd.DataFrame) -> list[str]:
    """Return the columns of metrics that the page has no room for. It shows the monitor, and a few test scores."""
    columns, ranking = metric_columns(runs), monitored(runs)
    tested = [name for name in columns if name.startswith("test_")] or columns
    logged = [name for name in columns if name in logged_modes(runs)][: _MAX_METRICS + 1]
    preferred = [counterpart_on_test(ranking.column)] if ranking else ["test_accuracy", "test_rmse"]
    shown = [
        *(results_on_test_sets(runs, preferred) or tested[:_MAX_METRICS]),
        *logged,
        *([ranking.column] if ranking else []),
    ]
    return [name for name in columns if name not in shown]


def _drop_wide_columns(settings: pd.DataFrame, runs: pd.DataFrame) -> pd.DataFrame:
    """Drop columns of the settings table until it fits the page; the table's files keep all columns."""
    dropped = ["runs", "finished", "epochs", "epochs_std"]
    surplus, ranking = _surplus_metrics(runs), monitored(runs)
    if tables.rmse_replaces_loss(runs):
        surplus = [name for name in surplus if name not in {"valid_rmse", "test_rmse"}]
        surplus += ["valid_loss", "test_loss", "valid_task_loss", "test_task_loss"]
    elif ranking:
        surplus += {"valid_loss", "valid_accuracy"} - {ranking.column, *logged_modes(runs)}
    elif settings["valid_accuracy"].notna().any():
        surplus.append("valid_loss")
    dropped += [f"{name}{ending}" for name in surplus if name in settings for ending in ("", "_std")]
    if (settings["left_out"] == "").all():
        dropped.append("left_out")
    return settings.drop(columns=dropped)


def _least_width(frame: pd.DataFrame, names: SettingLabels) -> int:
    """Return the characters in a row of a table whose headings and exchanges wrap."""
    shown = formatting.format_frame(frame.drop(columns=COMMUNICATION, errors="ignore"), names)
    widths = [2 + max(map(len, [*str(heading).split(), *cells])) for heading, cells in shown.items()]
    return sum(widths) + (_EXCHANGE_CHARS if COMMUNICATION in frame else 0)


def best_rows_and_note(runs: pd.DataFrame, found: Sequence[ComparableRuns]) -> tuple[list[int], str]:
    """Return the rows of the settings table that are best on their dataset, and the table's note."""
    groups = list(group_runs(runs)["group"].unique())
    contested = [task for task in found if len(task.ranked) and len(task.settings) > 1]
    counts = pd.concat([task.settings["seeds"] for task in found])
    note = f"{formatting.describe_spread(counts).capitalize()}; finished runs only."
    note += describe_compared_scores(runs)
    if contested:
        measures = " or ".join(dict.fromkeys(metric_name(task.chosen_by) for task in contested))
        place = " on each data set" if len({task.data for task in found}) == len(found) else " for each task"
        place = " for each size and length" if any(task.length for task in found) else place
        note += f" The best setting by {measures}{place * (len(found) > 1)} is bold."
    sentences = [note, *map(describe_unranked, found), describe_shared_exchange(runs), *describe_custom_methods(runs)]
    if "test_loss" not in loss_headings(runs):
        sentences.append(describe_loss(runs))
    return [groups.index(task.ranked.index[0]) for task in contested], " ".join(filter(None, sentences))


def _settings_tables(
    runs: pd.DataFrame, found: Sequence[ComparableRuns], names: SettingLabels, doubts: str
) -> dict[str, PageTable | None]:
    """Return the settings table and, if it is collapsed, a table of the best settings on each dataset."""
    settings = tables.settings_table(runs).set_axis(list(runs["group"].unique()))
    bold, note = best_rows_and_note(runs, found)
    note = f"{note} {doubts}".strip()
    if _surplus_metrics(runs):
        note += " The table's files have further metrics."
    if len(names.keys) > 1 and _least_width(_drop_wide_columns(settings, runs), names) > _MAX_TABLE_CHARS:
        labels = label_runs(runs.drop_duplicates("group"), names, names.keys)
        settings = settings.drop(columns=list(names.keys), errors="ignore")
        settings.insert(0, "group", labels)
    whole = make_page_table(_drop_wide_columns(settings, runs), "settings", note, best=bold, names=names)
    best = [group for task in found for group in task.ranked.index[: max(1, _PREVIEW_ROWS // len(found))]]
    indices = [best.index(settings.index[index]) for index in bold]
    top = make_page_table(_drop_wide_columns(settings.loc[best], runs), "settings", best=indices, names=names)
    if _least_width(_drop_wide_columns(settings, runs), names) > _MAX_TABLE_CHARS:
        whole, top = whole.with_stacked_spreads(), top.with_stacked_spreads()
    return {"settings": whole if len(runs) > 1 else None, "top": top if whole.long and best else None}


def _differing_settings(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the config keys that differ; a long list of values is cut to its first and last."""
    frame = tables.differing_table(runs)
    values = [text.split("), ") for text in frame["value"]]
    return frame.assign(
        value=[
            f"{len(each)} values: {each[0]}) … {each[-1]}" if len(each) > _PREVIEW_ROWS else "), ".join(each)
            for each in values
        ]
    )


def template_context(
    records: Records,
    names: SettingLabels | None = None,
    listed: Records | None = None,
    *,
    compare: bool = True,
    doubts: str = "",
) -> dict[str, Any]:
    """Return everything that the template needs, except the sections with figures.

    Args:
        records: The runs that are compared.
        names: Display labels.
        listed: The runs of the list and the provenance, which include the trials; by default the same.
        compare: Whether to rank the settings. Trials are ranked only on request.
        doubts: The sentences on what may favor the best settings.
    """
    listed = listed or records
    runs, names = group_runs(records.runs), names or SettingLabels()
    trials = int(is_trial(distinct_trainings(listed.runs)).sum())
    if compare:
        summary = summary_line(records, names)
        settings = _settings_tables(runs, split_by_task(runs, names), names, doubts)
    else:
        summary, settings = f"There is no final run yet, only trials: {_count_outcomes(runs)}.", {"settings": None}
    if 0 < trials < len(distinct_trainings(listed.runs)):
        summary += f" Further runs that were trials of the tuning, and enter no result: {trials}."
    elif trials and compare:
        summary += " These are trials of a tuning, not its final runs."
    every_run = tables.run_table(listed.runs).drop(columns=_surplus_metrics(listed.runs))
    return {
        "name": records.name,
        "summary": summary,
        "warnings": describe_warnings(runs),
        "notes": describe_notes(runs),
        "runs": make_page_table(_merge_state_columns(every_run), "runs", names=names),
        "rates_note": describe_estimated_rates(listed),
        **settings,
        "failed": sorted(set(runs["failed"]) - {""}),
        "all_averaged": bool(runs.loc[runs["failed"] != "", "averaged"].all()),
        "only_scripts": LOGGED in runs and bool((runs[LOGGED] != "").all()),
        **_exchange_tables(replace(records, runs=runs), names),
        "choices": make_page_table(tables.exchange_choices(runs), "exchange_choices"),
        "profile": make_page_table(tables.profile_table(records.profile, runs), "profile"),
        "shared": group_shared_settings(tables.shared_table(runs)),
        "differing": make_page_table(_differing_settings(runs), "config_differing"),
        "errors": listed.runs.loc[listed.runs["error"] != "", ["run", "error"]].to_numpy().tolist(),
        "problems": [(str(p.path), p.got, p.allowed, p.advice) for p in records.problems],
        "tools": ", ".join(f"{name} {version}" for name, version in tool_versions().items()),
        "sources": [
            {"run": run, "run_id": run_id, "sha256": sha, "writers": format_writer_versions(versions)}
            for run, run_id, sha, versions in listed.sources[["run", "run_id", "sha256", "versions"]].itertuples(
                index=False
            )
        ],
    }


def _exchange_tables(records: Records, names: SettingLabels) -> dict[str, PageTable]:
    """Return the tables of the runs that have sent anything, and of their ranks."""
    sums = tables.traffic_table(records)
    sums = sums[(sums["sent"] > 0) | (sums["network_bytes"] > 0)]
    ranks = format_rank_traffic(tables.exchange_table(records.exchange, records.runs), sums)
    shown, note = format_traffic(records, sums)
    return {
        "sums": make_page_table(shown, "exchange_sums", note, names=names),
        "exchange": make_page_table(ranks, "exchange", names=names),
    }


def format_rank_traffic(ranks: pd.DataFrame, sums: pd.DataFrame) -> pd.DataFrame:
    """Return an `exchange_table` for display: of the runs of a `traffic_table`, with labels and no `bytes_sent`."""
    return sums[["run", "group", "seed"]].merge(ranks.drop(columns="bytes_sent"), on="run")


def format_traffic(records: Records, sums: pd.DataFrame) -> tuple[pd.DataFrame, str]:
    """Return a `traffic_table` for display, and a note on its estimates.

    It omits `bytes_sent`, which counts an all-reduce unlike other messages.
    """
    cost = "network_bytes"
    note = " ".join(describe_estimate(estimate, sums) for estimate in find_estimates(records, sums, cost))
    # A script may log this name, so the report's tables have no format for it.
    heading = COLUMNS[cost].heading
    headings = {cost: heading, total_column(cost): f"{heading} {WITH_FIRST_TRAINING}"}
    for name in headings.keys() & set(sums):
        sums = sums.assign(**{name: [formatting.format_cell("bytes_sent", count) for count in sums[name]]})
    sums = sums.drop(columns=["bytes_sent", total_column("bytes_sent"), "mass"], errors="ignore")
    return sums.rename(columns=headings), note


def describe_estimated_rates(records: Records) -> str:
    """Return a sentence for the table of runs if its samples per second rest on estimates."""
    runs = records.runs.assign(group=records.runs["run"])
    return " ".join(describe_estimate(found, runs) for found in find_estimates(records, runs, "samples_per_second"))


def group_shared_settings(shared: pd.DataFrame) -> list[tuple[str, list[tuple[str, str]]]]:
    """Group the shared settings by the first part of their key, so that they fill lines and not a page."""
    found: dict[str, list[tuple[str, str]]] = {}
    for key, value in shared[["key", "value"]].itertuples(index=False):
        first, _, rest = str(key).partition(".")
        found.setdefault(first if rest else "run", []).append((rest or first, str(value)))
    return list(found.items())


def format_writer_versions(versions: str) -> str:
    """Return the versions that a run was written with, on one line."""
    return ", ".join(f"{name} {version}" for name, version in json.loads(versions).items())


def _merge_state_columns(frame: pd.DataFrame) -> pd.DataFrame:
    """Merge how each run ended into the cell of its state."""
    ended = frame["ended_by"].replace({"epochs": "", "steps": "", "exit": "", "early_stopping": "stopped early"})
    state = frame["state"].where(ended == "", frame["state"] + " · " + ended).mask(is_paused_at_rung(frame), "paused")
    if "failed" in frame:
        state = state.where(frame["failed"] == "", run_outcomes(frame))
    return frame.assign(state=state).drop(columns=["ended_by", "failed"], errors="ignore")


def summary_line(records: Records, names: SettingLabels | None = None) -> str:
    """Return the line below the title: the number of runs, model and data, how the runs ended, and the best result."""
    runs, names = group_runs(records.runs), names or SettingLabels()
    many, trainings = runs["group"].nunique(), distinct_trainings(runs)
    ended = _count_outcomes(trainings) if len(trainings) > 1 else run_outcomes(runs).iloc[0]
    text = f"{len(trainings)} run{'s' * (len(trainings) != 1)}"
    if len(runs) > 1:
        text += f" of {many} setting{'s' * (many != 1)}"
    text += f"{_describe_model_and_data(runs, names)}: {ended}."
    irregular = describe_irregular_runs(name_missing_runs(records, records, names), runs)
    text = " ".join([text, *irregular, *describe_evaluated_scores(records, runs)])
    found = split_by_task(runs, names)
    if data_keys := [key for task in found for key in find_data_keys(task.runs, [])]:
        found = split_by_task(runs, names, data_keys)
    scored = [task for task in found if len(task.ranked)]
    if names.length_key:  # the largest size at its longest length stands for a ladder
        scored = list({task.data: task for task in scored}.values())
    if len(set(loss_identities(runs))) > 1 and any(task.score_name == "loss" for task in scored):
        text += " The runs minimize different losses, whose values cannot be compared."
    text += "".join(
        (f" For {task.label}:" if task.length else f" On {task.name}:") * (len(found) > 1)
        + _describe_best_setting(task)
        for task in scored[:_PREVIEW_ROWS]
    )
    sentences = [text, *map(describe_unranked, scored)]
    if any(task.score_name == "loss" and not tables.rmse_replaces_loss(task.runs) for task in scored):
        sentences.append(describe_loss(runs))
    text = " ".join(filter(None, sentences))
    return text + describe_compared_scores(runs) if scored else text


def _count_outcomes(runs: pd.DataFrame) -> str:
    states = run_outcomes(runs).value_counts()
    return ", ".join(f"{states[state]} {state}" for state in OUTCOMES if state in states)


def _describe_model_and_data(runs: pd.DataFrame, names: SettingLabels) -> str:
    """Return the model and the data, if all runs share them."""
    parts = []
    for word, name in (("of", "config.model.name"), ("on", "config.data.name")):
        values = set(map(str, runs[name])) if name in runs else set()
        if len(values) == 1 and isinstance(runs[name].iloc[0], str):
            parts.append(f"{word} {names.value(name, values.pop())}")
    return f" ({' '.join(parts).removeprefix('of ')})" if parts else ""


def _describe_best_setting(task: ComparableRuns) -> str:
    """Describe the best setting, chosen by validation if available, and its test score."""
    best, chosen_by = task.ranked.iloc[:1], task.chosen_by
    tested = task.tested if best[task.tested].notna().all() else chosen_by
    cells = formatting.format_frame(best, names := SettingLabels()).iloc[0]
    values = {
        name: cells[formatting.column_format(name, names).heading] + " %" * task.in_percent
        for name in (tested, chosen_by)
    }
    seeds = formatting.describe_seeds(best["seeds"])
    if tables.rmse_replaces_loss(task.runs) and "test rmse" in cells:
        scores = f"RMSE {cells['test rmse']}" + (f", R² {cells['test r2']}" if "test r2" in cells else "")
        if len(task.settings) == 1:
            return f" Test {scores}."
        text = f" Best by {metric_name(chosen_by)}: {best.index[0]} ({seeds}), with test {scores}"
    elif len(task.settings) == 1:
        return f" {metric_name(tested, capital=True)}: {values[tested]}."
    else:
        text = f" Best {metric_name(chosen_by)}: {values[chosen_by]} ({best.index[0]}; {seeds})"
        if tested != chosen_by:
            text += f", with a {metric_name(tested)} of {values[tested]}"
    if chosen_by.startswith("test"):
        text += "; chosen by the test, as there is no validation score"
    best_runs = task.runs.loc[is_averaged(task.runs) & (task.runs["group"] == best.index[0]), "run"].tolist()
    return f"{text}. Run{'s' * (len(best_runs) > 1)}: {', '.join(best_runs[:3])}{' and others' * (len(best_runs) > 3)}."
