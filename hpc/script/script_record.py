"""Turns a script's log into `record.h5`, and into entries of `status.json`. Imports neither torch nor MPI.

## Record of a script

A script's record has the same schema, with empty `/exchange` and `/profile`. The fixed columns of `/epochs` and
`/steps` are NaN (0 for integers) unless the script logs them. Every other name is a float64 column, percent-encoded as
in a URL: `val/acc` is `/epochs/val%2Facc`. `/steps` also has `seconds`.

| attribute | meaning |
|---|---|
| `logged` | JSON: the names logged in `epochs` and in `steps`, and the `last` value of each (null if not finite) |
| `monitor`, `monitor_mode` | the name by which runs are compared, and `min` or `max`; both may be empty |
| `monitor_answer` | `best` or `last`: which of its values is the result; empty or missing: as its name implies |
| `answer_epoch` | the epoch of that value. Older records have the last epoch with a monitor, whatever the answer |
| `seconds` | the run's time up to the end of its command, also if it has logged nothing. Older records lack it |
| `devices` | JSON: each kind of node on which a rank has run in any attempt, with its CPU and its NVIDIA GPUs |
| `ended_by` | `exit` if the script is done |
| `failed` | `diverged` if it is done, and its last monitor or a last loss is not finite |

A script's `seconds` count from the start of its command, so they include one start-up. After a requeue they continue
from the time of the checkpoint of `job.load`, or from that of a row that is logged again.
Otherwise the run's mean pace stands in for the time until the next row, within what the attempts have taken. If the
rows show no pace, the attempts count in full, and the run has a warning. In older records they count from `job()`.
If `job.load` finds no checkpoint and nothing was logged, killed attempts do not count. So log a row at the end of an
earlier stage that has its own checkpoint. A cost such as `samples` that falls at a resume is left out, with a warning.

The record is made from `logs/metrics.jsonl`, to which the script appends, and from `logs/run_config.yaml`, because a
script may overwrite `config.yaml`. `status.json` has the last values under `logged`, and the time of the current
attempt under `attempt_seconds`. In the names of a script's checkpoints, `step` counts the saves.

`structlearn.analysis.load` gives each name a column in `runs` (its last value), and in `epochs` or `steps`. A name that
is also a configuration key, or a column such as `state`, becomes `logged_NAME`. `NAME_std` becomes `NAME std`. A
`valid_accuracy` or `test_accuracy` above 1 counts as a percentage, and gets the suffix ` (%)`.
"""

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import numpy as np

from structlearn.arguments.score_names import mode_by_name
from structlearn.arguments.script_result import default_monitor, select_script_result
from structlearn.arguments.selected_epoch import Rule, Table, script_rule, select_rows
from structlearn.hpc.code_copy.run_code import update_run_code
from structlearn.hpc.files.hardware_names import describe_node
from structlearn.hpc.files.record_file import (
    COLUMNS,
    OPTIONAL_COLUMNS,
    SCHEMA_VERSION,
    RecordContents,
    software_versions,
)
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.reporting.live_scores import live_scores
from structlearn.hpc.run_folder import CONFIG_COPY, RECORD_FILE
from structlearn.hpc.script.devices import read_devices
from structlearn.hpc.script.protocol import Row, ScriptLog

_POSITION: Final = ("epoch", "step", "seconds")


def has_diverged(last: Mapping[str, float | None], monitor: str) -> bool:
    """Return whether the last value of a loss or of the monitor is not finite, which is None in `last`."""
    return any(last[name] is None for name in last if name == monitor or name.lower().endswith("loss"))


def dataset_name(name: str) -> str:
    """Return the name of a logged value's dataset, percent-encoded as in a URL: `val/acc` is `val%2Facc`."""
    return quote(name, safe="") if name.strip(".") else name.replace(".", "%2E")


def selection_attributes(rule: Rule, epochs: Table, last: Mapping[str, float | None], state: str) -> dict[str, Any]:
    """Return the attributes of a record that follow from a script's rule, given its /epochs and its last values."""
    applied = script_rule(rule.answer, rule.monitor, rule.mode, last.get(rule.monitor))
    selections = select_rows(replace(applied, monitor=dataset_name(applied.monitor)), epochs)
    return {
        "answer_epoch": int(epochs["epoch"][selections[-1].row]) if selections else 0,
        "failed": "diverged" if state == "done" and has_diverged(last, rule.monitor) else "",
        "monitor": rule.monitor,
        "monitor_mode": rule.mode,
        "monitor_answer": rule.answer,
    }


