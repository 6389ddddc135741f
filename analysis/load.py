"""Load run folders into tidy frames.

records = load("runs/")  # or the file that structlearn collect has made of it
best = records.runs.loc[records.runs["valid_accuracy"].idxmax()]  # chosen by validation, never by the test
print(best["run"], best["test_accuracy"])
"""

import json
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from structlearn.analysis.logged_values import add_logged_values
from structlearn.analysis.mixed_releases import separate_releases
from structlearn.analysis.records.config_columns import config_columns
from structlearn.analysis.records.cost_estimates import ESTIMATE_DTYPES, ESTIMATES, estimate_costs
from structlearn.analysis.records.discovery import (
    RunLocation,
    is_collection,
    iter_prefetched,
    read_study_files,
    scan_runs,
)
from structlearn.analysis.records.listed_rows import copy_shared_runs, join_metrics, restore_variant
from structlearn.analysis.records.reader import Columns, RunRecord, parse_code_files
from structlearn.analysis.records.record_schema import (
    AXIS,
    CODE_FILES,
    COMMUNICATION,
    CUSTOM_METHODS,
    DATA_FILES,
    FILE_VERSIONS,
    HAS_USER_ROOT,
    LOGGED,
    METRICS,
    MONITOR,
    MONITOR_ANSWER,
    NOTES,
    OPTIONAL_COLUMNS,
    OPTIONAL_GROUPS,
    PHASES,
    RECORD_FILE,
    REQUIRED_GROUPS,
    SCRIPT_SECONDS,
    SELECTED_EPOCH,
    SERIES_COLUMN,
    SOURCE_ATTRIBUTES,
    STRENGTH_COLUMNS,
    VARIANT,
    WARNINGS,
    RecordError,
)
from structlearn.analysis.records.run_axis import run_axis
from structlearn.analysis.records.run_summary import exchange_used, summarize_run
from structlearn.analysis.records.stored_scores import (
    EVALUATION_DTYPES,
    EVALUATIONS,
    fill_evaluated_scores,
    with_recorded_scores,
)
from structlearn.analysis.records.sweep_files import (
    FINAL,
    REPLACED,
    STAGE,
    TUNED_KEYS,
    TUNING,
    ListedRow,
    Study,
    parse_study,
)
from structlearn.analysis.run_costs import first_training_costs
from structlearn.analysis.tuned_keys import find_tuned_keys
from structlearn.arguments.code_versions import mixed_files
from structlearn.arguments.exchange_labels import NO_EXCHANGE
from structlearn.arguments.user_paths import expand_user_path

_FRAME_DTYPES: dict[str, dict[str, str]] = {
    name: {column: "int64" if kind == "integer" else "float64" for column, kind in kinds.items()}
    for name, kinds in {
        **{name: kinds | OPTIONAL_COLUMNS.get(name, {}) for name, kinds in REQUIRED_GROUPS.items()},
        **OPTIONAL_GROUPS,
    }.items()
} | {
    "profile": {"epoch": "int64", **dict.fromkeys(PHASES, "float64")},
    "structure": {"epoch": "int64", "layer": "object", "width": "int64"},
    "pruning": {"epoch": "int64", "phase": "object", "digest": "object", "floor": "int64"},
    "sparsity": {"level": "int64", "epoch": "int64", "layer": "object"}
    | dict.fromkeys(("weights", "kept", "live", "guarded"), "int64")
    | {"factor": "float64"},
    "changes": {"epoch": "int64", "step": "int64", "key": "object", "before": "object", "after": "object"},
    "alrao": {"step": "int64", "head": "int64", "probability": "float64"},
    "heads_and_units": {"step": "int64", "heads_lost": "int64", "units_lost": "int64"},
    "rates": {"layer": "object", "unit": "int64", "rate": "float64"},
    "kept_rates": {"layer": "object", "unit": "int64", "rate": "float64"},
    EVALUATIONS: EVALUATION_DTYPES,
    ESTIMATES: ESTIMATE_DTYPES,
}


