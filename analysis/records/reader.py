"""Read one record file into numpy arrays. All validation of a record happens here."""

import hashlib
import io
import json
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any
from urllib.parse import quote

import h5py
import numpy as np
import yaml

from structlearn.analysis.records.record_schema import (
    CODE_FILES,
    CUSTOM_METHODS,
    DATA_FILES,
    DEVICES,
    DTYPES,
    EXCHANGE_CHOICE,
    LOGGED,
    METRICS,
    OPTIONAL_ATTRIBUTES,
    OPTIONAL_COLUMNS,
    OPTIONAL_GROUPS,
    REQUIRED_ATTRIBUTES,
    REQUIRED_GROUPS,
    SCHEMA_VERSIONS,
    SCORE_CODE,
    SCORED_SAMPLES,
    SERIES,
    SHARED_BEGINNING,
    STATES,
    STEP_COLUMNS,
    STRENGTH_COLUMNS,
    ColumnKind,
    RecordError,
)
from structlearn.analysis.records.storage import (
    Hdf5Record,
    PackedRecord,
    StoredRecord,
    read_packed_copy,
    to_python_value,
)
from structlearn.migrations.record import upgrade_record

Columns = dict[str, np.ndarray]
_NUMPY_TYPES = {kind: (kinds, np.dtype(dtype)) for kind, (kinds, dtype) in DTYPES.items()}
_ATTRIBUTE_TYPES = {str: "text", int: "a whole number, at least 0", float: "a float, at least 0"}
_FAST_YAML_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_MAX_NESTING_CHARS = 400
"""Maximum number of characters that may open a YAML level for the C parser to be used: deep nesting crashes it."""


@dataclass(frozen=True)
class RunRecord:
    """The validated content of one record, as dictionaries of equal-length arrays.

    Attributes:
        file: The path of the record. A collected file appears in it as if it were a folder.
        sha256: The hash of the record file as the run wrote it.
        size: The size of that file in bytes.
        status: State and error from the run's status file, which is not read once the record is done.
        inference: The content of the run's `inference.json`; empty if there is none.
        metrics: The direction of each metric beside loss and accuracy, by name.
        exchange_choice: What `exchange.name: auto` has chosen; empty for other runs.
        logged: What a script has logged, by table (`epochs`, `steps`) and name; None for other runs.
        logged_last: The last value of each of these names.
        variant: The position and the name of its variant; None if it has none.
        warnings: What the run has warned of.
        notes: What it has found, left out or assumed at its start.
        series: The columns of `epochs` that its methods have added.
        shared_with: Each further variant that has this run, with its stage there.
    """

    file: Path
    sha256: str
    size: int
    attributes: dict[str, Any]
    config: dict[str, Any]
    versions: dict[str, Any]
    groups: dict[str, Columns] = field(default_factory=dict)
    status: tuple[str, str] = ("", "")
    inference: dict[str, Any] = field(default_factory=dict)
    metrics: dict[str, str] = field(default_factory=dict)
    exchange_choice: dict[str, Any] = field(default_factory=dict)
    logged: dict[str, Columns] | None = None
    logged_last: dict[str, float] = field(default_factory=dict)
    variant: tuple[int, str] | None = None
    warnings: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    series: tuple[str, ...] = ()
    shared_with: tuple[tuple[tuple[int, str], str], ...] = ()


def read_record(file: Path) -> RunRecord:
    """Read and validate one record file.

    Args:
        file: An HDF5 record.

    Raises:
        RecordError: If the file is missing, damaged, not a record, or of an unknown version.
    """
    with translate_hdf5_errors(file):
        # The file is read at once and opened in memory: so the hash is of exactly these bytes, and no lock is
        # taken. A lock could stop a running job, and some cluster file systems refuse it.
        content = file.read_bytes()
        sha256 = hashlib.sha256(content).hexdigest()
        if copy := read_packed_copy(io.BytesIO(content)):
            return parse_record(file, PackedRecord(copy), sha256, len(content))
        with h5py.File(io.BytesIO(content), "r") as handle:
            return parse_record(file, handle, sha256, len(content))


