"""The appendix on a study's setup, and on each method's fixed values, search and winners."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from structlearn.analysis import grouping
from structlearn.analysis.mixed_runs import name_rule
from structlearn.analysis.paper.appendix.fixed_values import Choice, FixedValues, key_as_written
from structlearn.analysis.paper.appendix.run_values import Values, is_script
from structlearn.analysis.paper.appendix.splits import describe_splits
from structlearn.analysis.paper.comparison import COLUMN, ROW, Comparison, group_by_cell
from structlearn.analysis.paper.latex_floats import capitalize_first
from structlearn.analysis.paper.tuned_methods import TunedMethods
from structlearn.analysis.paper.tuning_table import EDGE_LEGEND, describe_choice
from structlearn.analysis.plots.drawing import metric_name
from structlearn.analysis.records.record_schema import USED_VALUES
from structlearn.analysis.records.sweep_files import TunedCell
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.what_ran import list_names

Entry = tuple[str, list[str]]
"""A heading, which may be empty, and its paragraphs."""

_CLIMB: Final = "A climb is a local search in rounds, each of which tries values around the best trial so far."


def describe_setup(comparison: Comparison, fixed: FixedValues) -> list[Entry]:
    """Return what all methods share, also on each data set; the seeds; and which of a run's scores counts."""
    entries = [("", [_introduce_settings(comparison)])]
    for heading, values in [("All runs", fixed.shared), *fixed.of_column.items()]:
        if values:
            entries.append((heading, [_list_values(comparison.names, values)]))
    splits = describe_splits(comparison)
    if splits:
        entries.append(("Data splits", splits))
    runs = group_by_cell(comparison.finished)
    seeds = {str(name): _list_seeds(values) for name, values in runs.groupby("group", sort=False)["seed"]}
    sentences = [f"Seeds of the results: {_describe_by_place(seeds)}."]
    loaded = comparison.loaded.runs
    trials = loaded[loaded["run"].isin([run for cell in comparison.cells for run in cell.trial_runs])]
    if len(trials):
        sentences.append(f"Seeds of the trials: {_list_seeds(trials.get(grouping.SEED_COLUMN, ()))}.")
        sentences.append("Tuned values were chosen by validation.")
    if fixed.chosen:
        sentences.append("The best of several settings is shown with the runs that it was chosen by.")
    rules: dict[str, set[str]] = {}
    for run in runs.to_dict("records"):
        rules.setdefault(run[COLUMN], set()).add(name_rule(run) or "its last values")
    described = {column: " or ".join(sorted(found)) for column, found in rules.items()}
    sentences.append(f"A run counts with {_describe_by_place(described)}.")
    return [*entries, ("Seeds and scores", [" ".join(sentences)])]


def _introduce_settings(comparison: Comparison) -> str:
    """Say how the settings are listed, and which runs have not recorded their choices."""
    sentences = ["Settings are named by their configuration keys."]
    runs = group_by_cell(comparison.runs)
    trainings = runs[[not is_script(run) for run in runs.to_dict("records")]]
    is_recorded = trainings["run"].map(comparison.loaded.sources.set_index("run")[USED_VALUES]) != ""
    if is_recorded.any():
        sentences.append("Where the configuration left a choice to structlearn, the value is the one that was used.")
    if len(trainings):
        sentences.append("Options that have no effect, or that are off by default and in all runs, are omitted.")
    if not is_recorded.all():
        unrecorded = trainings.loc[~is_recorded, "group"].tolist()
        whose = f"Runs of {list_names(unrecorded, len(unrecorded))}" if is_recorded.any() else "The runs"
        sentences.append(
            f"{whose} are from a version that did not record the sizes of the splits, or the choices left to "
            f"structlearn, such as whether a pruned model has a teacher. These are omitted, too."
        )
    return " ".join(sentences)


def describe_methods(comparison: Comparison, study: TunedMethods | None, fixed: FixedValues) -> list[Entry]:
    """Return an entry for each row of the table, and for each tuned cell that is in none."""
    names, tuned = comparison.names, _place_cells(comparison, study) if study else {}
    entries = [("", [_CLIMB])] if any(cell.climbed_keys for cell in comparison.cells) else []
    if study and any(cell.value_edges for cell in study.cells):
        entries.append(("", [EDGE_LEGEND]))
    for row in dict.fromkeys([*comparison.rows, *tuned]):
        paragraphs = [f"Fixed: {_list_values(names, fixed.of_row[row])}"] if fixed.of_row.get(row) else []
        searches = []
        for column in comparison.tasks:
            values = fixed.of_cell.get((row, column))
            if values:
                paragraphs.append(f"With {column}: {_list_values(names, values)}")
            if (row, column) in fixed.chosen:
                searches += _describe_rivals(names, fixed.chosen[row, column], column)
        if study:
            searches = [*searches, *_describe_tuning(study, tuned.get(row, {}))] or ["Not tuned."]
        entries.append((row, [*paragraphs, *searches] or ["No further settings."]))
    return entries