@dataclass(frozen=True)
class Records:
    """Everything that a set of runs has recorded, as tidy data frames.

    Each frame has a column `run`: the folder of the run relative to the one that was loaded; a collected file counts as
    the folder that it was made of. If no run has a group, its frame is empty.

    A run that several variants share is in the frames once for each, as `NAME`, `NAME~2` and so on. These have the
    same `path` in `runs`, so `runs.drop_duplicates("path")` counts each training once. Unless a sweep varies
    `metrics`, the runs of each of its variants have in `config.metrics` all that any of them has trained with.

    Attributes:
        name: The name of the loaded folder; of several sources, that of the folder that they have in common.
        runs: One row per run: identity, state, last and best values, and the flattened config in columns such as
            `config.model.name`; None is a null in the config, NaN a key that this run does not have. Parameters,
            FLOPs and scores are those of the run's selected model, from epoch `answer_epoch`: the best, or
            the last (see the setting `answer`). If a run crashed, its status file says so, not its record: `state`
            and `error` are then from that file. `failed` says why a run that is done has failed to learn ("diverged",
            "chance"), and `averaged` whether tables and figures average it with others that differ in the seed only.
            The costs `seconds`, `train_seconds`, `samples`, `tokens` and `network_bytes` are those of the whole run,
            and NaN unless its record has counted them. `samples_per_second` is `samples` over `seconds`; without
            `samples`, it is estimated from the configured batch.
            `inference_ms` is the time for one sample, and `inference_batch_ms` for `inference_batch` samples, on
            `inference_device`; NaN and empty unless they were measured after the run's last epoch.
            If any run has metrics or a monitor, there are also `valid_NAME` and `test_NAME` for each metric, `metrics`
            (their directions, as JSON) and `monitor`. If `exchange.name: auto` has chosen in any run, `chosen_exchange`
            says what, and `exchange_reason` why; they are empty for other runs.
            Four more columns exist if they apply to any run. `variant` is the name from `sweep.variants`, or empty:
            an ordered categorical, by which the runs are sorted. `exchange_used` has the exchange with its frequency
            and compression, `run_warnings` a line for each warning, and `run_notes` one for each note on what the run
            has found, left out or assumed at its start.
            With custom methods, `custom_methods` has their names and resolved options as JSON, and `method_series` a
            line for each column that their `metrics()` have added to `epochs`.
            If a sweep has `tune`, `stage` is `tuning` for a trial and `final` for any other run, and `tuned_keys` has a
            line for each differing key that was tuned for the run, was taken from another variant, or follows from such
            a key. If runs start from the models of other variants, `first_training_seconds` is what those models took,
            and likewise for the other costs, `bytes_sent`, `steps` and `epochs`: 0 for other runs, NaN without the
            record. `first_training_estimates` has a line for each of these that is an estimate.
            If a correction of structlearn lies between the runs of a setting, `config.structlearn` makes them several
            settings: it is `earlier`, `current`, or `both` for a run that has resumed after the upgrade.
            The run of a script has the last value of each name that it has logged, and in `logged` their directions.
            These may be of different epochs. The report shows those of the epoch that `monitor_answer` selects, which
            `structlearn.analysis.script_scores.select_best_scores(records)` puts into these columns.
        epochs: One row for each run and epoch, with the columns of all metrics, series and automatic strengths that
            any run has, or has logged. Its costs are totals from the run's start, and never estimates.
        exchange: One row for each run and rank.
        profile: One row for each run and epoch: seconds by phase.
        steps: One row for each recorded step, with the columns that any run has by step: `loss_max`,
            `gradient_norm`, `lr`, `tokens` and the methods' series, or what a script has logged, and its `seconds`.
        consensus: One row for each time the distance between ranks was measured. `error` is the sum over the ranks, of
            which figures show the mean.
        ranks: One row for each run and rank: the scores of the rank's own final model.
        resized: One row for each time a run was resumed with another number of ranks.
        lost: One row for each rank that was lost while the others continued.
        changes: One row for each key of the config that has changed between two starts of a run: from which epoch on,
            after how many steps, and both values as texts. `runs` has the last ones.
        structure: One row for each run, epoch and layer of a run that prunes: how many units it had.
        pruning: One row for each epoch of a run that prunes: the phase, the digest of all pruning so far, and how
            many layers were held at one unit.
        alrao: One row for each run, record and output layer.
        heads_and_units: One row for each run and record: how many output layers, and how many of the units, are lost.
        rates: One row for each run, layer and unit of Alrao: its rate at the start, before any cut. Unless
            `optimizer.clip_units` is null, a rate is an upper limit.
        sources: One row per run: file, size, hash and the versions it was written with. `devices`, `used_values`,
            `split_sizes`, `scored_samples`, `score_code`, `data_files` and `samples_checksum` are the record's
            attributes; they are empty if it lacks them.
            `axis` is what the run's curves are drawn against: `tokens`, `steps` or `epochs`.
            `command_seconds` is the time of a script's whole command; NaN if that was not recorded.
        problems: The errors of records that could not be read.
        sparsity: One row for each run, level and layer of a sparse run: the level's first epoch, the layer's weights,
            how many are kept, lie between live units, and are kept by the guard alone, and the factor of rescaling.
        noise: One row for each step in which the gradient's noise was measured: the samples of the step, and estimates
            of the squared norm of the true gradient and of the variance of one sample's gradient.
        smoothness: One row for each step in which the loss was followed along the gradient.
        sizes: One row for each size of a run with `pruning.sizes`: the size, and the epoch of its selected model.
        missing: One row for each run that is in no other frame: it is among the `problems`, or its sweep lists it and
            it has not begun. `label` is its label in the sweep, or else its name. With `tune`, it also has a `stage`.
        study: The sweeps' tuned `cells` with their trials and winners, and their `published` values. `replaced` names
            the runs of earlier winners, which are in no frame unless they are loaded alone.
        shares: With `exchange.balance`, one row for each rank at the start and at each change: from which `step` on it
            took how many `batches` in a step, and its measured `seconds_per_batch`.
        evaluations: One row for each `score` that `structlearn evaluate` has stored for the model of an `epoch`, with
            its `value`. Those of a run's selected model are also in `runs`, like metrics, where they replace a final
            run's scores on `evaluation.samples`. If the run has been trained
            again since, the epoch is 0 and the value NaN. `samples`, `samples_checksum` and `code` (as JSON) say how it
            was computed; they are 0 and empty if that was not stored.
        estimates: One row for each run and epoch, with the costs that tables and figures use where `epochs` has none:
            `samples`, `tokens`, `train_seconds` and `network_bytes` of a run that has not counted them, and
            `bytes_sent`, of which every record has only the total. `compute` is the FLOPs of training: three times
            the forward `flops` of the row before, for each sample of an epoch. They are NaN where they are counted or
            unknown.
        marks: One row for each `epoch` of a configured run, with the `level`, `tier` and `loss_counts` that say whether
            it can be the result. They are inferred for a record from before version 0.5.0.
        kept_rates: As `rates`, for the units that are left after the last epoch. Layers are named as in `structure`.
            A record from before version 0.6.0 has no rows.
        partition: With `data.partition`, one row for each run, `rank` and class in that rank's share: how many training
            `samples` have the `label`. It is -1 for samples without one known class.
    """

    name: str
    runs: pd.DataFrame
    epochs: pd.DataFrame
    exchange: pd.DataFrame
    profile: pd.DataFrame
    steps: pd.DataFrame
    consensus: pd.DataFrame
    ranks: pd.DataFrame
    resized: pd.DataFrame
    lost: pd.DataFrame
    changes: pd.DataFrame
    structure: pd.DataFrame
    pruning: pd.DataFrame
    alrao: pd.DataFrame
    heads_and_units: pd.DataFrame
    rates: pd.DataFrame
    sources: pd.DataFrame
    problems: list[RecordError] = field(default_factory=list)
    sparsity: pd.DataFrame = field(default_factory=lambda: _build_frame({}, "sparsity", _FRAME_DTYPES["sparsity"]))
    noise: pd.DataFrame = field(default_factory=lambda: _build_frame({}, "noise", _FRAME_DTYPES["noise"]))
    smoothness: pd.DataFrame = field(
        default_factory=lambda: _build_frame({}, "smoothness", _FRAME_DTYPES["smoothness"])
    )
    sizes: pd.DataFrame = field(default_factory=lambda: _build_frame({}, "sizes", _FRAME_DTYPES["sizes"]))
    missing: pd.DataFrame = field(default_factory=lambda: _build_frame({}, "missing", {"label": "object"}))
    study: Study = field(default_factory=Study)
    shares: pd.DataFrame = field(default_factory=lambda: _build_frame({}, "shares", _FRAME_DTYPES["shares"]))
    evaluations: pd.DataFrame = field(default_factory=lambda: _build_frame({}, EVALUATIONS, EVALUATION_DTYPES))
    estimates: pd.DataFrame = field(default_factory=lambda: _build_frame({}, ESTIMATES, ESTIMATE_DTYPES))
    marks: pd.DataFrame = field(default_factory=lambda: _build_frame({}, "marks", _FRAME_DTYPES["marks"]))
    kept_rates: pd.DataFrame = field(
        default_factory=lambda: _build_frame({}, "kept_rates", _FRAME_DTYPES["kept_rates"])
    )
    partition: pd.DataFrame = field(default_factory=lambda: _build_frame({}, "partition", _FRAME_DTYPES["partition"]))