def parse_record(file: Path, handle: h5py.Group | PackedRecord, sha256: str, size: int) -> RunRecord:
    """Read and validate an open record: an HDF5 file, a group in a collected file, or a packed copy.

    Args:
        file: The path of the record, for messages.
        handle: The record.
        sha256: The hash of the record file.
        size: The size of that file in bytes.

    Raises:
        RecordError: If it is not a record, is incomplete, or is of an unknown version.
    """
    record = handle if isinstance(handle, PackedRecord) else Hdf5Record(handle)
    attributes = _read_attributes(file, record)
    metrics = _parse_metrics(file, attributes[METRICS])
    series = _parse_series(file, attributes[SERIES])
    _check_custom_methods(file, attributes[CUSTOM_METHODS])
    _check_devices(file, attributes[DEVICES])
    _check_score_origins(file, attributes)
    _check_shared_beginning(file, attributes[SHARED_BEGINNING])
    groups = _read_groups(file, record, metrics, series)
    logged, logged_last = _read_logged(file, record, attributes[LOGGED], groups) if attributes[LOGGED] else (None, {})
    config = record.config if isinstance(record.config, dict) else _parse_mapping(file, "config", attributes["config"])
    if logged is None and "steps" in groups:
        further: dict[str, ColumnKind] = {
            name: "float" for name in (*STEP_COLUMNS, *series) if f"steps/{name}" in record
        }
        groups["steps"] = _read_columns(file, record, "steps", OPTIONAL_GROUPS["steps"] | further)
    attributes, inferred = upgrade_record(attributes, config, groups | {"structure": groups.get("pruning", {})})
    return RunRecord(
        file=file,
        sha256=sha256,
        size=size,
        attributes=attributes,
        config=config,
        versions=_parse_mapping(file, "versions", attributes["versions"]),
        groups=groups | inferred,
        logged=logged,
        logged_last=logged_last,
        metrics=metrics,
        series=series,
        exchange_choice=_parse_mapping(file, EXCHANGE_CHOICE, chosen)
        if (chosen := attributes[EXCHANGE_CHOICE])
        else {},
    )


@contextmanager
def translate_hdf5_errors(file: Path) -> Iterator[None]:
    """Turn the errors that h5py raises for a damaged file into a RecordError."""
    try:
        yield
    except RecordError:
        raise
    except (OSError, RuntimeError, KeyError, ValueError, TypeError) as error:  # all are how h5py says "damaged"
        reason = " ".join(str(error).split())
        raise RecordError(
            file,
            f"not readable as HDF5 ({reason})",
            "a complete record written by a run",
            "copy it again from where the run was; if it is damaged there too, move it away and submit or train again",
        ) from error


def _read_attributes(file: Path, record: StoredRecord) -> dict[str, Any]:
    """Return a record's attributes as Python values; the version is checked before all others."""
    found = record.attributes
    if "schema_version" not in found:
        raise RecordError(
            file,
            "an HDF5 file without the attribute schema_version",
            "a record written by a run",
            "this file is something else; take it out of the folder",
        )
    if found["schema_version"] not in SCHEMA_VERSIONS:
        raise RecordError(
            file,
            f"schema_version {found['schema_version']!r}",
            ", ".join(map(str, SCHEMA_VERSIONS)),
            "read it with the version of this package that belongs to the one that wrote it",
        )
    for name, kind in REQUIRED_ATTRIBUTES.items():
        if not isinstance(found.get(name), kind):
            got = f"{type(found[name]).__name__} {found[name]!r}" if name in found else "nothing"
            raise _corrupt_record_error(file, f"attribute {name}: {got}", f"a value of type {kind.__name__}")
    if found["state"] not in STATES:
        raise _corrupt_record_error(file, f"state {found['state']!r}", ", ".join(STATES))
    later = {name: found.get(name, absent) for name, absent in OPTIONAL_ATTRIBUTES.items()}
    for name, value in later.items():
        if not isinstance(value, type(OPTIONAL_ATTRIBUTES[name])) or (isinstance(value, int | float) and value < 0):
            allowed = _ATTRIBUTE_TYPES[type(OPTIONAL_ATTRIBUTES[name])]
            raise _corrupt_record_error(file, f"attribute {name}: {value!r}", allowed)
    for name in (CODE_FILES, DATA_FILES):
        if later[name] and parse_code_files(later[name]) is None:
            raise _corrupt_record_error(file, f"attribute {name} does not parse", "JSON: lists of checksums by file")
    return {name: found[name] for name in REQUIRED_ATTRIBUTES} | later


