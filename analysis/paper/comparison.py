"""Arrange settings in the rows and columns that a paper's table and figure share."""

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.compare.comparable_runs import ComparableRuns, find_data_keys, has_user_root, split_by_task
from structlearn.analysis.compare.one_kind_of_score import use_common_subsets
from structlearn.analysis.evaluated_scores import describe_evaluated_scores
from structlearn.analysis.hidden_secrets import describe_hidden_keys, hide_secrets
from structlearn.analysis.load import Records, load
from structlearn.analysis.mixed_runs import MIXED_RULES_ADVICE, find_mixed_rules
from structlearn.analysis.mixed_versions import check_versions
from structlearn.analysis.other_answer import select_answer
from structlearn.analysis.paper.doubts.doubt import Doubt
from structlearn.analysis.paper.doubts.of_training import find_mixed_tasks, find_training_doubts
from structlearn.analysis.paper.doubts.of_tuning import find_tuning_doubts
from structlearn.analysis.paper.ladder import find_ladder
from structlearn.analysis.paper.notes import Note, Place, texts_for
from structlearn.analysis.paper.planned_names import cell_name, name_missing_runs
from structlearn.analysis.paper.tuning_notes import advise_on_final_runs, describe_tuning, select_cells
from structlearn.analysis.paper.unit_counts import add_unit_counts
from structlearn.analysis.paper.wording import count_runs, list_left_out, name_scores, note_left_out
from structlearn.analysis.plots.drawing import metric_name
from structlearn.analysis.rank_models import add_rank_scores
from structlearn.analysis.records.cost_estimates import METHODS
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.records.sweep_files import TunedCell
from structlearn.analysis.report_options import OptionError, OptionValues, ReportOptions, read_options
from structlearn.analysis.run_costs import total_spent
from structlearn.analysis.run_selection import arrange_records, label_runs, resolve_column, reveal_key
from structlearn.analysis.script_scores import describe_earlier_scores
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.what_ran import (
    MISSING_RUNS,
    count_with_names,
    describe_dropped_samples,
    describe_notes,
    describe_warnings,
    find_irregular_runs,
    list_names,
    loss_headings,
)

Source = Records | Path | str | Sequence[Path | str]
ROW = "config:row"
COLUMN = "config:column"
"""The columns of `Comparison.runs` with the labels of a run's cell. A script may log `row`, but hardly these."""
_SHARD_WORDS = re.compile(r"\[.*?\]|[*?]|(?<![^\W_])(train|training|shards?|chunks?|part|0\d*)(?![^\W_])")
"""The parts of a file's name that say nothing of the data."""