def load(source: Path | str | Sequence[Path | str], *, strict: bool = False) -> Records:
    """Load one run, all runs below a folder, or all runs of a collected file.

    Args:
        source: A run folder, a record file, a folder that contains run folders at any depth, or a file written by
            `structlearn collect`. With a sequence of these, runs are named relative to the sources' common folder.
        strict: Whether one unreadable run among many is an error. Otherwise it is listed in `problems`. It is always
            an error if it is the only run, or if no run can be read.

    Raises:
        RecordError: If there is nothing to read, or if an unreadable run is an error.
    """
    given = [source] if isinstance(source, str | Path) else list(source)
    sources = [expand_user_path(each) for each in given]
    if len(sources) > 1:  # only absolute paths show what they have in common
        sources = [path.absolute() for path in sources]
    root = _common_root(sources)
    found: dict[str, RunRecord] = {}
    problems: list[RecordError] = []
    scans = [scan_runs(path) for path in sources]
    locations = _distinct_locations([location for scan in scans for location in scan.locations], len(sources))
    planned = {
        _relative_folder(folder / RECORD_FILE, root): run for scan in scans for folder, run in scan.planned.items()
    }
    replaced = {name for name, rows in planned.items() if rows[0].stage == REPLACED}
    # Of two equal records, the first one counts.
    locations = sorted(locations, key=lambda location: _relative_folder(location.file, root) in replaced)
    seen: dict[str, RunRecord] = {}
    for location in iter_prefetched(locations):
        name = _relative_folder(location.file, root)
        try:
            run = _read_once(location, seen)
        except RecordError as error:
            if len(locations) > 1 and name in replaced:
                continue
            if strict or len(locations) == 1:
                raise
            problems.append(error)
        else:
            found[name if name != "." else _source_name(root)] = restore_variant(run, planned.get(name, ()))
    if not found:
        raise RecordError(
            root,
            f"{len(locations)} runs, none of which can be read; the first: {problems[0]}"
            if problems
            else "only unreadable runs of replaced winners",
            "at least one readable record",
            "see the reason",
        )
    sweeps = dict.fromkeys(folder.parent for scan in scans for folder in scan.planned)
    missing = _missing_runs(root, found, problems, planned)
    found, copies = copy_shared_runs(found)
    found = join_metrics(found, planned | {copy: planned.get(name, []) for (name, _), copy in copies.items()})
    study = _read_study(root, sweeps, found, copies)
    study.missing_rows.update({name: planned[name] for name in missing["run"] if name in planned})
    for name in study.replaced:
        del found[name]
    return _add_study_columns(replace(_build_records(root, found, problems, study), missing=missing))


