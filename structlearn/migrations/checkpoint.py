"""The shared state of a run's checkpoint. ``hpc/state/run_state.py`` describes today's form."""

import math
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

import numpy as np

from structlearn.migrations.corrections import BegunRun, find_corrections, last_correction
from structlearn.migrations.data_description import upgrade_description
from structlearn.migrations.record_marks import read_marks

_ADDED_EPOCH_COLUMNS: Final = ("valid_top5_accuracy", "test_top5_accuracy")
_LAST_SET_OF_OLD_READER: Final = {"images": 4, "imagenet": 4, "text": 6, "tabular": 6, "custom": 6, "tokens": 12}
"""The last set of defaults whose runs may have read their files in a way that is gone, for each kind of data."""
_LAST_SET_OF_PLAIN_TEACHERS: Final = 14
"""Such runs took a teacher without its regularizers, so its checksum may be another today."""
_UPPER_BYTE: Final = {"uint16": [0, 65535]}
"""That way took the upper 8 bits of 16-bit images, which is this range from black to white."""


class StoredRun(NamedTuple):
    """What a run's other files say.

    Attributes:
        config: its configuration, with every key of today.
        stored_data: the section `data` as its file has it.
        removes_units: whether its pruning does.
        ranks: the number of ranks that wrote the checkpoint.
        record_versions: the attribute `versions` of its record; empty if that cannot be read.
    """

    config: Mapping[str, Any]
    stored_data: Mapping[str, Any]
    removes_units: bool
    ranks: int
    record_versions: Mapping[str, Any]


def upgrade_shared_state(shared: dict[str, Any], read_run: Callable[[], StoredRun]) -> dict[str, Any]:
    """Return a shared state in today's form. `read_run` is only called for that of an earlier release."""
    if "corrections" in shared:
        return shared
    run, pruning = read_run(), shared["pruning"]
    has_old_reader = _has_old_reader(run)
    data = _upgrade_data(shared["data"], run, has_old_reader=has_old_reader)
    added: dict[str, Any] = {
        "answer_plan": pruning.get("plan", {}),  # the plan of the selected model was always the last one
        "order": _position_in_order(shared, run.config),
        "costs": {},
        "sources": {},
        "probe": None,
    }
    begun, record = BegunRun(run.config, data, run.ranks), _upgrade_record(shared["record"], run)
    if not shared["place"]["ended_by"] and last_correction(begun) > run.config["defaults_version"]:
        record["corrections"] = {"last": last_correction(begun)}
    converted = {
        "answer": shared["answer"] or pruning.get("best"),  # the pruner held the best model until the run ended
        "data": data,
        "record": record,
        "corrections": find_corrections(begun),
        "samples_may_differ": has_old_reader,
    }
    has_teacher = "Distillation" in shared.get("regularizers", {})
    if has_teacher and run.config["defaults_version"] <= _LAST_SET_OF_PLAIN_TEACHERS:
        converted["regularizers"] = {**shared["regularizers"], "Distillation": {"checksum": None}}
    return added | shared | converted


def _has_old_reader(run: StoredRun) -> bool:
    name = run.config["data"]["name"]
    last_set = _LAST_SET_OF_OLD_READER.get("custom" if ":" in name else name, 0)
    return bool(run.stored_data.get("legacy_reader", run.config["defaults_version"] <= last_set))


def _upgrade_data(stored: Mapping[str, Any], run: StoredRun, *, has_old_reader: bool) -> dict[str, Any]:
    data, seed = upgrade_description(stored), run.config["seed"]
    data["split"] = {"seed": seed, "data_seed": seed, "inherited": False} | data["split"]
    if run.removes_units:  # only a run that pruned to a size used to note that its model may be narrower
        data.setdefault("initial_widths", {})
    if has_old_reader and data["name"] in {"images", "imagenet"}:
        data.setdefault("default_pixel_ranges", _UPPER_BYTE)
    if has_old_reader and (mark := data.get("table", {}).get("decimal")):  # no other column could revise that mark
        data.setdefault("default_decimal", mark)
    return data


def _position_in_order(shared: Mapping[str, Any], config: Mapping[str, Any]) -> list[int]:
    """Return the pass over the samples and the position in it, as the steps show them."""
    if "order" in shared:
        return list(shared["order"])
    if config["steps"] is None:
        return [shared["place"]["epoch"], 0]
    workers = shared["epoch_steps"] // config["evaluation"]["every_steps"]
    return [0, shared["place"]["step"] * workers * config["accumulate"] * config["data"]["batch_size"]]


def _upgrade_record(stored: Mapping[str, Any], run: StoredRun) -> dict[str, Any]:
    unknown = stored["epochs"]["train_loss"] * math.nan
    added = {"changes": {}, "devices": {"names": [run.record_versions.get("hardware", "not recorded")]}}
    record = added | dict(stored) | {"epochs": dict.fromkeys(_ADDED_EPOCH_COLUMNS, unknown) | stored["epochs"]}
    tables: dict[str, Any] = {
        name: {column: np.asarray(values) for column, values in record[name].items() if column != "weights"}
        for name in ("epochs", "marks", "sizes", "sparsity", "structure")
        if name in record
    }
    record["marks"] = {column: np.asarray(values) for column, values in read_marks(run.config, tables).items()}
    return record