@dataclass(frozen=True)
class Comparison:
    """Settings in rows and columns, with at most one finished setting in a cell.

    Attributes:
        records: The selected records.
        names: The labels of keys and values.
        runs: The runs of all cells, with `ROW` and `COLUMN`.
        tasks: The task of each column, by its label. A single column has an empty label.
        row_keys: The columns of `runs` that the rows' labels name.
        notes: How settings were chosen, what is left out, and what the author should know.
        loaded: All records, with the trials.
        options: The options that have selected and labeled the runs.
        cells: The selected cells of a sweep whose variants have `tune` or build on others.
        rivals: The runs of all settings that fall into a cell with others, with `ROW` and `COLUMN`.
        doubts: The reasons to doubt a row's lead. `claims.find_doubts` adds those on the scores and costs of a table.
        advice: Those of the `notes` that are about reading the records.
    """

    records: Records
    names: SettingLabels
    runs: pd.DataFrame
    tasks: dict[str, ComparableRuns]
    row_keys: list[str]
    notes: list[Note]
    loaded: Records
    options: ReportOptions
    cells: list[TunedCell]
    rivals: pd.DataFrame
    doubts: list[Doubt]
    advice: list[Note] = field(default_factory=list)

    @property
    def column_key(self) -> str:
        """The key of `--columns`, if any."""
        return self.options.columns

    @property
    def is_ladder(self) -> bool:
        """Whether the columns are the sizes or the lengths of a study."""
        return bool(self.names.size_keys or self.names.length_key)

    @property
    def warnings(self) -> list[str]:
        """The notes for a terminal."""
        return texts_for(Place.TERMINAL, self.notes)

    @property
    def rows(self) -> list[str]:
        """The labels of the rows, in order."""
        return list(self.runs[ROW].unique())

    @cached_property
    def finished(self) -> pd.DataFrame:
        """The runs that enter means."""
        return self.runs[grouping.is_averaged(self.runs)]

    @cached_property
    def compared_columns(self) -> list[str]:
        """The labels of the columns with several finished rows."""
        return [str(label) for label, rows in self.finished.groupby(COLUMN, sort=False)[ROW] if grouping.differs(rows)]

    @property
    def seeds(self) -> "pd.Series[int]":
        """The number of finished runs in each cell that has any."""
        return self.finished.groupby([ROW, COLUMN])["run"].count()

    @property
    def subject(self) -> str:
        """The model and the data as far as all runs share them, to follow a noun: " of MLP on digits"."""
        names = zip(("of", "on"), map(self._shared_name, grouping.MODEL_AND_DATA_COLUMNS), strict=True)
        return "".join(f" {word} {name}" for word, name in names if name)

    def _shared_name(self, key: str) -> str:
        """Name the model or the data, if a caption can. The user's data go by their file, as `tabular` is a format."""
        if key not in self.runs or grouping.differs(self.runs[key]):
            return ""
        value = self.runs[key].iloc[0]
        if (key, value) in self.names.texts:
            return self.names.texts[key, value]
        if key == "config.data.name" and "config.data.root" in self.runs and has_user_root(self.runs).all():
            roots = self.runs["config.data.root"]
            stem = "" if grouping.differs(roots) else Path(str(roots.iloc[0])).stem
            value = _SHARD_WORDS.sub("", stem).strip("_-. ")
            return self.names.value(key, value).replace("_", " ")
        return "" if ":" in str(value) else self.names.value(key, value)  # an import path


def load_comparison(
    source: Source,
    *,
    rows: str | Sequence[str] = (),
    columns: str = "",
    only: OptionValues = (),
    label: OptionValues = (),
    order: OptionValues = (),
    metric: str = "",
    with_failed: bool = False,
    x: str = "",
    reach: str | float | Sequence[str | float] = (),
    answer: str = "",
    baseline: OptionValues = (),
    against: str = "",
) -> Comparison:
    """Load and arrange runs. Raises RecordError and OptionError.

    `paper.table` describes the arguments, and `find_ladder` the effect of the flag `--against`.
    """
    options = read_options(
        only=only, label=label, order=order, metric=metric, with_failed=with_failed, x=x, reach=reach, rows=rows,
        columns=columns, answer=answer, baseline=baseline,
    )  # fmt: skip
    comparison = read_comparison(source if isinstance(source, Records) else load(source), options, against)
    _check_results(comparison.loaded, comparison.records, comparison.names, options)
    return comparison


def read_comparison(given: Records, options: ReportOptions, against: str = "") -> Comparison:
    """Return the comparison that `paper`, `report` and their functions show. It may be empty. Raises OptionError."""
    hidden = hide_secrets(given)
    loaded, texts = select_answer(hidden, options.answer)
    comparison = compare_records(loaded, *arrange_records(loaded, options), options, against)
    compared = pd.concat([comparison.runs, comparison.rivals]).drop_duplicates("run")
    if (alike := use_common_subsets(loaded, compared, COLUMN)) is not loaded:
        loaded = alike
        comparison = compare_records(loaded, *arrange_records(loaded, options), options, against)
    texts += describe_earlier_scores(loaded.runs, comparison.records.runs)
    advice = list(map(Note.advice, [*texts, *describe_hidden_keys(given, hidden)]))
    evaluated = map(Note.advice, describe_evaluated_scores(loaded, group_by_cell(comparison.runs)))
    return replace(comparison, notes=[*comparison.notes, *advice, *evaluated], advice=advice)


