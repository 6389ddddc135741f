"""Summarize a run as one row of `Records.runs`: its state, its last and best values, and its inference time."""

import math
import sys
from bisect import bisect_right
from typing import TYPE_CHECKING, Any

import numpy as np

from structlearn.analysis.records.column_table import COLUMNS, Role, names_of
from structlearn.analysis.records.cost_estimates import configured_batch
from structlearn.analysis.records.record_schema import (
    CODE_ATTRIBUTES,
    CODE_FILES,
    METRICS,
    MONITOR,
    SCRIPT_SECONDS,
    SELECTED_EPOCH,
    STATES,
)
from structlearn.arguments.exchange_labels import describe_exchange
from structlearn.arguments.selected_epoch import Rule, select_rows, training_rule

if TYPE_CHECKING:
    from structlearn.analysis.records.reader import Columns, RunRecord


def summarize_run(name: str, path: str, run: "RunRecord") -> dict[str, Any]:
    """Return a run's identity, state, and last and best values."""
    epochs = run.groups["epochs"]
    begun = len(epochs["epoch"]) > 0
    recorded_epoch = run.attributes[SELECTED_EPOCH] if run.logged is None else 0  # a script has its last values here
    until = bisect_right(epochs["epoch"].tolist(), recorded_epoch or np.inf)
    last = {name: float(values[-1]) if begun else np.nan for name, values in epochs.items()}
    if run.attributes[SCRIPT_SECONDS] > 0:
        last["seconds"] = run.attributes[SCRIPT_SECONDS]
    parts = {part: _last_scores(epochs, part, until) for part in ("valid", "test")}
    if not run.config.get("loss"):  # only a custom loss has the task's beside it
        for part, row in parts.items():
            row[f"{part}_task_loss"] = row[f"{part}_loss"]
    valid, test = parts.values()
    scores = sorted(names_of(Role.EVALUATION), key=lambda name: "top5" in name)  # the released order of the columns
    samples = last["step"] * configured_batch(run) if math.isnan(last["samples"]) else last["samples"]
    state, error = _state_and_error(run)
    failed = run.attributes["failed"] if state == "done" else ""
    promoted = run.attributes["ended_by"] == "rung" and (state != "stopped" or error)  # since its last record
    selected_epoch = recorded_epoch or (int(last["epoch"]) if begun else 0)
    timed = (
        run.inference.get("epochs") == last["epoch"]
        and run.inference.get(SELECTED_EPOCH, selected_epoch) == selected_epoch
    )
    return {
        "run": name,
        "run_id": run.attributes["run_id"],
        "path": path,
        "state": state,
        "ended_by": "" if promoted else run.attributes["ended_by"],
        "error": error,
        "failed": failed,
        "averaged": state == "done" and not failed,
        "outputs": run.attributes["outputs"],
        "world_size": run.attributes["world_size"],
        "epochs": int(last["epoch"]) if begun else 0,
        "steps": int(last["step"]) if begun else 0,
        "answer_epoch": selected_epoch,
        **{name: epochs[name][until - 1] if until else np.nan for name in names_of(Role.MODEL)},
        **{name: last[name] for name in names_of(Role.TRAINING)},
        **{name: valid[name] for name in scores if name in valid},
        "best_epoch": _best_epoch(run),
        **{name: test[name] for name in scores if name in test},
        "test_epoch": test["epoch"],
        **{name: last[name] for name in names_of(Role.COST) if COLUMNS[name].in_epochs},
        "samples_per_second": samples / last["seconds"] if last["seconds"] > 0 else np.nan,
        **_inference_columns(run.inference if timed else {}),
        **{f"{part}_{name}": row[f"{part}_{name}"] for name in run.metrics for part, row in parts.items()},
        **({key: run.attributes[key] for key in (METRICS, MONITOR)} if run.metrics or run.attributes[MONITOR] else {}),
        **_exchange_columns(run.exchange_choice),
        **({key: run.attributes[key] for key in CODE_ATTRIBUTES} if run.attributes[CODE_FILES] else {}),
    }


def exchange_used(run: "RunRecord") -> str | None:
    """Return the exchange that ran, in words; None for a script, whose keys may mean anything."""
    options = run.config.get("exchange")
    if run.logged is not None or "command" in run.config or not isinstance(options, dict) or "name" not in options:
        return None
    if options["name"] == "auto":
        options = options | run.exchange_choice.get("exchange", {})
    return describe_exchange(options, run.attributes["world_size"])


def _exchange_columns(choice: dict[str, Any]) -> dict[str, str]:
    """Return the exchange that `auto` has chosen, and why; nothing for other runs."""
    return (
        {"chosen_exchange": str(choice.get("label", "")), "exchange_reason": str(choice.get("reason", ""))}
        if choice
        else {}
    )


def _inference_columns(measured: dict[str, Any]) -> dict[str, Any]:
    """Return the inference time columns of a run; NaN for any value that is not a positive number."""
    columns: dict[str, Any] = {}
    for key in ("ms", "batch", "batch_ms"):
        value = measured.get(key, 0)
        valid = type(value) in (int, float) and 0 < value < sys.float_info.max
        columns[f"inference_{key}"] = float(value) if valid else np.nan
    return columns | {"inference_device": str(measured.get("device") or "")}


def _last_scores(epochs: "Columns", part: str, rows: int) -> dict[str, float]:
    """Return the last evaluation in the first `rows` epochs, since not every epoch has one; NaN if there is none."""
    loss, accuracy = f"{part}_loss", f"{part}_accuracy"
    names = [name for name in epochs if name.startswith(f"{part}_") or name == "epoch"]
    for row in reversed(range(rows)):
        if not (math.isnan(epochs[loss][row]) and math.isnan(epochs[accuracy][row])):
            return {name: float(epochs[name][row]) for name in names}
    return dict.fromkeys(names, np.nan)


def _best_epoch(run: "RunRecord") -> float:
    """Return the epoch that `answer: best` selects; NaN if it has no score. A script's follows with its monitor."""
    if run.logged is not None:
        return math.nan
    epochs, rule = run.groups["epochs"], training_rule("best", run.attributes[MONITOR], run.metrics)
    for row, is_best in select_rows(rule, epochs, run.groups["marks"])[-1:]:
        if is_best or math.isfinite(epochs["valid_loss"][row]):
            return float(epochs["epoch"][row])
    return math.nan


def best_epoch(epochs: "Columns", column: str, *, high: bool) -> float:
    """Return a script's epoch with the best value in a column; NaN if none is finite."""
    for row, is_best in select_rows(Rule("best", column, "max" if high else "min"), epochs):
        if is_best:
            return float(epochs["epoch"][row])
    return math.nan


def _state_and_error(run: "RunRecord") -> tuple[str, str]:
    """Return the state and the error of a run.

    The record is written at the end of an epoch. If the run has ended or was resumed since then, only the status file
    shows it. A record whose state is done is final.
    """
    recorded = str(run.attributes["state"])
    state, error = run.status
    if recorded == "done" or state not in STATES or state == "done":
        return recorded, ""
    return state, error if state in ("failed", "stopped") else ""
