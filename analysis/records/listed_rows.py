"""The rows in which a sweep lists its runs. Two variants may share a run, and a row's seeds may differ in metrics."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from structlearn.analysis.records.sweep_files import REPLACED, STAGE, ListedRow, one_line
from structlearn.migrations.runs_json import upgrade_run_entry

if TYPE_CHECKING:
    from structlearn.analysis.records.reader import RunRecord


def parse_rows(entry: dict[str, Any]) -> list[ListedRow]:
    """Return the rows of an entry of ``runs.json``. Any obsolete run counts as replaced, so that no table misses it."""
    entry, rows = upgrade_run_entry(entry), []
    for row in (entry, *entry["shared_with"]):
        variant, is_exact = row.get("variant") or {}, row["values"] is not None
        if is_exact:
            name, values = variant.get("name", ""), dict(row["values"])
        else:
            name, values = row["label_variant"], {key: one_line(text) for key, text in row["label_values"].items()}
        stage = REPLACED if entry["obsolete"] else str(variant.get(STAGE) or "")
        position = int(variant.get("position", 0))
        rows.append(ListedRow(one_line(row["label"]), one_line(name), stage, values, is_exact, position))
    return rows


def restore_variant(run: "RunRecord", rows: Sequence[ListedRow]) -> "RunRecord":
    """Return a run whose folder has lost ``variant.json`` with the variants and stages of its listed rows."""
    if run.variant or not rows or not rows[0].variant:
        return run
    (variant, stage), *further = [((row.position, row.variant), row.stage) for row in rows]
    return replace(run, variant=variant, attributes=run.attributes | {STAGE: stage}, shared_with=tuple(further))


def copy_shared_runs(found: "Mapping[str, RunRecord]") -> "tuple[dict[str, RunRecord], dict[tuple[str, str], str]]":
    """Return the runs with a copy for each further variant that shares one, and its name by (run, variant)."""
    runs, copies = dict(found), {}
    for name, run in found.items():
        further = {variant: stage for variant, stage in run.shared_with if variant != run.variant and stage != REPLACED}
        for number, (variant, stage) in enumerate(further.items(), 2):
            copy = copies[name, variant[1]] = f"{name}~{number}"
            runs[copy] = replace(run, variant=variant, attributes=run.attributes | {STAGE: stage})
    return runs, copies


def join_metrics(found: "Mapping[str, RunRecord]", listed: Mapping[str, Sequence[ListedRow]]) -> "dict[str, RunRecord]":
    """Return the runs, each with the `metrics` of all runs of its variant in its sweep, unless the sweep varies them.

    A run keeps the metrics with which it has trained if its file gets others. That makes it no other setting,
    unless two runs have recorded different metrics under one name: their scores must not be averaged.
    """
    groups: dict[object, list[str]] = {}
    for name, run in found.items():
        is_shown = listed.get(name) and listed[name][0].is_exact and run.attributes[STAGE] != REPLACED
        if is_shown and run.logged is None:  # a script's `metrics` is its own key
            groups.setdefault((name.rpartition("/")[0], run.variant), []).append(name)
    runs = dict(found)
    for names in groups.values():
        if any(key.partition(".")[0] == "metrics" for name in names for key in listed[name][0].setting):
            continue
        metrics = {json.dumps(metric): metric for name in names for metric in found[name].config.get("metrics") or ()}
        columns = {metric.get("alias") or metric.get("name") for metric in metrics.values()}
        if not metrics or len(columns) < len(metrics):
            continue
        for name in names:
            runs[name] = replace(found[name], config=found[name].config | {"metrics": list(metrics.values())})
    return runs