@lru_cache(maxsize=256)
def parse_code_files(text: str) -> dict[str, list[str]] | None:
    """Return the checksums in the attribute `code_files` or `data_files`; None if it is invalid."""
    try:
        return {file: list(map(str, checksums)) for file, checksums in json.loads(text).items()}
    except ValueError, AttributeError, TypeError, RecursionError:
        return None


def parse_yaml(text: str) -> Any:
    """Return the value of a YAML text. Raises yaml.YAMLError."""
    shallow = sum(map(text.count, "[{-?:")) <= _MAX_NESTING_CHARS
    return yaml.load(text, _FAST_YAML_LOADER if shallow else yaml.SafeLoader)  # noqa: S506 - both are safe ones


def _parse_mapping(file: Path, name: str, text: str) -> dict[str, Any]:
    """Return the mapping in an attribute's YAML or JSON text."""
    try:
        value = json.loads(text) if name != "config" else parse_yaml(text)
    except (ValueError, yaml.YAMLError) as error:
        reason = " ".join(str(error).split())
        raise _corrupt_record_error(file, f"attribute {name} does not parse ({reason})", "YAML or JSON text") from error
    if not isinstance(value, dict):
        raise _corrupt_record_error(file, f"attribute {name} holds {type(value).__name__}", "a mapping")
    return value


def _parse_metrics(file: Path, text: str) -> dict[str, str]:
    """Return the directions in the attribute `metrics`. The names become parts of paths, headings and tags."""
    modes = _parse_mapping(file, METRICS, text) if text else {}
    if not all(re.fullmatch(r"\w+", name) and mode in ("min", "max", "") for name, mode in modes.items()):
        allowed = "names of letters, digits and underscores, each with min, max or an empty text"
        raise _corrupt_record_error(file, f"attribute {METRICS}: {text[:100]!r}", allowed)
    return modes


def _parse_series(file: Path, text: str) -> tuple[str, ...]:
    """Return the names in the attribute `series`."""
    with suppress(ValueError, TypeError):
        names = json.loads(text or "[]")
        if isinstance(names, list) and all(re.fullmatch(r"\w[\w.]*", name) for name in names):
            return tuple(names)
    allowed = "a JSON list with names of letters, digits, dots and underscores"
    raise _corrupt_record_error(file, f"attribute {SERIES}: {text[:100]!r}", allowed)


def _check_custom_methods(file: Path, text: str) -> None:
    for method in _parse_mapping(file, CUSTOM_METHODS, text or "{}").values():
        if not (isinstance(method, dict) and "name" in method and isinstance(method.get("options"), dict)):
            raise _corrupt_record_error(file, f"attribute {CUSTOM_METHODS}: {text[:100]!r}", "names with options")


def _check_devices(file: Path, text: str) -> None:
    with suppress(ValueError):
        kinds = json.loads(text or "[]")
        if isinstance(kinds, list) and all(isinstance(kind, str) for kind in kinds):
            return
    raise _corrupt_record_error(file, f"attribute {DEVICES}: {text[:100]!r}", "a JSON list of texts")