def _add_study_columns(records: Records) -> Records:
    """Return the records with the columns of `Records.runs` that follow from the cells of their sweeps."""
    columns: dict[str, Any] = {}
    if records.study.cells:
        columns[TUNED_KEYS] = find_tuned_keys(records.runs, records.study)
    if any(cell.sources for cell in records.study.cells):
        columns |= first_training_costs(records)
    return replace(records, runs=records.runs.assign(**columns, **_version_columns(records)))


def _version_columns(records: Records) -> dict[str, list[str]]:
    """Return the column `file_versions`, if it is due. Records without `data_files` could declare no edit harmless."""
    data_files = dict(zip(records.sources["run"], records.sources[DATA_FILES], strict=True))
    code_files = records.runs[CODE_FILES].fillna("") if CODE_FILES in records.runs else [""] * len(records.runs)
    texts = list(zip(code_files, map(data_files.__getitem__, records.runs["run"]), strict=True))
    versions = {
        (code, data): records.study.harmless.merge((parse_code_files(code) or {}) | (parse_code_files(data) or {}))
        for code, data in set(texts)
        if data
    }
    if not mixed_files(versions.values()):
        return {}
    return {FILE_VERSIONS: [json.dumps(versions.get(pair, {})) for pair in texts]}


def _read_study(
    root: Path, sweeps: Iterable[Path], found: dict[str, RunRecord], copies: dict[tuple[str, str], str]
) -> Study:
    """Return `Records.study`, given the folders or collected files of the sweeps."""
    replaced = [name for name, run in found.items() if run.attributes[STAGE] == REPLACED]
    if len(replaced) == len(found):  # they were asked for
        replaced = []
    files = {}
    for sweep in sweeps:
        prefix = "".join(f"{part}/" for part in sweep.parts[len(root.parts) :])
        files[prefix] = read_study_files(sweep)
    return parse_study(files, replaced, copies)


