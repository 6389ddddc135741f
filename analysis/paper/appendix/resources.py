"""The appendix on the hardware, the software and the time that a study has used."""

import json
from collections import Counter
from pathlib import PurePosixPath
from typing import Final

import pandas as pd

from structlearn.analysis.compare.device_kinds import UNKNOWN_DEVICE, devices_by_run
from structlearn.analysis.formatting import format_duration, format_of
from structlearn.analysis.grouping import distinct_trainings, is_trial
from structlearn.analysis.load import Records
from structlearn.analysis.metric_columns import find_column
from structlearn.analysis.paper.comparison import Comparison
from structlearn.analysis.paper.tuning_table import format_hours, hours_by_run
from structlearn.analysis.records.column_table import COLUMNS, Role, names_of
from structlearn.analysis.records.record_schema import LOGGED, RECORD_FILE, SHARED_BEGINNING

_PACKAGES: Final = {"structlearn": "structlearn", "python": "Python", "torch": "PyTorch", "numpy": "NumPy"}


def describe_hardware(comparison: Comparison) -> list[str]:
    """Return the kinds of device on which the results and their trials have trained."""
    sources = _sources_of_runs(comparison)
    kinds = Counter(map(_name_hardware, devices_by_run(sources), sources["versions"], strict=True))
    sentences = [f"{_count_runs(count)} on {kind}." for kind, count in kinds.most_common()]
    runs = comparison.loaded.runs
    in_results, in_all = _list_ranks(comparison.runs), _list_ranks(runs[runs["run"].isin(sources["run"])])
    difference = "" if in_all == in_results else f" ({in_results} in the results)"
    sentences.append(f"Processes per run: {in_all}{difference}.")
    return [" ".join(sentences)]


def _list_ranks(runs: pd.DataFrame) -> str:
    return " or ".join(map(str, sorted(set(runs["world_size"]))))


def _name_hardware(devices: list[str], versions: str) -> str:
    if devices == [UNKNOWN_DEVICE]:
        return f"hardware whose model was not recorded ({json.loads(versions).get('machine', 'unknown architecture')})"
    return " and ".join(sorted(devices))


def describe_versions(comparison: Comparison) -> list[str]:
    """Return the versions that have trained, with their numbers of runs if they differ."""
    recorded, parts = [json.loads(text) for text in _sources_of_runs(comparison)["versions"]], []
    packages = _PACKAGES | {"mpi": "MPI:"} if comparison.runs["world_size"].max() > 1 else _PACKAGES
    for key, name in packages.items():
        counts = Counter(str(run[key]) for run in recorded if run.get(key, "") not in ("", "not installed"))
        versions = [f"{text} ({_count_runs(count)})" if len(counts) > 1 else text for text, count in counts.items()]
        if versions:
            parts.append(f"{name} {' or '.join(versions)}")
    return [f"{', '.join(parts) or 'Not recorded'}."]


def _sources_of_runs(comparison: Comparison) -> pd.DataFrame:
    trials = [run for cell in comparison.cells for run in cell.trial_runs]
    runs = {*comparison.runs["run"], *comparison.rivals["run"], *trials}
    sources = comparison.loaded.sources
    return sources[sources["run"].isin(runs)].drop_duplicates("file")


def describe_compute(comparison: Comparison) -> list[str]:
    """Return the training time of all loaded runs, whether they are shown or not. Each training counts once."""
    runs = distinct_trainings(comparison.loaded.runs)
    shared = _find_shared_costs(comparison.loaded, runs)
    hours = runs["run"].map(hours_by_run(comparison.loaded)).astype("float64") - shared["seconds"] / 3600
    is_shown = runs["path"].isin(comparison.runs["path"])
    shares = {"The results": is_shown, "Tuning": is_trial(runs), "Other settings": ~is_shown & ~is_trial(runs)}
    sentences = [f"In total, {_count_runs(len(runs))} trained for {_format_time(hours.sum())}."]
    for name, mask in shares.items():
        if mask.any() and not mask.all():
            sentences.append(f"{name} took {_format_time(hours[mask].sum())} in {_count_runs(mask.sum())}.")
    if runs["world_size"].max() > 1:
        sentences.append(f"Summed over processes, the total is {_format_time((hours * runs['world_size']).sum())}.")
    if count := int((shared["seconds"] > 0).sum()):
        sentences.append(f"{_count_runs(count)} continued from a shorter run, and what they share counts once.")
    sentences += _describe_clocks(comparison.loaded)
    uncounted = {
        "without a recorded time": hours.isna().sum() + len(comparison.loaded.missing),
        "that the study has replaced": len(comparison.loaded.study.replaced),
    }
    sentences += [f"They omit {_count_runs(count)} {reason}." for reason, count in uncounted.items() if count]
    return [" ".join([*sentences, *_describe_counted_costs(runs[hours.notna()], shared[hours.notna()])])]


def _find_shared_costs(records: Records, runs: pd.DataFrame) -> pd.DataFrame:
    """Return the part of each run's costs that a shorter one among the records has spent, with the index of `runs`."""
    sources, by_run = records.sources, {}
    files = set(map(PurePosixPath, sources["file"]))
    for run, file, text in zip(sources["run"], sources["file"], sources[SHARED_BEGINNING], strict=True):
        beginning = json.loads(text) if text else None
        if beginning and PurePosixPath(file).parent.parent / beginning["run"] / RECORD_FILE in files:
            by_run[run] = beginning["costs"]
    rows = [by_run.get(run, {}) for run in runs["run"]]
    return pd.DataFrame(rows, index=runs.index, columns=list(names_of(Role.COST)), dtype="float64").fillna(0.0)


def _describe_clocks(records: Records) -> list[str]:
    """Say what the seconds of these runs include."""
    runs, sources = records.runs, records.sources
    is_script = runs.get(LOGGED, pd.Series("", index=runs.index)) != ""
    is_timed_whole = runs["run"].isin(sources.loc[sources["command_seconds"].notna(), "run"])
    sentences = {
        "Times include evaluations, checkpoints and compilation, but no start-up, and no training that was lost in "
        "an interruption or started over.": ~is_script,
        "A script's time is that of its whole command, with one start-up.": is_script & is_timed_whole,
        "For scripts from before version 0.5.0, the time is that from their first call of job() to their last "
        "log.": is_script & ~is_timed_whole,
    }
    return [sentence for sentence, applies in sentences.items() if applies.any()]


def _describe_counted_costs(runs: pd.DataFrame, shared: pd.DataFrame) -> list[str]:
    """Return a sentence with the total of each further cost that all of these runs have counted."""
    totals = []
    for cost in names_of(Role.COST):
        column = COLUMNS[cost]
        is_ours = column.in_epochs and find_column(runs, cost) is column  # a user's own value need not be a total
        if cost != "seconds" and is_ours and runs[cost].notna().all() and runs[cost].any():
            write = format_of(column).write or str
            totals.append(f"{column.axis.removesuffix(' (s)')}, {write(runs[cost].sum() - shared[cost].sum())}")
    return [f"Counted over all runs: {'; '.join(totals)}."] if totals else []


def _format_time(hours: float) -> str:
    text = f"{format_hours(hours)} hours"
    return f"{text} ({format_duration(3600 * hours)})" if hours < 0.1 else text


def _count_runs(count: int) -> str:
    return "1 run" if count == 1 else f"{count:,} runs"