def _check_results(loaded: Records, records: Records, names: SettingLabels, options: ReportOptions) -> None:
    """Raise OptionError unless a selected run is a result."""
    cells = select_cells(loaded, options.only, names)
    if grouping.is_trial(records.runs).all():
        remedy = "select final runs with --only" if options.only else "structlearn status says what the sweep waits for"
        problem = (
            f"there is no final run, only trials ({_count_outcomes(records.runs)}), which enter no table; {remedy}, "
            f"and structlearn report shows the trials."
        )
        raise OptionError(" ".join([problem, *texts_for(Place.TERMINAL, describe_tuning(loaded, cells, names))]))
    if not grouping.is_averaged(records.runs).any():
        problem = (
            f"no {'final run' if cells else 'run'} has finished and learned ({_count_outcomes(records.runs)}); wait "
            f"for the runs, or give --with-failed for those that are done"
        )
        remedies = advise_on_final_runs(loaded, cells)
        raise OptionError(". ".join([problem, " ".join(remedies)]) if remedies else problem)


def compare_records(
    loaded: Records, records: Records, names: SettingLabels, options: ReportOptions, against: str = ""
) -> Comparison:
    """Put the result of `arrange_records` into rows and columns. Raises OptionError."""
    names = find_ladder(records, names, options, against)
    cells = select_cells(loaded, options.only, names)
    runs, tasks = assign_columns(add_rank_scores(records), names)
    for cost in METHODS:  # `claims.py` says which of these totals are estimates
        runs[cost] = runs["run"].map(total_spent(records, cost))
    runs = add_unit_counts(runs, records.structure)
    for word in options.rows:
        reveal_key(runs, word, "--rows", loaded.runs)
    row_keys = find_row_keys(runs, names, options.rows)
    runs[ROW] = label_runs(runs, names, row_keys)
    if data_keys := find_data_keys(runs, [ROW, COLUMN]):
        runs, tasks = assign_columns(runs, names, data_keys)
    is_contested = runs.groupby([ROW, COLUMN])["group"].transform("nunique") > 1
    edited = check_versions(loaded, group_by_cell(runs[grouping.is_averaged(runs)]), COLUMN)
    shown, notes = _keep_best_settings(runs, is_contested, tasks)
    if edited:
        notes.append(Note.legend("Some runs precede an edit of the code or the data that was declared harmless."))
        notes.append(Note.remark(f"Files with edits that were declared harmless: {list_names(edited)}."))
    notes += describe_unaveraged(shown)
    if count := _count_deselected(loaded.runs, shown):
        text = f"Runs of these settings left out by the selection {' and '.join(options.only)}: {count}."
        notes += [Note.remark(text), Note.legend(f"{count_runs(count, kind='further')} not included.")]
    notes += [*_describe_irregular(loaded, records, names, shown), *describe_tuning(loaded, cells, names)]
    notes += map(Note.detail, describe_dropped_samples(shown))
    notes += [Note.advice(str(problem)) for problem in records.problems]
    if find_mixed_rules(shown):
        notes.append(Note.advice(MIXED_RULES_ADVICE))
    notes += [Note.advice(text, is_warning=True) for text in describe_warnings(shown, condense=True)]
    notes += map(Note.advice, describe_notes(shown, condense=True))
    doubts = _find_doubts(loaded, names, runs, shown, row_keys)
    return Comparison(records, names, shown, tasks, row_keys, notes, loaded, options, cells, runs[is_contested], doubts)