def _check_shared_beginning(file: Path, text: str) -> None:
    if not text:
        return
    with suppress(ValueError):
        match json.loads(text):
            case {"run": str(), "costs": dict(costs)} if all(isinstance(cost, int | float) for cost in costs.values()):
                return
    raise _corrupt_record_error(file, f"attribute {SHARED_BEGINNING}: {text[:100]!r}", "JSON with a run and its costs")


def _check_score_origins(file: Path, attributes: dict[str, Any]) -> None:
    checks = ((SCORED_SAMPLES, lambda value: isinstance(value, str)), (SCORE_CODE, is_score_code))
    for name, is_valid in checks:
        if not all(map(is_valid, _parse_mapping(file, name, attributes[name] or "{}").values())):
            raise _corrupt_record_error(file, f"attribute {name}: {attributes[name][:100]!r}", "JSON with checksums")


def is_score_code(code: Any) -> bool:
    """Return whether a value has the form of an entry of the attribute `score_code`."""
    match code:
        case {"name": str(), "files": list(files)}:
            return all(isinstance(file, list) and list(map(type, file)) == [str, str] for file in files)
    return False


def _read_groups(
    file: Path, record: StoredRecord, metrics: dict[str, str], series: tuple[str, ...]
) -> dict[str, Columns]:
    """Return all groups of a file that the schema names, with the columns of its metrics in `epochs`."""
    scores: dict[str, ColumnKind] = {f"{part}_{name}": "float" for name in metrics for part in ("valid", "test")}
    scores |= {name: "float" for name in STRENGTH_COLUMNS if record.is_group("epochs") and f"epochs/{name}" in record}
    scores.update(dict.fromkeys(series, "float"))
    required = REQUIRED_GROUPS | {"epochs": REQUIRED_GROUPS["epochs"] | scores}
    groups = {name: _read_required_group(file, record, name, kinds) for name, kinds in required.items()}
    groups |= {
        name: _read_columns(file, record, name, kinds) for name, kinds in OPTIONAL_GROUPS.items() if name in record
    }
    epoch = groups["epochs"]["epoch"]
    if len(epoch) and (epoch[0] < 1 or (epoch[1:] <= epoch[:-1]).any()):
        raise _corrupt_record_error(file, "/epochs/epoch does not increase from row to row", "each epoch once, from 1")
    rows = len(epoch)
    # A job that was killed between two groups leaves the later one a row short. More rows than epochs would
    # belong to no epoch.
    if len(groups["profile"]["data"]) > rows:
        raise _corrupt_record_error(file, f"/profile has more rows than the {rows} of /epochs", "one row an epoch")
    groups["profile"]["epoch"] = epoch[: len(groups["profile"]["data"])]
    if "structure" in record:
        groups["structure"] = _read_structure(file, record, epoch)
        if "structure/phase" in record:
            groups["pruning"] = _read_pruning(file, record, epoch)
    if "sparsity" in record:
        groups["sparsity"] = _read_sparsity(file, record)
    if "changes" in record:
        groups["changes"] = _read_changes(file, record)
    if "alrao" in record:
        groups["alrao"], groups["heads_and_units"] = _read_alrao(file, record)
        for name in ("rates", "kept_rates"):
            groups[name] = _read_unit_rates(file, record, f"alrao/{name}")
    return groups