def read_selected_values(run_dir: Path) -> dict[str, float]:
    """Return the values with which a script's run counts. Raises what h5py raises for a damaged file."""
    with open_unlocked(run_dir / RECORD_FILE) as file:
        texts = (file.attrs.get(key, "") for key in ("logged", "monitor", "monitor_mode", "monitor_answer"))
        listed, monitor, mode, answer = (text.decode() if isinstance(text, bytes) else text for text in texts)
        logged = json.loads(listed)
        epochs, steps = (
            {
                name: file[table][dataset_name(name)][()].tolist()
                for name in (*_POSITION, *logged[table])
                if f"{table}/{dataset_name(name)}" in file
            }
            for table in ("epochs", "steps")
        )
    last = {name: math.nan if value is None else value for name, value in logged["last"].items()}
    monitor = monitor or default_monitor(last)
    return select_script_result(script_rule(answer, monitor, mode, last.get(monitor)), epochs, steps, last).logged


class ScriptRecord:
    """What a script has logged so far.

    Args:
        log: the script's log, as far as it has been read.
        monitor: the name by which runs are compared, which is the metric of halving; empty if there is none.
        mode: `min` or `max`, for the monitor; empty: as its name implies.
        last_epoch: leave out later epochs; 0: none. A script that only logs is paused one epoch after its rung.
        answer: `best` or `last`, for the monitor; empty: as its name implies.

    Attributes:
        epochs: a row for each epoch, with `epoch`, `seconds`, perhaps `step`, and the values by their names.
        steps: a row for each step that was logged without an epoch.
    """

    def __init__(
        self, log: ScriptLog, monitor: str = "", mode: str = "", last_epoch: int = 0, answer: str = ""
    ) -> None:
        self._seconds = log.joined.seconds
        epochs, self.steps = log.tables()
        self.epochs = [row for row in epochs if not last_epoch or row["epoch"] <= last_epoch]
        self._rule = Rule(answer, monitor, mode or mode_by_name(monitor) or "")

    def series(self) -> dict[str, list[float]]:
        """Return the values of each name in order: those of the epochs, or else those of the steps."""
        return {
            name: [row[name] for row in rows if name in row]
            for rows in (self.steps, self.epochs)
            for name in _logged_names(rows)
        }

    def status_entries(self) -> dict[str, Any]:
        """Return the progress and the scores for `status.json`. They are the last value of each name."""
        last, series = self.epochs[-1:] + self.steps[-1:], self.series()
        scores = _last_values(series)
        return {
            **{key: max(row.get(key, 0) for row in last) for key in _POSITION if any(key in row for row in last)},
            **{name: score for name, score in scores.items() if name.startswith(("valid_", "test_"))},
            **({"logged": scores} | live_scores(series, self._rule.monitor) if scores else {}),
        }

    def write(self, run_dir: Path, *, run_id: str, world_size: int, state: str, ended_by: str = "") -> None:
        """Replace the run's record, also if nothing was logged. Raises OSError; the old record then stays."""
        logged = {"epochs": _logged_names(self.epochs), "steps": _logged_names(self.steps)}
        last = _last_values(self.series())
        attributes = {
            "schema_version": SCHEMA_VERSION,
            "run_id": run_id,
            "config": (run_dir / CONFIG_COPY).read_text(encoding="utf-8"),
            "versions": json.dumps(software_versions(mpi="") | {"hardware": describe_node()}),
            "devices": json.dumps(read_devices(run_dir) or [describe_node()]),
            "seconds": self._seconds,
            "world_size": world_size,
            "state": state,
            "ended_by": ended_by,
            "logged": json.dumps(logged | {"last": last}),
        }
        if code := update_run_code(run_dir, has_ended=state != "running"):
            attributes |= code.record_attributes()
        groups = {name: _to_columns([], _required(name), []) for name in ("exchange", "profile")}
        groups["epochs"] = _to_columns(self.epochs, _required("epochs"), logged["epochs"])
        if self.steps:
            groups["steps"] = _to_columns(self.steps, _required("steps") | {"seconds": float}, logged["steps"])
        attributes |= selection_attributes(self._rule, groups["epochs"], last, state)
        RecordContents(attributes, groups).write(run_dir / RECORD_FILE)


def _last_values(series: Mapping[str, Sequence[float]]) -> dict[str, float | None]:
    return {name: values[-1] if math.isfinite(values[-1]) else None for name, values in series.items()}


def _logged_names(rows: Sequence[Row]) -> list[str]:
    return list({name: None for row in rows for name in row if name not in _POSITION})


def _required(table: str) -> dict[str, type]:
    return {name: kind for name, kind in COLUMNS[table].items() if name not in OPTIONAL_COLUMNS[table]}


def _to_columns(rows: Sequence[Row], fixed: Mapping[str, type], logged: list[str]) -> dict[str, np.ndarray[Any, Any]]:
    """Return a table's fixed columns, and those of the logged names, by the names of their datasets."""
    columns = {}
    for name in dict.fromkeys([*fixed, *logged]):
        values = np.array([row.get(name, math.nan) for row in rows], np.float64)
        if fixed.get(name) is int:
            values = np.where(abs(values) < 2.0**63, values, 0).astype(np.int64)
        columns[dataset_name(name)] = values
    return columns