def _find_doubts(
    loaded: Records, names: SettingLabels, runs: pd.DataFrame, shown: pd.DataFrame, row_keys: Sequence[str]
) -> list[Doubt]:
    """Return the doubts of all columns. The `runs` include the settings that have lost to the `shown` ones."""
    doubts, untouched = [], loaded.runs.set_index("run", drop=False)
    rows_name_size = any(key.startswith("config.model.") for key in row_keys)
    for label, finished in shown[grouping.is_averaged(shown)].groupby(COLUMN, sort=False):
        candidates = runs[runs[COLUMN] == label]
        contested = candidates[candidates.groupby(ROW)["group"].transform("nunique") > 1]
        rivals = {str(row): settings for row, settings in contested.groupby(ROW)}
        # These have the values that tuning has chosen, such as a batch size.
        trained = untouched.loc[finished["run"]].assign(group=finished[ROW].to_numpy()).reset_index(drop=True)
        found = find_mixed_tasks(names, candidates[grouping.is_averaged(candidates)])
        found += find_tuning_doubts(loaded.study, trained, rivals)
        found += find_training_doubts(loaded, trained, rows_name_size=rows_name_size)
        doubts += [replace(doubt, column=str(label)) for doubt in found]
    return doubts


def name_columns(comparison: Comparison, columns: Collection[str], among: Collection[str]) -> list[str]:
    """Name some columns by their sizes or their lengths if that tells them from the others; none if they are all."""
    if set(columns).issuperset(among):
        return []
    for part in ("size", "length"):
        name_of = {label: getattr(comparison.tasks[label], part) for label in (*among, *columns)}
        names = dict.fromkeys(name_of[label] for label in columns)
        if all(names) and {label for label in name_of if name_of[label] in names} == set(columns):
            return list(names)
    return list(dict.fromkeys(columns))


