"""Keep what ``structlearn evaluate`` computes beside the run's record, which stays as training has written it.

Searches read only the record, so these scores choose neither an epoch nor a winner.

## Stored scores

`structlearn evaluate` writes `scores.json` into the run's folder if it is given metrics, other data or `--answer last`.
A run with named test sets writes their scores there at its end, and `evaluate` writes them again.
If `evaluation.samples` has limited the record's scores, the file gets those on the whole splits, from `evaluate` or
from the run itself. They replace the record's in tables and in `status`, but not in curves or for trials.
Under `scores`, it lists an object for each score of each evaluated model.

| key | meaning |
|---|---|
| `name` | such as `test_f1`; on other data or a named test set such as `test_accuracy_on_sketch` |
| `value` | the score; null if it is not finite |
| `mode` | `min` or `max` for the better values; empty if that is unknown |
| `epoch`, `seconds` | the model's row of `/epochs`; a score counts only while the record has that row |
| `data`, `data_keys` | of other data or a named test set, the name and a checksum of what gave them; else empty |
| `definition` | a checksum of those keys and of the metric's options |
| `trained_on` | how many of the scored samples are known to be training samples |
| `samples`, `samples_checksum` | the number of scored samples, and their checksum as in the record's `scored_samples` |
| `code` | as an entry of the record's `score_code`; null unless your own files compute the score |

Scores that version 0.4.0 has stored lack the last three keys.
"""

import json
import math
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from structlearn.arguments.score_names import mode_by_name
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.identity import hash_identity
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.config.sections.metrics import MetricConfig, recorded_name
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.locks.lease import Lease
from structlearn.hpc.run_folder import RECORD_FILE, SCORES_FILE, SCORES_LOCK
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.task.metrics.score_code import ScoreCode
from structlearn.hpc.trained.scored_splits import ScoredSplit
from structlearn.migrations.stored_scores import upgrade_scores

_LOCK_PATIENCE_S: Final = 30.0
_LOADER_KEYS: Final = ("batch_size", "placement", "prefetch", "stage", "threads")
"""Keys of `data` with which the samples stay the same."""


@dataclass(frozen=True)
class StoredScore:
    """One entry of the file."""

    name: str
    value: float | None
    mode: str
    epoch: int
    seconds: float
    data: str
    data_keys: str
    definition: str
    trained_on: int
    samples: int
    samples_checksum: str
    code: ScoreCode | None


class DataName(NamedTuple):
    """What the scores on other data are called, and a checksum of their keys. Both are empty for a run's own data."""

    name: str = ""
    checksum: str = ""


def name_other_data(keys: Mapping[str, Any], run_dirs: Sequence[Path]) -> DataName:
    """Name data after their file and their other keys. A name that these runs use for others gets a number."""
    keys = {key.lower(): value for key, value in keys.items() if key.lower() not in _LOADER_KEYS}
    of_reading = keys.keys() & {"encoding", "new_categories"}
    if of_reading and not _calls_data_function(keys, run_dirs):  # a function's own option may mean anything
        keys = {key: value for key, value in keys.items() if key not in of_reading}
    if not keys:
        return DataName()
    words = [f"{key}_{Path(str(value)).name}" for key, value in sorted(keys.items()) if key not in {"root", "name"}]
    if "root" in keys:
        root = Path(str(keys["root"])).expanduser()
        keys["root"] = str(root.resolve())
        words.insert(0, root.stem)
    elif "name" in keys:
        words.insert(0, str(keys["name"]).rpartition(":")[2])
    checksum = hash_identity({key: str(value) for key, value in keys.items()})
    taken = {score.data_keys: score.data for run_dir in run_dirs for score in _read_scores(run_dir)}
    if checksum in taken:
        return DataName(taken[checksum], checksum)
    stem = re.sub(r"\W+", "_", "_".join(words)).strip("_") or "data"
    name, number = stem, 1
    while name in taken.values():
        number += 1
        name = f"{stem}_{number}"
    return DataName(name, checksum)


def _calls_data_function(keys: Mapping[str, Any], run_dirs: Sequence[Path]) -> bool:
    """Return whether a user's function gets these keys of the section `data`, in any of the runs."""
    if "name" in keys:
        return ":" in str(keys["name"])
    for run_dir in run_dirs:
        with suppress(ConfigError):  # evaluating that run reports it
            if (config := load_frozen_config(run_dir)) is not None and isinstance(config.data, CustomData):
                return True
    return False