def _missing_runs(
    root: Path, found: dict[str, RunRecord], problems: Sequence[RecordError], planned: dict[str, list[ListedRow]]
) -> pd.DataFrame:
    """Return the frame `Records.missing`."""
    labels = {name: rows[0].label for name, rows in planned.items() if rows[0].stage != REPLACED}
    for problem in problems:
        name = _relative_folder(problem.path, root)
        labels.setdefault(name, name)
    # A sweep names a run's folder by its id. So a run that was read from another source, or by a link, is there.
    ids = {run.attributes["run_id"] for run in found.values()}
    rows = [(name, label) for name, label in labels.items() if name not in found and Path(name).name not in ids]
    missing = pd.DataFrame(rows, columns=["run", "label"], dtype="object")
    trials = {name for name, rows in planned.items() if rows[0].stage == TUNING}
    if trials:
        missing[STAGE] = [TUNING if name in trials else FINAL for name in missing["run"]]
    return missing


def _distinct_locations(locations: list[RunLocation], sources: int) -> list[RunLocation]:
    """Return each location of this many sources once. A symbolic link to a run counts as the same run."""
    if sources == 1 and not any(os.path.islink(location.file) for location in locations):  # noqa: PTH114 - never raises
        return locations  # `find` visits each folder once
    first: dict[Path, RunLocation] = {}
    for location in locations:
        first.setdefault(location.file.resolve(), location)
    return list(first.values())


def _relative_folder(file: Path, root: Path) -> str:
    """Return the folder of a file below the root, relative to it."""
    return "/".join(file.parts[len(root.parts) : -1]) or "."


def _common_root(sources: Sequence[Path]) -> Path:
    """Return the folder that run names are relative to: the source, or the common parent of several sources."""
    roots = [source.parent if source.is_file() and not is_collection(source) else source for source in sources]
    return roots[0] if len(roots) == 1 else Path(os.path.commonpath(roots))


def _source_name(root: Path) -> str:
    """Return the name of the source; a collected file is named like the folder it was collected from."""
    return root.stem if root.is_file() else root.resolve().name


def _read_once(location: RunLocation, seen: dict[str, RunRecord]) -> RunRecord:
    """Read a run and add it to `seen` by its hash. A copy of another run is an error, since it would count twice."""
    run = location.read()
    if (other := seen.setdefault(run.sha256, run)) is not run:
        raise RecordError(location.file, f"a copy of {other.file}", "each run once", "remove one of the two")
    return run


