"""Load run folders into tidy frames.

records = load("runs/")  # or the file that structlearn collect has made of it
best = records.runs.loc[records.runs["valid_accuracy"].idxmax()]  # chosen by validation, never by the test
print(best["run"], best["test_accuracy"])
"""

from __future__ import annotations

import json
import os
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd

from structlearn.analysis.places import expanded, find, is_collection
from structlearn.analysis.schema import (
    ADDED,
    ANSWER,
    INSTEAD,
    NEWER,
    NEWER_IN_LISTS,
    OPTIONAL,
    PHASES,
    REQUIRED,
    STATES,
    RecordError,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from structlearn.analysis.places import Place
    from structlearn.analysis.read import Columns, Run

_FRAMES: dict[str, dict[str, str]] = {
    name: {column: "int64" if kind == "integer" else "float64" for column, kind in kinds.items()}
    for name, kinds in {**{name: kinds | ADDED.get(name, {}) for name, kinds in REQUIRED.items()}, **OPTIONAL}.items()
} | {
    "profile": {"epoch": "int64", **dict.fromkeys(PHASES, "float64")},
    "structure": {"epoch": "int64", "layer": "object", "width": "int64"},
    "pruning": {"epoch": "int64", "phase": "object", "digest": "object", "floor": "int64"},
    "changes": {"epoch": "int64", "step": "int64", "key": "object", "before": "object", "after": "object"},
    "alrao": {"step": "int64", "head": "int64", "probability": "float64"},
    "heads_and_units": {"step": "int64", "heads_lost": "int64", "units_lost": "int64"},
    "rates": {"layer": "object", "unit": "int64", "rate": "float64"},
}


@dataclass(frozen=True)
class Records:
    """All that a set of runs has recorded, as tidy frames.

    Each frame has a column `run`: the folder of the run relative to the one that was loaded; a collected file counts as
    the folder that it was made of. If no run has a group, its frame is empty.

    Attributes:
        name: The name of the loaded folder; of several sources, that of the folder that they have in common.
        runs: One row per run: identity, state, last and best values, and the flattened config in columns such as
            `config.model.name`; None is a null in the config, NaN a key that this run does not have. Parameters,
            validation and test values are those of the run's resulting network, from epoch `answer_epoch`: the best, or
            the last (see the setting `answer`). If a run broke off, its status file says so, not its record: `state`
            and `error` are then from that file. `failed` says why a run that is done has failed to learn ("diverged",
            "chance"), and `averaged` whether tables and figures average it with others that differ in the seed only.
            `inference_ms` is the time for one sample, and `inference_batch_ms` for `inference_batch` samples, on
            `inference_device`; NaN and empty unless they were measured after the run's last epoch.
        epochs: One row for each run and epoch.
        exchange: One row for each run and rank.
        profile: One row for each run and epoch: seconds by phase.
        steps: One row for each recorded step.
        consensus: One row for each time the distance between ranks was measured.
        ranks: One row for each run and rank: what the rank's own last network reaches.
        resized: One row for each time a run went on with another number of ranks.
        lost: One row for each rank that was lost while the others went on.
        changes: One row for each key of the config that has changed between two starts of a run: from which epoch on,
            after how many steps, and both values as texts. `runs` has the last ones.
        structure: One row for each run, epoch and layer of a run that prunes: how many units it had.
        pruning: One row for each run and epoch of a run that prunes: the phase, the digest of all that was cut, and how
            many layers were held at one unit.
        alrao: One row for each run, record and output layer.
        heads_and_units: One row for each run and record: how many output layers, and how many of the units, are lost.
        rates: One row for each run, layer and unit.
        sources: One row per run: file, size, hash and the versions it was written with.
        problems: The errors of records that could not be read.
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


def load(source: Path | str | Sequence[Path | str], *, strict: bool = False) -> Records:
    """Load a run, every run below a folder, or all runs of a collected file.

    Args:
        source: A run folder, a record file, a folder that holds run folders at any depth, or a file that
            `structlearn collect` has written; or several of these, whose runs are then named by their place in the
            folder that they have in common.
        strict: Whether one unreadable run among many is an error. If not, it is listed in `problems`. It is an error
            either way if the run is the only one, or if no run can be read.

    Raises:
        RecordError: If there is nothing to read, or if a run that cannot be read is an error.
    """
    given = [source] if isinstance(source, str | Path) else list(source)
    sources = [expanded(each) for each in given]
    if len(sources) > 1:  # only absolute paths show what they have in common
        sources = [path.absolute() for path in sources]
    root = _root(sources)
    found: dict[str, Run] = {}
    problems: list[RecordError] = []
    places: dict[Path, Place] = {}  # by where a run is: a link to it is the same run
    for path in sources:
        for place in find(path):
            places.setdefault(place.file.resolve(), place)
    seen: dict[str, Run] = {}
    for place in places.values():
        name = place.file.parent.relative_to(root).as_posix()
        try:
            run = _read_once(place, seen)
        except RecordError as error:
            if strict or len(places) == 1:
                raise
            problems.append(error)
        else:
            found[name if name != "." else _name(root)] = run
    if not found:
        raise RecordError(
            root,
            f"{len(places)} runs, none of which can be read; the first: {problems[0]}",
            "at least one readable record",
            "see the reason",
        )
    return _assemble(root, found, problems)


def _root(sources: Sequence[Path]) -> Path:
    """Return the folder that the names of runs are relative to: the source, or what several sources have in common."""
    roots = [source.parent if source.is_file() and not is_collection(source) else source for source in sources]
    return roots[0] if len(roots) == 1 else Path(os.path.commonpath(roots))


def _name(root: Path) -> str:
    """Return the name of the source; a collected file has that of the folder it was made of."""
    return root.stem if root.is_file() else root.resolve().name


def _read_once(place: Place, seen: dict[str, Run]) -> Run:
    """Read a run, and add it to `seen` by its hash. A copy of another is refused: the run would count twice."""
    run = place.read()
    if (other := seen.setdefault(run.sha256, run)) is not run:
        raise RecordError(place.file, f"a copy of {other.file}", "each run once", "remove one of the two")
    return run


def _state(run: Run) -> tuple[str, str]:
    """Return the state and the error of a run.

    A record is written at the end of an epoch. If the run has ended or was started again since, only the status file
    says so. Nothing comes after a record whose state is done.
    """
    recorded = str(run.attributes["state"])
    state, error = run.status
    if recorded == "done" or state not in STATES or state == "done":
        return recorded, ""
    return state, error if state in ("failed", "stopped") else ""


def _failed(run: Run) -> str:
    """Return why a run that is done has failed to learn. Older records only say that it has diverged."""
    return str(run.attributes["failed"]) or ("diverged" if run.attributes["ended_by"] == "diverged" else "")


def _assemble(root: Path, found: dict[str, Run], problems: list[RecordError]) -> Records:
    """Return the frames of all runs."""
    return Records(
        name=_name(root),
        runs=_runs(root, found),
        sources=pd.DataFrame([_source(root, name, run) for name, run in found.items()]),
        problems=problems,
        **{group: _frame(found, group, dtypes) for group, dtypes in _FRAMES.items()},
    )


def _frame(found: dict[str, Run], group: str, dtypes: dict[str, str]) -> pd.DataFrame:
    """Return one group of all runs, with a column that names the run of each row."""
    parts: dict[str, Columns] = {name: run.groups[group] for name, run in found.items() if group in run.groups}
    lengths = [len(next(iter(columns.values()))) for columns in parts.values()]
    names = np.repeat(np.array(list(parts), dtype=object), lengths)
    columns = {"run": pd.Series(names, dtype="str" if len(names) else "object")}
    for column, dtype in dtypes.items():
        arrays = [part[column] for part in parts.values()]
        columns[column] = pd.Series(np.concatenate([*arrays, np.zeros(0, dtype=dtype)]).astype(dtype))
    return pd.DataFrame(columns)


def _runs(root: Path, found: dict[str, Run]) -> pd.DataFrame:
    """Return the frame with one row per run."""
    frame = pd.DataFrame([_row(root, name, run) for name, run in found.items()])
    configs = [
        {sys.intern(key): _as_before(value) for key, value in flatten(run.config).items()} for run in found.values()
    ]
    keys = list(dict.fromkeys(key for config in configs for key in config))
    # Objects, so that an integer stays an integer, and a null differs from a missing key.
    columns = {
        f"config.{key}": pd.Series([config.get(key, NEWER.get(key, np.nan)) for config in configs], dtype="object")
        for key in keys
    }
    return pd.concat([frame, pd.DataFrame(columns)], axis=1)


def _as_before(value: Any) -> Any:
    """Return a setting; if it is a list of sections, without the newer keys that mean what was so without them."""
    if not isinstance(value, list) or not all(isinstance(each, dict) for each in value):
        return value
    return [
        {
            key: setting
            for key, setting in section.items()
            if key not in (newer := NEWER_IN_LISTS.get(str(section.get("name")), {}))
            or (setting != newer[key] and section.get(INSTEAD.get(key, "")) is None)
        }
        for section in value
    ]


def _row(root: Path, name: str, run: Run) -> dict[str, Any]:
    """Return a run's identity, state, and last and best values."""
    epochs = run.groups["epochs"]
    begun = len(epochs["epoch"]) > 0
    until = epochs["epoch"] <= (run.attributes[ANSWER] or np.inf)
    last = _last(epochs, np.ones_like(until))
    valid, test = (  # not every epoch has an evaluation
        _last(epochs, until & ~(np.isnan(epochs[f"{part}_loss"]) & np.isnan(epochs[f"{part}_accuracy"])))
        for part in ("valid", "test")
    )
    batch = run.config.get("data", {}).get("batch_size") if isinstance(run.config.get("data"), dict) else None
    batches = last["step"] * run.config.get("accumulate", 1) * run.attributes["world_size"]
    samples = batches * batch if isinstance(batch, int) else np.nan
    state, error = _state(run)
    failed = _failed(run) if state == "done" else ""
    return {
        "run": name,
        "run_id": run.attributes["run_id"],
        "path": run.file.parent.relative_to(root).as_posix(),
        "state": state,
        "ended_by": run.attributes["ended_by"],
        "error": error,
        "failed": failed,
        "averaged": state == "done" and not failed,
        "outputs": run.attributes["outputs"],
        "world_size": run.attributes["world_size"],
        "epochs": int(last["epoch"]) if begun else 0,
        "steps": int(last["step"]) if begun else 0,
        "answer_epoch": run.attributes[ANSWER] or (int(last["epoch"]) if begun else 0),
        "parameters": epochs["parameters"][until][-1] if until.any() else np.nan,
        "train_loss": last["train_loss"],
        "valid_loss": valid["valid_loss"],
        "valid_accuracy": valid["valid_accuracy"],
        "valid_top5_accuracy": valid["valid_top5_accuracy"],
        "best_epoch": _best_epoch(epochs),
        "test_loss": test["test_loss"],
        "test_accuracy": test["test_accuracy"],
        "test_top5_accuracy": test["test_top5_accuracy"],
        "test_epoch": test["epoch"],
        "seconds": last["seconds"],
        "samples_per_second": samples / last["seconds"] if last["seconds"] > 0 else np.nan,
        **_inference(run.inference if run.inference.get("epochs") == last["epoch"] else {}),
    }


def _inference(measured: dict[str, Any]) -> dict[str, Any]:
    """Return the columns of a run's inference time; NaN for a value that is no positive number."""
    columns: dict[str, Any] = {}
    for key in ("ms", "batch", "batch_ms"):
        value = measured.get(key, 0)
        valid = type(value) in (int, float) and 0 < value < sys.float_info.max
        columns[f"inference_{key}"] = float(value) if valid else np.nan
    return columns | {"inference_device": str(measured.get("device") or "")}


def _last(epochs: Columns, chosen: np.ndarray) -> dict[str, float]:
    """Return the values of the last epoch that a mask chooses; NaN if it chooses none."""
    rows = np.flatnonzero(chosen)
    return {name: float(column[rows[-1]]) if len(rows) else np.nan for name, column in epochs.items()}


def _best_epoch(epochs: Columns) -> float:
    """Return the epoch of the highest validation accuracy (of equal ones, the lowest loss), or of the lowest loss."""
    for column, sign in (("valid_accuracy", 1.0), ("valid_loss", -1.0)):
        values = sign * epochs[column]
        if np.isfinite(values).any():
            best = values == values[np.isfinite(values)].max()
            return float(epochs["epoch"][best][np.argsort(epochs["valid_loss"][best], kind="stable")[0]])
    return float("nan")


def flatten(config: object, prefix: str = "") -> dict[str, Any]:
    """Return nested mappings, and lists of them, as one flat mapping with dotted keys.

    A list of plain values stays one value, as text: `[64, 32]` is one choice and not two.
    """
    items: list[tuple[Any, Any]]
    if isinstance(config, dict):
        items = list(config.items())
    elif isinstance(config, list) and any(isinstance(item, dict) for item in config):
        items = list(enumerate(config))
    else:
        return {prefix: json.dumps(config, default=str) if isinstance(config, list) else config}
    flat: dict[str, Any] = {}
    for key, value in items:
        flat |= flatten(value, f"{prefix}.{key}" if prefix else str(key))
    return flat


def _source(root: Path, name: str, run: Run) -> dict[str, Any]:
    """Return the origin of a run's numbers."""
    return {
        "run": name,
        "run_id": run.attributes["run_id"],
        "file": run.file.relative_to(root).as_posix(),
        "bytes": run.size,
        "sha256": run.sha256,
        "config": run.attributes["config"],
        "versions": json.dumps(run.versions, sort_keys=True),
    }