def store_scores(
    splits: Sequence[ScoredSplit], scores: Mapping[str, Any], data: DataName, code: Mapping[str, ScoreCode]
) -> list[str]:
    """Store those scores of one model on its splits that the record lacks or has of a subset. Return their names.

    `code` is the result of `find_score_code`. Raises OSError.
    """
    added = [entry for split in splits for entry in _new_entries(split, scores, data, code)]
    if not added:
        return []
    model = splits[0].network
    lock = model.run_dir / SCORES_LOCK
    lock.parent.mkdir(exist_ok=True)
    with Lease(lock, os.O_NOFOLLOW) as lease:  # several test sets may be scored at the same time
        if not lease.acquire(_LOCK_PATIENCE_S):
            raise TimeoutError("another command has locked it")
        newest = {(score.name, score.epoch): asdict(score) for score in (*_read_scores(model.run_dir), *added)}
        write_atomically(model.run_dir / SCORES_FILE, json.dumps({"scores": list(newest.values())}, indent=1) + "\n")
    return [score.name for score in added]


def has_more_samples(split: ScoredSplit) -> bool:
    """Return whether a run's own split has more samples than its record has scores of."""
    limit = split.network.config.evaluation.samples
    return limit is not None and len(split.samples) > limit and not split.test_set


def _new_entries(
    split: ScoredSplit, scores: Mapping[str, Any], data: DataName, code: Mapping[str, ScoreCode]
) -> list[StoredScore]:
    model = split.network
    row, entries = model.finished.recorded, list[StoredScore]()
    if not row:
        return entries
    recorded = _read_row(model.run_dir, int(row["epoch"])) or row
    sections = {recorded_name(metric): _metric_keys(metric) for metric in model.config.metrics}
    own = {recorded_name(metric): _metric_keys(metric) for metric in model.finished.config.metrics}
    source, checksum = data, split.checksum()
    if split.test_set and not data.name:  # other data must not get the name of this set
        source = DataName(split.test_set, hash_identity({"test_set": split.test_set}))
    for metric, value in split.own_scores(scores).items():
        column = split.column(metric)
        is_recorded = not data.name and not math.isnan(recorded.get(column, math.nan))
        if is_recorded and has_more_samples(split):
            is_recorded = sections.get(metric) != own.get(metric)  # the name then means another score
        applies = value is not None or metric in model.metric_modes
        if is_recorded or not applies or metric == "samples":
            continue
        entries.append(
            StoredScore(
                name=f"{column}_on_{data.name}" if data.name else column,
                value=value,
                mode=model.metric_modes.get(metric) or mode_by_name(metric) or "",
                epoch=int(row["epoch"]),
                seconds=row["seconds"],
                data=source.name,
                data_keys=source.checksum,
                definition=hash_identity({"metric": sections.get(metric), "data": data.checksum}),
                trained_on=model.scored_training_samples.get(split.name, 0),
                samples=len(split.samples),
                samples_checksum=checksum,
                code=code.get(metric),
            )
        )
    return entries


def _metric_keys(metric: MetricConfig) -> dict[str, Any]:
    """Return the keys that define a metric. An unset `positive` is left out, as in the hashes of earlier releases."""
    return {key: value for key, value in asdict(metric).items() if (key, value) != ("positive", None)}


def _read_row(run_dir: Path, epoch: int) -> dict[str, float]:
    """Return an epoch's row as tables read it, from the record's file; nothing if that is lost."""
    try:
        with open_unlocked(run_dir / RECORD_FILE) as file:
            position = file["epochs/epoch"][()].tolist().index(epoch)
            return {name: float(column[position]) for name, column in file["epochs"].items()}
    except OSError, LookupError, ValueError, RuntimeError:
        return {}


def _read_scores(run_dir: Path) -> list[StoredScore]:
    try:
        entries = json.loads((run_dir / SCORES_FILE).read_bytes())["scores"]
        return [StoredScore(**entry) for entry in upgrade_scores(entries)]
    except FileNotFoundError, IsADirectoryError, PermissionError, ValueError, LookupError, TypeError:
        return []  # `analysis` reports a damaged file, and evaluating again replaces it