def _build_records(root: Path, found: dict[str, RunRecord], problems: list[RecordError], study: Study) -> Records:
    """Build the frames of all runs."""
    found = dict(sorted(found.items(), key=lambda item: item[1].variant or (np.inf, "")))
    rows = [summarize_run(name, _relative_folder(run.file, root), run) for name, run in found.items()]
    found = {name: replace(run, groups=run.groups | {ESTIMATES: estimate_costs(run)}) for name, run in found.items()}
    found = add_logged_values(found, rows)
    outcomes = pd.DataFrame(rows).fillna(dict.fromkeys((METRICS, MONITOR, MONITOR_ANSWER, LOGGED), ""))
    if "chosen_exchange" in outcomes:
        outcomes = outcomes.fillna({"chosen_exchange": "", "exchange_reason": ""})
    scores = {
        f"{part}_{name}": "float64" for run in found.values() for name in run.metrics for part in ("valid", "test")
    }
    scores |= {name: "float64" for run in found.values() for name in STRENGTH_COLUMNS if name in run.groups["epochs"]}
    scores |= {name: "float64" for run in found.values() for name in run.series}
    frames = _FRAME_DTYPES | {"epochs": _FRAME_DTYPES["epochs"] | scores}
    for table in ("epochs", "steps"):
        further = {name: "float64" for run in found.values() for name in run.groups.get(table, ())}
        frames[table] = frames[table] | further | frames[table]
    added_keys = (run.attributes["added_keys"] for run in found.values())
    settings = config_columns([run.config for run in found.values()], added_keys)
    tables = {group: _build_frame(found, group, dtypes) for group, dtypes in frames.items()}
    outcomes = fill_evaluated_scores(outcomes, SELECTED_EPOCH, tables[EVALUATIONS])
    trials = [name for name, run in found.items() if run.attributes[STAGE] == TUNING]
    of_trials = tables[EVALUATIONS][tables[EVALUATIONS]["run"].isin(trials)]
    outcomes = with_recorded_scores(outcomes, tables["epochs"], of_trials)
    runs = pd.concat([outcomes.assign(**_optional_columns(list(found.values()))), settings], axis=1)
    return Records(
        name=_source_name(root),
        runs=separate_releases(runs, list(found.values())),
        sources=pd.DataFrame([_source_row(root, name, run) for name, run in found.items()]),
        problems=problems,
        study=study,
        **tables,
    )


def _optional_columns(runs: Sequence[RunRecord]) -> dict[str, Any]:
    """Return the columns of variants, exchanges, custom methods, warnings and notes, each only if a run has one."""
    columns: dict[str, Any] = {}
    variants = [run.variant[1] if run.variant else "" for run in runs]
    if any(variants):
        columns[VARIANT] = pd.Categorical(variants, list(dict.fromkeys(variants)), ordered=True)
    if any(run.attributes[STAGE] in {TUNING, FINAL} for run in runs):
        columns[STAGE] = [TUNING if run.attributes[STAGE] == TUNING else FINAL for run in runs]
    exchanges = [exchange_used(run) for run in runs]
    if set(exchanges) - {None, NO_EXCHANGE}:
        columns[COMMUNICATION] = exchanges
    if any(run.attributes.get(CUSTOM_METHODS) for run in runs):
        columns[CUSTOM_METHODS] = [run.attributes.get(CUSTOM_METHODS, "") for run in runs]
    if any(run.attributes[HAS_USER_ROOT] for run in runs):
        columns[HAS_USER_ROOT] = [True if run.attributes[HAS_USER_ROOT] else None for run in runs]
    if any(run.series for run in runs):
        columns[SERIES_COLUMN] = ["\n".join(run.series) for run in runs]
    if any(run.warnings for run in runs):
        columns[WARNINGS] = ["\n".join(run.warnings) for run in runs]
    if any(run.notes for run in runs):
        columns[NOTES] = ["\n".join(run.notes) for run in runs]
    return columns


def _build_frame(found: dict[str, RunRecord], group: str, dtypes: dict[str, str]) -> pd.DataFrame:
    """Concatenate one record group over all runs, with a column that names each row's run."""
    parts: dict[str, Columns] = {name: run.groups[group] for name, run in found.items() if group in run.groups}
    lengths = [len(next(iter(columns.values()))) for columns in parts.values()]
    names = pd.Series(list(parts), dtype="str" if any(lengths) else "object")
    columns = {"run": names.repeat(lengths).reset_index(drop=True)}
    for column, dtype in dtypes.items():
        arrays = [
            part[column] if column in part else np.full(rows, np.nan)
            for part, rows in zip(parts.values(), lengths, strict=True)
        ]
        columns[column] = pd.Series(np.concatenate([*arrays, np.zeros(0, dtype=dtype)]).astype(dtype, copy=False))
    return pd.DataFrame(columns)


def _source_row(root: Path, name: str, run: RunRecord) -> dict[str, Any]:
    """Return a run's row of `Records.sources`."""
    return {
        "run": name,
        "run_id": run.attributes["run_id"],
        "file": "/".join(run.file.parts[len(root.parts) :]),
        "bytes": run.size,
        "sha256": run.sha256,
        "config": run.attributes["config"],
        "versions": json.dumps(run.versions, sort_keys=True),
        **{name: run.attributes[name] for name in SOURCE_ATTRIBUTES},
        AXIS: run_axis(run),
        "command_seconds": run.attributes[SCRIPT_SECONDS],
    }
