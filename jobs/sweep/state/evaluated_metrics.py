"""The metrics that a sweep's file has gained since its runs were submitted. `evaluate` supplies them."""

import json
import shlex
from collections import Counter
from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from structlearn.hpc.config.sections.metrics import MetricConfig, recorded_name
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import SCORES_FILE, has_finished, is_resumable
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.sweep.file.run_kind import Run, Training
from structlearn.jobs.sweep.file.training_runs import parse_metrics, write_metric
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder

_EVALUATED_FILE: Final = "evaluated.json"


def note_evaluated(folder: SweepFolder, metrics: Sequence[MetricConfig]) -> None:
    """Note that the sweep's runs get these metrics from `evaluate`."""
    known = read_evaluated(folder)
    listed = [*known, *(metric for metric in map(write_metric, metrics) if metric not in known)]
    with suppress(OSError):  # `submit` cannot use a folder that it cannot write either
        write_atomically(folder.metadata / _EVALUATED_FILE, json.dumps(listed) + "\n")


def read_evaluated(folder: SweepFolder) -> list[Any]:
    """Return the metrics that `evaluate` has added; none if their file is damaged."""
    try:
        return list(json.loads((folder.metadata / _EVALUATED_FILE).read_bytes()))
    except OSError, ValueError, TypeError:
        return []


def describe_missing_metrics(
    folder: SweepFolder, runs: Iterable[Run | PlannedRun], reselected: Container[str]
) -> list[str]:
    """Return the command for each list of metrics that runs neither record nor have got from `evaluate`.

    The `reselected` runs get another rule, and so perhaps another model than the one that was evaluated.
    """
    evaluated, missing, counts = read_evaluated(folder), dict[str, list[Any]](), Counter[str]()
    for run in runs:
        if run.training is None or run.training.metrics == run.training.recorded:
            continue
        case = json.dumps([run.training.metrics, run.training.recorded])
        if case not in missing:
            missing[case] = _find_missing(run.training)
        metrics = missing[case]
        if not metrics:
            continue
        is_trial, run_dir = run.variant is not None and run.variant.stage == "tuning", folder.run_dir(run.id)
        if is_trial and has_finished(run_dir) and not is_resumable(run_dir):  # it has no model to evaluate
            continue
        has_scores = run.id not in reselected and path_exists(folder.run_dir(run.id) / SCORES_FILE)
        if not (has_scores and all(each in evaluated for each in metrics)):
            counts[",".join(metrics) if all(isinstance(each, str) for each in metrics) else json.dumps(metrics)] += 1
    return [
        f"the metrics of {format_count(count, 'run')} stay as they were submitted, and only a new run_dir records the "
        f"file's further ones at each epoch. This scores the finished models:\n  "
        + shlex.join(["structlearn", "evaluate", str(folder.path), "--metrics", metrics])
        for metrics, count in counts.items()
    ]


def _find_missing(training: Training) -> list[Any]:
    """Return the metrics to evaluate. One whose name the record uses with other options gets an alias."""
    lacking = [metric for metric in training.metrics if metric not in training.recorded]
    taken, missing = set(map(recorded_name, parse_metrics(training.recorded))), []
    for metric in parse_metrics(lacking):
        name = recorded_name(metric)
        missing.append(write_metric(replace(metric, alias=f"{name}_2") if name in taken else metric))
    return missing