def group_by_cell(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the runs with their cell's name as their `group`, by which sentences name them."""
    return runs.assign(group=list(map(cell_name, runs[ROW], runs[COLUMN], strict=True)))


def describe_unaveraged(shown: pd.DataFrame) -> list[Note]:
    """Return notes on the runs that have a record, and are in no mean."""
    runs = group_by_cell(shown[~grouping.is_averaged(shown)])
    if runs.empty:
        return []
    outcomes = grouping.run_outcomes(runs)
    return [Note.caveat(list_left_out(runs["group"].tolist(), outcomes)), note_left_out(runs[ROW].tolist(), outcomes)]


def _describe_irregular(loaded: Records, records: Records, names: SettingLabels, shown: pd.DataFrame) -> list[Note]:
    """Return notes on the runs without a record, and on those whose label or mean does not tell what happened."""
    found, notes = find_irregular_runs(records, group_by_cell(shown)), []
    missing = name_missing_runs(records, loaded, names).missing["label"].tolist()
    if missing:
        found.insert(0, (MISSING_RUNS, "", missing))
        notes.append(Note.legend(f"{count_runs(len(missing), kind='planned')} missing."))
    for text, doubt, settings in found:
        notes.append(Note(f"{text}: {count_with_names(settings)}.", Place.TERMINAL, is_warning=True, doubt=doubt))
        notes.append(Note.detail(f"{text}: {count_with_names(settings, len(settings))}."))
    return notes


def assign_columns(
    runs: pd.DataFrame, names: SettingLabels, data_keys: Sequence[str] = ()
) -> tuple[pd.DataFrame, dict[str, ComparableRuns]]:
    """Return the runs with their `COLUMN`, and the task of each column."""
    tasks = {task.label: task for task in split_by_task(runs, names, data_keys)}
    runs = runs.assign(**{COLUMN: ""})
    for label, task in tasks.items():
        runs.loc[task.runs.index, COLUMN] = label
    return runs, tasks


def find_row_keys(runs: pd.DataFrame, names: SettingLabels, given: Sequence[str]) -> list[str]:
    """Return the given keys, or all that differ within a column."""
    if not given and (names.size_keys or names.length_key):
        keys = [VARIANT] if VARIANT in runs else []
        for key in names.keys:  # a method keeps its row, also if it has another rate at each size
            if grouping.varies_within(runs, key, [COLUMN, *keys]):
                keys.append(key)
        return keys
    if not given:
        keys = [key for key in names.keys if grouping.varies_within(runs, key, [COLUMN])]
        return [VARIANT, *keys] if VARIANT in runs and not grouping.differs(runs[VARIANT]) else keys
    keys = [resolve_column(runs[grouping.setting_columns(runs)], word, "--rows") for word in given]
    for word, key in zip(given, keys, strict=True):
        if grouping.varies_within(runs, key, []) and not grouping.varies_within(runs, key, [COLUMN]):
            raise OptionError(f"--rows: each value of {word} has its own column, as data sets do; give another key")
    return keys


def _keep_best_settings(
    runs: pd.DataFrame, is_contested: "pd.Series[bool]", tasks: dict[str, ComparableRuns]
) -> tuple[pd.DataFrame, list[Note]]:
    """Return the runs of the best setting in each cell, and notes on the choices. Raises OptionError."""
    kept: list[str] = runs.loc[~is_contested, "group"].tolist()
    choices: dict[str, list[str]] = {}
    omissions = []
    for (row, column), cell in runs[is_contested].groupby([ROW, COLUMN], sort=False):
        task, settings = tasks[str(column)], set(cell["group"])
        finished = list(cell.loc[grouping.is_averaged(cell), "group"].unique())
        if not finished:  # there is no choice, and unfinished runs count as left out
            kept += settings
            continue
        name, measure = cell_name(str(row), str(column)), _name_selection_score(task)
        ranked = [setting for setting in task.ranked.index if setting in settings]
        is_by_test = measure.startswith("test")
        if len(finished) > 1 and (is_by_test or not ranked):
            raise OptionError(
                f"--rows: {name} has {len(finished)} finished settings ({list_names(finished)}), and none has a "
                f"{'validation score' if is_by_test else measure} to choose by; add the keys in which they differ to "
                f"--rows, select with --only, or train them with a validation score"
            )
        best = (ranked or finished)[0]
        kept.append(best)
        if len(ranked) > 1:
            choices.setdefault(measure, []).append(f"{best} (best of {len(ranked)})")
        others = cell[~cell["group"].isin([best, *ranked])]
        if len(others):
            reasons = grouping.run_outcomes(others).mask(grouping.is_averaged(others), f"without {measure}")
            omissions.append(f"Runs of other settings that were not compared with {best}: {_count_values(reasons)}.")
    notes = [Note.remark(f"Settings chosen by {measure}: {'; '.join(chosen)}.") for measure, chosen in choices.items()]
    if choices:
        notes.append(Note.legend(f"Of a method's settings, the best by {name_scores(choices, 'or')} is shown."))
    if omissions:
        notes.append(Note.remark(" ".join(omissions)))
    positions = {row: position for position, row in enumerate(runs[ROW].unique())}
    shown = runs[runs["group"].isin(kept)].sort_values(ROW, key=lambda rows: rows.map(positions), kind="stable")
    return shown, notes


def _name_selection_score(task: ComparableRuns) -> str:
    if task.chosen_by in loss_headings(task.runs):
        return metric_name(f"{task.chosen_by.partition('_')[0]}_MSE")
    return metric_name(task.chosen_by)


def _count_deselected(loaded: pd.DataFrame, shown: pd.DataFrame) -> int:
    """Return the number of runs that have a setting which is shown, but are not shown themselves."""
    loaded = loaded[grouping.is_trial(loaded) == grouping.is_trial(shown).all()]
    identities = grouping.row_identities(loaded, grouping.setting_columns(loaded))
    setting_of = dict(zip(loaded["run"], identities, strict=True))
    settings = {setting_of[run] for run in shown["run"]}
    return sum(setting in settings for setting in identities) - len(shown)


def _count_outcomes(runs: pd.DataFrame) -> str:
    return _count_values(grouping.run_outcomes(runs))


def _count_values(values: "pd.Series[str]") -> str:
    return ", ".join(f"{count} {value}" for value, count in values.value_counts().items())
