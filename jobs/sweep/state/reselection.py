"""The record and the status that a run would have written under another selection rule. It needs no torch."""

import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from structlearn.arguments.score_names import can_judge_chance, mode_by_name
from structlearn.arguments.selected_epoch import Rule, select_rows, training_rule
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.shared_beginning import OTHER_EVALUATIONS
from structlearn.hpc.files.record_reader import read_record
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.reporting.learning_failure import detect_learning_failure
from structlearn.hpc.reporting.live_scores import finite_or_none, live_scores
from structlearn.hpc.run_folder import RECORD_FILE, complete_checkpoints, last_saved_epoch
from structlearn.jobs.sweep.file.run_kind import DEFAULT_MONITOR

if TYPE_CHECKING:
    from structlearn.hpc.files.record_file import RecordContents

_COUNTS: Final = ("parameters", "flops")
Status = dict[str, Any]


class MissingScoreError(ValueError):
    """A record lacks the evaluations that a rule selects among, or the direction of its monitor."""


def select_again(run_dir: Path, status: Status, rule: Rule) -> "tuple[RecordContents, RecordContents, Status]":
    """Return a run's record as it is, and its record and status under a rule. Raises what a damaged folder raises."""
    record = read_record(run_dir / RECORD_FILE)
    if "logged" in record.attributes:
        return record, *_select_for_script(record, status, rule)
    config = yaml_io.parse_yaml(record.attributes["config"], str(run_dir))
    if rule.answer == "best" and _has_other_evaluations(record):  # it has begun just as the file changed
        raise MissingScoreError("it has evaluations of a shorter run in place of its own, and must train again")
    now, attributes = config_with_rule(config, rule), dict(record.attributes)
    if now != config:
        attributes["config"] = yaml_io.dump_yaml(now)
    # A kill may have come between the record and the status.
    if now.get("monitor") != config.get("monitor") or status.get("monitor", "") != attributes.get("monitor", ""):
        attributes, status = _with_monitor(attributes, status, record.groups["epochs"], config, now)
    return record, *_select_for_training(record._replace(attributes=attributes), status, now, run_dir)


def config_with_rule(config: Mapping[str, Any], rule: Rule) -> dict[str, Any]:
    """Return the values of a stored configuration with another rule. All else stays as its release has written it."""
    changed = {**config, "answer": rule.answer}
    if rule.monitor == DEFAULT_MONITOR and config.get("monitor"):
        changed["monitor"] = None
    elif rule.monitor not in {"", DEFAULT_MONITOR}:
        changed["monitor"] = {"name": rule.monitor, "mode": rule.mode or None}
    return changed


def _with_monitor(
    attributes: Mapping[str, Any], status: Status, table: Mapping[str, Any], before: Status, now: Status
) -> tuple[dict[str, Any], Status]:
    """Return the attributes and the status that name a configuration's new monitor. Raises MissingScoreError."""
    earlier, wanted = before.get("monitor") or {}, now.get("monitor") or {}
    monitor = wanted.get("name", "")
    score, modes = monitor.removeprefix("valid_"), json.loads(attributes.get("metrics", "{}"))
    if earlier.get("mode") and (overridden := earlier["name"].removeprefix("valid_")) in modes:
        modes[overridden] = mode_by_name(overridden) or ""
    if wanted.get("mode") and score in modes:
        modes[score] = wanted["mode"]
    series = {name: [value for value in column.tolist() if not math.isnan(value)] for name, column in table.items()}
    if monitor and series["valid_loss"] and not series.get(monitor):
        raise MissingScoreError(f"their records have no {monitor}")
    if monitor and not training_rule(now["answer"], monitor, modes).mode:
        raise MissingScoreError(f"their records do not have the direction of {monitor}; monitor.mode gives it")
    attributes = {key: value for key, value in attributes.items() if key not in {"metrics", "monitor"}}
    if modes or monitor:
        attributes |= {"metrics": json.dumps(modes), "monitor": monitor}
    # These are the curves of `summarize_learning`.
    names = [monitor] if monitor else ["valid_accuracy", "valid_rmse" if "valid_rmse" in table else "valid_loss"]
    curves = {"train_loss": table["train_loss"].tolist()} | {name: series.get(name, []) for name in names}
    status = {key: value for key, value in status.items() if key != "monitor"} | live_scores(curves, monitor)
    if monitor:
        status |= {"monitor": monitor, monitor: None}  # the selection fills in the value
    return attributes, status


def has_other_evaluations(run_dir: Path) -> bool:
    """Return whether a run has rows of a shorter one that it would not have had alone. Raises as `read_record` does."""
    return _has_other_evaluations(read_record(run_dir / RECORD_FILE))


def _has_other_evaluations(record: "RecordContents") -> bool:
    return bool(json.loads(record.attributes.get("shared_beginning", "{}")).get(OTHER_EVALUATIONS))


def have_same_selection(first: "RecordContents", second: "RecordContents") -> bool:
    """Return whether two versions of a record agree in all that a selection rule decides."""
    return first.attributes == second.attributes and _size_epochs(first) == _size_epochs(second)


def _size_epochs(record: "RecordContents") -> list[int]:
    return list(record.groups["sizes"]["answer_epoch"].tolist()) if "sizes" in record.groups else []