def _read_logged(
    file: Path, record: StoredRecord, text: str, groups: dict[str, Columns]
) -> tuple[dict[str, Columns], dict[str, float]]:
    """Return the columns that a script has logged, by table and name, and the last value of each name."""
    listed = _parse_mapping(file, LOGGED, text)
    tables: dict[str, Columns] = {}
    for table in ("epochs", "steps"):
        for name in map(str, listed[table]):
            dataset = quote(name, safe="") if name.strip(".") else name.replace(".", "%2E")
            values = record.array(f"{table}/{dataset}")
            if values is None or values.shape != groups[table]["step"].shape:
                raise _corrupt_record_error(file, f"/{table}/{dataset} is missing or cut", "a value for each row")
            tables.setdefault(table, {})[name] = values.astype("float64")
    seconds = record.array("steps/seconds") if "steps" in groups else None
    if seconds is not None and seconds.shape == groups["steps"]["step"].shape:
        groups["steps"]["seconds"] = seconds.astype("float64")
    last = {name: listed["last"][name] for columns in tables.values() for name in columns}
    return tables, {name: np.nan if value is None else float(value) for name, value in last.items()}


def _read_required_group(file: Path, record: StoredRecord, group: str, kinds: dict[str, ColumnKind]) -> Columns:
    """Return a required group's columns. The optional ones that the record lacks are NaN."""
    added = OPTIONAL_COLUMNS.get(group, {})
    present = {name: kind for name, kind in added.items() if record.is_group(group) and f"{group}/{name}" in record}
    columns = _read_columns(file, record, group, kinds | present)
    rows = len(next(iter(columns.values())))
    return columns | {name: np.full(rows, np.nan) for name in added if name not in present}


def _read_columns(file: Path, record: StoredRecord, group: str, kinds: dict[str, ColumnKind]) -> Columns:
    """Return a group's columns, checked for equal length and converted to the dtypes of the frames."""
    if not record.is_group(group):
        raise _corrupt_record_error(file, f"no group /{group}", "the columns " + ", ".join(kinds))
    columns = {name: _read_array(file, record, f"{group}/{name}", kind, 1) for name, kind in kinds.items()}
    return _check_equal_lengths(file, group, columns)


def _check_equal_lengths(file: Path, group: str, columns: Columns) -> Columns:
    if len(set(map(len, columns.values()))) > 1:
        got = ", ".join(f"{name} {len(column)}" for name, column in columns.items())
        raise _corrupt_record_error(file, f"/{group} has columns of unequal length ({got})", "as many rows in each")
    return columns


def _read_array(file: Path, record: StoredRecord, name: str, kind: ColumnKind, dimensions: int) -> np.ndarray:
    """Return one dataset after checking that it exists and has the expected dimensions and type."""
    values, (kinds, dtype) = record.array(name), _NUMPY_TYPES[kind]
    if values is not None and values.dtype.kind in kinds and values.ndim == dimensions:
        return values if values.dtype == dtype else values.astype(dtype)
    got = f"no dataset /{name}" if values is None else f"/{name} of shape {values.shape} and type {values.dtype}"
    raise _corrupt_record_error(
        file, got, f"a dataset of {dimensions} dimension{'s' * (dimensions > 1)} holding {kind}s"
    )


def _read_structure(file: Path, record: StoredRecord, epoch: np.ndarray) -> Columns:
    """Return the widths, one row for each epoch and layer."""
    widths = _read_array(file, record, "structure/widths", "integer", 2)
    layers = _read_texts(record, "structure/layers")
    rows, columns = widths.shape
    if columns != len(layers) or rows > len(epoch):
        got = f"/structure/widths of shape {widths.shape} with {len(layers)} layers and {len(epoch)} epochs"
        raise _corrupt_record_error(file, got, "[epochs, layers] and one name for each layer")
    return {
        "epoch": np.repeat(epoch[:rows], columns),
        "layer": np.tile(layers, rows),
        "width": widths.ravel(),
    }


def _read_pruning(file: Path, record: StoredRecord, epoch: np.ndarray) -> Columns:
    """Return for each epoch the phase, the digest of all pruning so far, and the number of layers held at one unit."""
    floor = _read_array(file, record, "structure/floor", "integer", 1)
    texts = {name: _read_texts(record, f"structure/{name}") for name in ("phase", "digest")}
    rows = {"floor": len(floor), **{name: len(column) for name, column in texts.items()}}
    if len(set(rows.values())) > 1 or len(floor) > len(epoch):
        got = ", ".join(f"/structure/{name} has {count} rows" for name, count in rows.items())
        raise _corrupt_record_error(
            file, f"{got}, and there are {len(epoch)} epochs", "as many rows in each, one an epoch"
        )
    return {"epoch": epoch[: len(floor)], **texts, "floor": floor}


