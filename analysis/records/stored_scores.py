"""Read the scores that `structlearn evaluate` has stored beside a record, and tie each to its model."""

import json
import math
import re
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from structlearn.analysis.records.reader import RunRecord, is_score_code
from structlearn.analysis.records.record_schema import METRICS, SCORES_FILE, SELECTED_EPOCH
from structlearn.migrations.stored_scores import upgrade_scores

if TYPE_CHECKING:
    import pandas as pd

EVALUATIONS: Final = "evaluations"
EVALUATION_DTYPES: Final = {
    "epoch": "int64",
    "score": "object",
    "value": "float64",
    "definition": "object",
    "trained_on": "int64",
    "samples": "int64",
    "samples_checksum": "object",
    "code": "object",
}
_SCORE_NAME: Final = re.compile(r"(valid|test)_(?!epoch$)\w+")


def add_stored_scores(run: RunRecord, content: bytes) -> RunRecord:
    """Return a record with the group `evaluations`. New metrics get empty columns in `epochs`: they have no curves."""
    if not content or run.logged is not None:
        return run
    epochs, modes = dict(run.groups["epochs"]), dict(run.metrics)
    models = set(zip(epochs["epoch"].tolist(), epochs["seconds"].tolist(), strict=True))
    try:
        rows = [_parse_entry(entry, models) for entry in upgrade_scores(json.loads(content)["scores"])]
        group = {name: np.array([row[name] for row in rows], dtype) for name, dtype in EVALUATION_DTYPES.items()}
    except ValueError, LookupError, TypeError, OverflowError, RecursionError:
        warning = f"its {SCORES_FILE} is damaged, so the scores in it are left out; repeat structlearn evaluate"
        return replace(run, warnings=(*run.warnings, warning))
    for row in rows:
        if row["score"] not in epochs:
            metric = row["score"].partition("_")[2]
            modes[metric] = row["mode"]
            for part in ("valid", "test"):
                epochs.setdefault(f"{part}_{metric}", np.full(len(epochs["epoch"]), np.nan))
    return replace(
        run,
        attributes=run.attributes | {METRICS: json.dumps(modes) if modes else ""},
        metrics=modes,
        # A note on `evaluation.samples`, such as that of a stream, does not hold for the stored scores.
        notes=tuple(note.replace("scores are of ", "scores during training are of ") for note in run.notes),
        groups=run.groups | {"epochs": epochs, EVALUATIONS: group},
    )


def _parse_entry(entry: dict[str, Any], models: set[tuple[int, float]]) -> dict[str, Any]:
    """Return a row of the group. A score from another training keeps only its name, so that it can be missed."""
    if not _SCORE_NAME.fullmatch(entry["name"]) or entry["mode"] not in {"min", "max", ""}:
        raise ValueError(entry["name"])
    if entry["code"] and not is_score_code(entry["code"]):
        raise ValueError(entry["code"])
    is_current = (entry["epoch"], entry["seconds"]) in models
    return {
        "epoch": entry["epoch"] if is_current else 0,
        "score": entry["name"],
        "value": float(entry["value"]) if is_current and entry["value"] is not None else math.nan,
        "mode": entry["mode"],
        "definition": str(entry["definition"]),
        "trained_on": int(entry["trained_on"]),
        "samples": int(entry["samples"]),
        "samples_checksum": str(entry["samples_checksum"]),
        "code": json.dumps(entry["code"]) if entry["code"] else "",
    }


def fill_evaluated_scores(models: "pd.DataFrame", epoch_column: str, evaluations: "pd.DataFrame") -> "pd.DataFrame":
    """Return rows that each name a run and an epoch, with that model's stored scores in place of recorded ones."""
    if evaluations.empty:
        return models
    filled, keys = models.copy(), list(zip(models["run"], models[epoch_column], strict=True))
    for score, rows in evaluations.groupby("score", sort=False):
        if score in filled:
            values = dict(zip(zip(rows["run"], rows["epoch"], strict=True), rows["value"], strict=True))
            recorded = filled[str(score)].to_numpy()
            stored = np.array([values.get(key, value) for key, value in zip(keys, recorded, strict=True)], float)
            task_loss = str(score).replace("_loss", "_task_loss")
            if score in {"valid_loss", "test_loss"} and task_loss in filled:  # without a custom loss, it is a copy
                filled[task_loss] = np.where(filled[task_loss] == recorded, stored, filled[task_loss])
            filled[str(score)] = stored
    return filled


def with_recorded_scores(runs: "pd.DataFrame", epochs: "pd.DataFrame", evaluations: "pd.DataFrame") -> "pd.DataFrame":
    """Return runs with the scores that their training has recorded, by which searches compare them."""
    scores = [score for score in evaluations["score"].unique() if score in epochs]
    if not scores:
        return runs
    rows = epochs[epochs["run"].isin(evaluations["run"])].melt(["run", "epoch"], scores, var_name="score")
    return fill_evaluated_scores(runs, SELECTED_EPOCH, rows.dropna())