def _place_cells(comparison: Comparison, study: TunedMethods) -> dict[str, dict[str, TunedCell]]:
    """Return the tuned cells by their row and their column."""
    runs = comparison.runs
    place_of = dict(zip(runs["run"], zip(runs[ROW], runs[COLUMN], strict=True), strict=True))
    tuned: dict[str, dict[str, TunedCell]] = {}
    for method in study.methods:
        if cell := method.cell:
            row, column = next((place_of[run] for run in cell.final if run in place_of), (cell.label, ""))
            if comparison.is_ladder:
                column = method.column
            if column in tuned.get(row, {}):  # `--rows` has merged cells, and none of them has finished
                row = cell.label
            tuned.setdefault(row, {})[column] = cell
    return tuned


def _describe_rivals(names: SettingLabels, choice: Choice, column: str) -> list[str]:
    """Return paragraphs on the settings of which a cell shows the best."""
    tried = "; ".join(f"{names.headings.get(key) or key_as_written(key)} {text}" for key, text in choice.tried.items())
    paragraphs = [f"Search{_with(column)}: {tried}."] if tried else []
    if choice.winner:
        paragraphs.append(
            f"Winner of {choice.settings:,} settings{_with(column)}: {_list_values(names, choice.winner)}"
        )
    return paragraphs


def _describe_tuning(study: TunedMethods, cells: Mapping[str, TunedCell]) -> list[str]:
    """Return paragraphs on the searches and the winners of a row, given its cell in each column."""
    searches = {column: _describe_search(study, cell) for column, cell in cells.items() if cell.space}
    if len(set(searches.values())) == 1:
        searches = {"": next(iter(searches.values()))}
    paragraphs = [f"Search{_with(column)}: {text}." for column, text in searches.items()]
    for column, cell in cells.items():
        choice, count = describe_choice(study, cell), len(cell.ended_trials)
        if cell.space:
            objective = f", by {metric_name(cell.objective)}" if cell.objective else ""
            paragraphs.append(
                f"Winner of {count} trial{'' if count == 1 else 's'}{_with(column)}{objective}: {choice}."
            )
        else:
            paragraphs.append(f"With {column}, {choice}." if column else f"{capitalize_first(choice)}.")
    return paragraphs


def _with(column: str) -> str:
    return f" with {column}" if column else ""


def _describe_search(study: TunedMethods, cell: TunedCell) -> str:
    text = "; ".join(
        f"{study.key_label(key)} {_describe_space(study, key, space)}" for key, space in cell.space.items()
    )
    proxy = []
    for key, value in cell.proxy.items():
        # A label would round a number of tokens.
        exact = grouping.value_text(value) if grouping.is_number(value) else study.value_label(key, value)
        proxy.append(f"{study.key_label(key)} = {exact}")
    return f"{text}; on a proxy with {', '.join(proxy)}" if proxy else text


def _describe_space(study: TunedMethods, key: str, space: Any) -> str:
    """Describe a list, a climb or a distribution. A section with distributions in it stays as it was written."""
    if isinstance(space, list):
        return f"in {{{', '.join(study.value_label(key, value) for value in space)}}}"
    if isinstance(space, dict) and len(space) == 1:
        ((kind, given),) = space.items()
        if kind == "climb":
            options = ", ".join(f"{option} {grouping.value_text(value)}" for option, value in given.items())
            return f"by a climb ({options})" if options else "by a climb"
        if "uniform" in kind:
            return f"drawn {kind.replace('_', '-')} from {study.value_label(key, given)}"
    return f"drawn from {study.value_label(key, space)}"


def _list_values(names: SettingLabels, values: Values) -> str:
    """List values by their sections, with the user's labels."""
    sections: dict[str, list[str]] = {}
    for column, text in values.items():
        key = key_as_written(column)
        item = f"{names.headings.get(column) or key} = {names.texts.get((column, text), text)}"
        sections.setdefault(key.partition(".")[0], []).append(item)
    return "; ".join(", ".join(items) for items in sections.values()) + "."


def _list_seeds(values: Iterable[Any]) -> str:
    seeds = sorted({int(value) for value in values if grouping.is_number(value)})
    if len(seeds) > 5 and seeds[-1] - seeds[0] == len(seeds) - 1:
        return f"{seeds[0]} to {seeds[-1]}"
    return ", ".join(map(str, seeds)) or "not recorded"


def _describe_by_place(texts: Mapping[str, str]) -> str:
    """Return the most frequent text, and then each other one with its places."""
    places: dict[str, list[str]] = {}
    for place, text in texts.items():
        places.setdefault(text, []).append(place)
    usual, *others = sorted(places, key=lambda text: -len(places[text]))
    return "; but ".join([usual, *(f"{text} for {list_names(places[text], len(texts))}" for text in others)])