def _select_for_training(
    record: "RecordContents", status: Status, config: Mapping[str, Any], run_dir: Path
) -> "tuple[RecordContents, Status]":
    """Return the record and the status of a configured run with the epochs that its `answer` selects."""
    attributes, groups = dict(record.attributes), dict(record.groups)
    rule = training_rule(config["answer"], attributes.get("monitor", ""), json.loads(attributes.get("metrics", "{}")))
    table = groups["epochs"]
    selections = select_rows(rule, table, groups["marks"])
    if not selections:
        return record, status
    rows = [{name: column[selection.row].item() for name, column in table.items()} for selection in selections]
    epochs = [row["epoch"] for row in rows]
    attributes["answer_epoch"] = epochs[-1]
    status = _with_scores(status, rows[-1])
    status.pop("answer_epoch", None)
    if epochs[-1] < table["epoch"][-1]:
        status["answer_epoch"] = epochs[-1]
    if earlier := _size_epochs(record):
        # A size that has not been reached has no model under any rule.
        sizes = [epochs[level] if epoch else 0 for level, epoch in enumerate(earlier)]
        groups["sizes"] = groups["sizes"] | {"answer_epoch": np.array(sizes, np.int64)}
        reached = [row for row, epoch in zip(rows, sizes, strict=False) if epoch]
        if "sizes" in status:
            pairs = zip(status["sizes"], reached, strict=True)
            status["sizes"] = [_with_scores(size, row) | {"answer_epoch": row["epoch"]} for size, row in pairs]
    if attributes["state"] == "done":
        attributes["failed"] = _judge_learning(attributes, config, rows[-1], run_dir)
        status.pop("failed", None)
        if attributes["failed"]:
            status["failed"] = attributes["failed"]
    return record._replace(attributes=attributes, groups=groups), status


def _with_scores(summary: Status, row: Mapping[str, float]) -> Status:
    """Return a summary whose scores and counts are those of a row of /epochs."""
    updated = dict(summary)
    for name in summary.keys() & row.keys():
        if name.startswith(("valid_", "test_")):
            updated[name] = finite_or_none(row[name])
        elif name in _COUNTS:
            updated[name] = None if math.isnan(row[name]) else int(row[name])
    return updated


def _judge_learning(
    attributes: Mapping[str, Any], config: Mapping[str, Any], row: Mapping[str, float], run_dir: Path
) -> str:
    """Return the attribute `failed` for a selected row. Without a checkpoint, a verdict of `chance` stays as it is."""
    constant, monitor = _read_constant_scores(run_dir), attributes.get("monitor", "")
    if constant is not None:
        custom_loss = config.get("loss") is not None
        return detect_learning_failure(
            {"constant": constant}, row, attributes["ended_by"], custom_loss=custom_loss, monitor=monitor
        )
    has_losses = any(math.isfinite(row[name]) for name in ("valid_loss", "test_loss"))
    if attributes["ended_by"] == "diverged" or not has_losses:
        return "diverged"
    return "chance" if attributes.get("failed") == "chance" and can_judge_chance(monitor) else ""


def _read_constant_scores(run_dir: Path) -> dict[str, Any] | None:
    """Return the scores of the best constant prediction, which only checkpoints hold; None if none can be read."""
    for checkpoint in sorted(complete_checkpoints(run_dir), reverse=True):
        try:
            with open_unlocked(checkpoint / "shared.h5") as file:
                shared = json.loads(file["skeleton"][()].tobytes(), object_hook=_plain_value)
            return dict(shared["data"].get("constant", {}))
        except OSError, ValueError, LookupError, TypeError, RuntimeError:
            continue
    return None


def read_stored_epoch(run_dir: Path) -> int:
    """Return the epoch of the selected model in a run's last checkpoint; 0 if that cannot be read."""
    try:
        with open_unlocked(max(complete_checkpoints(run_dir)) / "shared.h5") as file:
            return int(file["tensors/record/answer/epoch"][()]) or last_saved_epoch(run_dir)
    except OSError, ValueError, LookupError, TypeError, RuntimeError:
        return 0


def _plain_value(node: Mapping[str, Any]) -> Any:
    """Return the dict or the number in a node of a checkpoint's skeleton; see `torch_utils/state_tree.py`."""
    return dict(node["dict"]) if "dict" in node else node.get("value")


def _select_for_script(record: "RecordContents", status: Status, rule: Rule) -> "tuple[RecordContents, Status]":
    """Return the record and the status of a script run under another monitor, as `ScriptRecord` writes them."""
    from structlearn.hpc.script.script_record import dataset_name, selection_attributes  # loads h5py

    logged = json.loads(record.attributes["logged"])
    series = {}
    for table in ("steps", "epochs"):
        for name in logged[table]:
            values = record.groups[table][dataset_name(name)].tolist()
            series[name] = [value for value in values if not math.isnan(value)]  # NaN fills the rows without a value
            if logged["last"][name] is None and math.isnan(values[-1]):
                series[name].append(math.nan)
    selected = selection_attributes(rule, record.groups["epochs"], logged["last"], record.attributes["state"])
    if series:
        status = status | live_scores(series, rule.monitor)
    return record._replace(attributes=record.attributes | selected), status