def _read_sparsity(file: Path, record: StoredRecord) -> Columns:
    """Return the weights that were kept, one row for each level and layer."""
    layers = _read_texts(record, "sparsity/layers")
    epoch, weights = (_read_array(file, record, f"sparsity/{name}", "integer", 1) for name in ("epoch", "weights"))
    tables = {name: _read_array(file, record, f"sparsity/{name}", "integer", 2) for name in ("kept", "live", "guarded")}
    tables["factor"] = _read_array(file, record, "sparsity/factors", "float", 2)
    if {each.shape for each in tables.values()} != {(len(epoch), len(layers))} or len(weights) != len(layers):
        got = f"/sparsity has {len(epoch)} levels and {len(layers)} layers, and datasets of other shapes"
        raise _corrupt_record_error(file, got, "[levels, layers], and one name and size for each layer")
    return {
        "level": np.repeat(np.arange(len(epoch), dtype="int64"), len(layers)),
        "epoch": np.repeat(epoch, len(layers)),
        "layer": np.tile(layers, len(epoch)),
        "weights": np.tile(weights, len(epoch)),
        **{name: table.ravel() for name, table in tables.items()},
    }


def _read_changes(file: Path, record: StoredRecord) -> Columns:
    """Return the config keys that changed when the run was resumed."""
    columns = {name: _read_array(file, record, f"changes/{name}", "integer", 1) for name in ("epoch", "step")}
    columns |= {name: _read_texts(record, f"changes/{name}") for name in ("key", "before", "after")}
    return _check_equal_lengths(file, "changes", columns)


def _read_texts(record: StoredRecord, name: str) -> np.ndarray:
    """Return a column of texts; empty if there is none."""
    column = record.array(name)
    values = [to_python_value(text) for text in column.tolist()] if column is not None and column.ndim == 1 else []
    return np.array(values, dtype=object)


def _read_alrao(file: Path, record: StoredRecord) -> tuple[Columns, Columns]:
    """Return the posterior over output layers, and the lost heads and units, one value per row."""
    posterior = _read_array(file, record, "alrao/posterior", "float", 2)
    columns = {
        name: _read_array(file, record, f"alrao/{name}", "integer", 1) for name in ("step", "heads_lost", "units_lost")
    }
    records, heads = posterior.shape
    for name, column in columns.items():
        if len(column) != records:
            got = f"/alrao/posterior has {records} rows, /alrao/{name} {len(column)}"
            raise _corrupt_record_error(file, got, "as many rows in each")
    heads_of_rows = np.tile(np.arange(heads, dtype="int64"), records)
    return {"step": np.repeat(columns["step"], heads), "head": heads_of_rows, "probability": posterior.ravel()}, columns


def _read_unit_rates(file: Path, record: StoredRecord, group: str) -> Columns:
    """Return a row for each unit of a group that has the learning rates of each layer; none if it is absent."""
    rates = {name: _read_array(file, record, f"{group}/{name}", "float", 1) for name in record.below(group)}
    sizes = [len(rate) for rate in rates.values()]
    return {
        "layer": np.repeat(np.array(list(rates), dtype=object), sizes),
        "unit": np.concatenate([np.arange(size) for size in sizes] or [np.zeros(0, dtype="int64")]),
        "rate": np.concatenate([*rates.values()] or [np.zeros(0)]),
    }


def _corrupt_record_error(file: Path, got: str, allowed: str) -> RecordError:
    """Return the error for a record of a known version with missing or inconsistent content."""
    return RecordError(file, got, allowed, "the file was cut off or changed: copy it again, or run again")
