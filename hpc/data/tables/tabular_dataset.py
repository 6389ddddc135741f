"""Tables as datasets: classification into the distinct values of a target column, or prediction of target columns.

Classes are found before the split (``target_classes``). Categories and medians are fitted after it, on the training
samples (``column_encoding``). Regression targets keep the file's values here; ``load_dataset`` standardizes them.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch

from structlearn.hpc.config.sections.data import Tabular
from structlearn.hpc.data.dataset import EncodedParts, RawDataset, TensorSamples
from structlearn.hpc.data.input_conversion import describe_inputs
from structlearn.hpc.data.multilabel_targets import check_labels_vary, multilabel_targets
from structlearn.hpc.data.prior_training import NO_PRIOR_TRAINING, PriorTraining
from structlearn.hpc.data.split_facts import MISSING_TARGETS_KEY, ROW_NUMBERS_KEY
from structlearn.hpc.data.tables.cells import fold_spelling, is_missing, quote_short
from structlearn.hpc.data.tables.column_encoding import Column, encode_rows, fit_columns, group_spellings
from structlearn.hpc.data.tables.column_roles import TableSchema, format_names
from structlearn.hpc.data.tables.frame_converter import TableOptions
from structlearn.hpc.data.tables.header_detection import NO_HEADER
from structlearn.hpc.data.tables.table_file import Table, read_table
from structlearn.hpc.data.tables.target_classes import (
    check_classes,
    class_indices,
    distinct_classes,
    spell_as_trained,
)
from structlearn.hpc.runtime.console import format_count, print_notice
from structlearn.hpc.runtime.errors import ConfigError, RunError

MAX_ONE_HOT_BYTES: Final = 8 << 30
"""Memory limit for the one-hot encoding of one categorical column."""


def read_tabular(config: Tabular, files: Mapping[str, Path], prior: PriorTraining = NO_PRIOR_TRAINING) -> RawDataset:
    """Read one table, or one each for training, test and optionally validation.

    Inputs are float32 (N, C), which ``RawDataset.finish`` encodes once the training samples are known. From npz files
    they may also be float32 or uint8 with more axes. Classification targets are int64 (N,): indices into the sorted
    distinct values of the training target (numbers sort by size; 1 and 1.0 are one class). Regression targets are
    float64 (N, D), and multi-label targets float32 (N, K).

    Args:
        config: the ``data`` section.
        files: the path of each part's file.
        prior: the model's prior training. If the table has the input columns of its weights or its teacher, they get
            the same order, categories and fill values.

    Raises:
        ConfigError: the target column does not exist, or a file is ambiguous.
        RunError: a file is damaged or has unsuitable values, or the files do not match each other.
    """
    known = TableSchema.from_metadata(prior.evaluated or {})
    options = TableOptions.from_config(config, prior.evaluated or prior.recorded)
    options = options._replace(plain=prior.evaluated is not None and known is None)
    if config.task == "classification" and config.missing is None and config.unlabelled == "refuse":
        options = options._replace(trained_marks=frozenset(filter(is_missing, prior.classes)))
    if prior.resumed:
        options = options._replace(new_categories="allow")
    began_with_whole_rows = bool(prior.recorded and MISSING_TARGETS_KEY not in prior.recorded)
    options = options._replace(needs_all_targets=began_with_whole_rows and config.unlabelled == "drop")
    if begun := TableSchema.from_metadata(prior.recorded or {}):
        options = options._replace(keep=[*options.keep, *(column.name for column in begun.columns)])
    if prior.evaluated is None:
        options = options._replace(group=config.columns.group)
    pretrained = TableSchema.from_metadata(prior.sources[0].metadata) if prior.sources else None
    inherited = _read_tables_like(config, files, pretrained, options) if pretrained else None
    tables = inherited or _read_tables(config, files, known, options)
    first, main = next(iter(tables.items()))
    labels, targets = _table_targets(config, tables, prior)
    inputs = {part: encode_table(table) if known else table.inputs for part, table in tables.items()}
    for table in tables.values() if prior.evaluated else ():
        if skipped := table.row_notes():
            print_notice(f"{table.path}: {'; '.join(skipped)}")
    missing = sum(int(_missing_cells(table).sum()) for table in tables.values())
    notes = list(main.notes)
    notes += [f"ignores {format_count(missing, 'missing target')}"] if missing else []
    for table in list(tables.values())[1:]:
        notes += [f"{table.path.name}: {note}" for note in table.notes if note not in main.notes]
    if inherited:  # encoded before the split, so that rows are recognized as those that the weights have seen
        encodings = {part: encode_rows(table.inputs, table.columns, table.columns) for part, table in tables.items()}
        inputs = {part: rows for part, (rows, _) in encodings.items()}
        if unknown := sum((Counter(each) for _, each in encodings.values()), Counter[str]()):
            notes.append(f"{prior.sources[0].key} has no inputs for some categories in {_format_row_counts(unknown)}")
        notes += _unused_columns(main.layout, options, prior.sources[0].key)
    parts = {part: TensorSamples(torch.from_numpy(inputs[part]), torch.from_numpy(targets[part])) for part in tables}
    path = main.path if first == "all" else main.path.parent
    finish = partial(_encode_parts, path, main.layout, labels, notes, learn=not inherited)
    valid, test, chosen = parts.get("valid"), parts.get("test"), _detected_options(main)
    details: dict[str, Any] = {"default_decimal": options.default_decimal} if options.default_decimal else {}
    details |= {ROW_NUMBERS_KEY: True} if main.has_row_numbers else {}
    details |= {MISSING_TARGETS_KEY: True} if missing else {}
    return RawDataset(
        parts[first], valid, test, labels, config.task, (), details, finish=finish, chosen=chosen, groups=main.groups
    )


def _detected_options(table: Table) -> dict[str, Any]:
    """Return how a table was read, by the keys of the section."""
    targets = table.target_names
    found: dict[str, Any] = {"target": targets[0] if len(targets) == 1 else list(targets)}
    if table.path.suffix.lower() != ".npz":
        found["header"] = NO_HEADER not in table.notes
    if table.layout.decimal is not None:
        found["decimal"] = table.layout.decimal
    day_first = {column.name: column.form == "day" for column in table.columns if column.form in {"day", "month"}}
    if day_first:
        found["day_first"] = all(day_first.values()) if len(set(day_first.values())) == 1 else day_first
    return found


def _table_targets(
    config: Tabular, tables: Mapping[str, Table], prior: PriorTraining
) -> tuple[tuple[str, ...], dict[str, npt.NDArray[Any]]]:
    """Return the names of the outputs, and the targets of each part."""
    main = next(iter(tables.values()))
    if prior.evaluated is None and (is_empty := _missing_cells(main).all(0)).any():
        name = main.target_names[int(is_empty.argmax())]
        raise RunError(f"{main.path}: the target {name!r} is missing in every row; leave it out of data.target")
    if config.task == "regression":
        return main.target_names, {part: np.ascontiguousarray(table.targets) for part, table in tables.items()}
    if config.task == "multilabel":
        return main.target_names, _label_columns(config, tables, scoring=prior.evaluated is not None)
    # A trained model may know classes that the first file lacks.
    scored = tables.values() if prior.evaluated else [main]
    labels = tuple(dict.fromkeys(label for table in scored for label in distinct_classes(table)))
    if prior.evaluated is None:
        declared = fold_spelling(main.target_names[0]) in map(fold_spelling, config.columns.categorical)
        check_classes(main, labels, sure=prior.resumed or declared)
    targets = {part: class_indices(table, labels, main) for part, table in tables.items()}
    return spell_as_trained(labels, prior.evaluated["labels"]) if prior.evaluated else labels, targets


def _missing_cells(table: Table) -> npt.NDArray[np.bool_]:
    """Return a mask of a table's missing targets, (rows, targets). No class is missing."""
    return np.isnan(table.targets) if isinstance(table.targets, np.ndarray) else np.zeros((1, 1), np.bool_)


def _label_columns(config: Tabular, tables: Mapping[str, Table], *, scoring: bool) -> dict[str, npt.NDArray[Any]]:
    """Return the multi-label targets of each part."""
    found: dict[str, npt.NDArray[Any]] = {}
    for part, table in tables.items():
        if config.target is None and not scoring and table.path.suffix.lower() != ".npz":
            raise ConfigError(  # by default all labels but the last would be inputs
                f"data.target: data.task: multilabel needs the names of the label columns, as a list; those of "
                f"{table.path} are {format_names(table.layout.names)}"
            )
        assert isinstance(table.targets, np.ndarray)
        flags = multilabel_targets(table.targets, f"{table.path}: the targets", table.target_names)
        if not found and not scoring:
            check_labels_vary(flags, f"{table.path}: the targets")
        found[part] = flags.numpy()
    return found


def _unused_columns(layout: TableSchema, options: TableOptions, key: str) -> list[str]:
    """Return a note on the columns that are left out because the model under `key` was trained without them."""
    named = set(map(fold_spelling, (*(column.name for column in layout.columns), *layout.targets, *options.ignore)))
    unused = [name for name in layout.names if fold_spelling(name) not in named]
    return [f"left out {_format_first(unused)} ({key} has no inputs for them)"] if unused else []


def encode_table(table: Table) -> npt.NDArray[Any]:
    """Encode a table that was read with a trained model's schema, and report categories that are new to the model."""
    if not table.columns:
        return table.inputs
    rows, unknown = encode_rows(table.inputs, table.columns, table.columns)
    if unknown:
        print_notice(f"{table.path}: {_unseen_values_note(unknown)}")
    return rows


def _read_tables(
    config: Tabular, files: Mapping[str, Path], known: TableSchema | None, options: TableOptions
) -> dict[str, Table]:
    """Read the table of each part, the training table first."""
    first = "train" if "train" in files else "all"
    main = _read_part(config, files[first], known, options)
    tables, options = {first: main}, options._replace(group=None)
    for part, path in files.items():
        if part != first:
            tables[part] = _read_part(config, path, known or (main.layout if main.columns else None), options)
            _check_same_form(main, tables[part])
    return tables


def _read_part(config: Tabular, path: Path, known: TableSchema | None, options: TableOptions) -> Table:
    targets = (config.target,) if isinstance(config.target, str) else config.target or None
    return read_table(path, targets, numeric=config.task != "classification", known=known, options=options)


def _read_tables_like(
    config: Tabular, files: Mapping[str, Path], earlier: TableSchema, options: TableOptions
) -> dict[str, Table] | None:
    """Read the tables with an earlier run's schema; None if the configuration asks for different inputs."""
    try:
        tables = _read_tables(config, files, earlier, options._replace(new_categories="allow"))
    except ConfigError, RunError:  # a column is missing, or holds something else
        return None
    layout = next(iter(tables.values())).layout
    inputs = {fold_spelling(column.name) for column in earlier.columns}
    numbers = {fold_spelling(column.name) for column in earlier.columns if column.kind != "category"}
    no_inputs = set(map(fold_spelling, (*layout.targets, *options.ignore)))
    if inputs & no_inputs or numbers & set(map(fold_spelling, options.categorical)):
        return None
    others = set(map(fold_spelling, layout.names)) - inputs - no_inputs - set(map(fold_spelling, earlier.names))
    if others:  # new columns, which may be inputs
        inferred = next(iter(_read_tables(config, files, None, options).values())).columns
        return tables if len(inferred) <= len(earlier.columns) else None
    return tables


def _check_same_form(one: Table, other: Table) -> None:
    if (one.inputs.shape[1:], one.inputs.dtype) != (other.inputs.shape[1:], other.inputs.dtype):
        here, there = (f"{each.inputs.dtype} {each.inputs.shape[1:]}" for each in (one, other))
        raise RunError(f"{other.path}: a sample is {there}, but {here} in {one.path}; make both files alike")
    if len(one.target_names) != len(other.target_names):
        raise RunError(
            f"{other.path}: its targets are {_format_first(other.target_names)}, but those of {one.path} are "
            f"{_format_first(one.target_names)}; make both files alike"
        )


def _encode_parts(
    path: Path,
    layout: TableSchema,
    labels: Sequence[str],
    notes: Sequence[str],
    parts: Sequence[TensorSamples],
    *,
    learn: bool,
) -> EncodedParts:
    """Encode the parts as model inputs. With ``learn``, the encoding is first fitted to the training samples."""
    details: dict[str, Any] = {} if learn else layout.to_metadata()
    if not layout.columns:
        details |= describe_inputs(parts[0].inputs)
    if learn and layout.columns:
        columns = fit_columns(layout.columns, parts[0].inputs[:].numpy())
        widest = max(columns, key=lambda column: len(column.values))
        if (size := 4 * len(widest.values) * sum(map(len, parts))) > MAX_ONE_HOT_BYTES:
            raise ConfigError(
                f"data.columns: an input for each of the {len(widest.values):,} values of {widest.name!r} takes "
                f"{size / 2**30:.1f} GiB, and at most {MAX_ONE_HOT_BYTES >> 30} are allowed; name it in "
                f"data.columns.ignore"
            )
        encodings = [encode_rows(part.inputs[:].numpy(), layout.columns, columns) for part in parts]
        parts = [
            TensorSamples(torch.from_numpy(rows), part.targets)
            for (rows, _), part in zip(encodings, parts, strict=True)
        ]
        notes = [*notes, *_encoding_notes(columns, sum((Counter(unknown) for _, unknown in encodings), Counter[str]()))]
        details = layout._replace(columns=columns).to_metadata()
    alike = [group for column in layout.columns for group in group_spellings(column.values).values() if len(group) > 1]
    notes = [
        *notes,
        *(f"{quote_short(one)} and {quote_short(other)} count as two values" for one, other, *_ in alike[:3]),
    ]
    return EncodedParts(parts, details, ("; ".join([f"{path}: {_summarize_table(layout, labels, parts)}", *notes]),))


def _encoding_notes(columns: Sequence[Column], unknown: Mapping[str, int]) -> list[str]:
    """Return notes on how the columns that are not plain numbers were encoded."""
    notes = []
    for kind, text in (("category", "a column for each value of"), ("date", "days for")):
        if names := [column.name for column in columns if column.kind == kind]:
            notes.append(f"{text} {_format_first(names)}")
    if names := [column.name for column in columns if column.flag]:
        notes.append(f"missing cells in {_format_first(names)}")
    return [*notes, _unseen_values_note(unknown)] if unknown else notes


def _unseen_values_note(unknown: Mapping[str, int]) -> str:
    return f"values that no training sample has in {_format_row_counts(unknown)}"


def _format_row_counts(unknown: Mapping[str, int]) -> str:
    return _format_first([f"{name} ({format_count(rows, 'row')})" for name, rows in unknown.items()])


def _summarize_table(layout: TableSchema, labels: Sequence[str], parts: Sequence[TensorSamples]) -> str:
    """Summarize how a table was interpreted."""
    shape = tuple(parts[0].inputs.shape[1:])
    inputs = format_count(shape[0], "input") if len(shape) == 1 else f"inputs {shape}"
    names = [f"column {name}" if name.isdecimal() else _format_first([name]) for name in layout.targets]
    if parts[0].targets.dtype == torch.float32:  # those of a regression are float64
        learns = f"predicts {format_count(len(labels), 'label')} ({_format_first(names)})"
    elif parts[0].targets.dtype.is_floating_point:
        values = [each[~each.isnan()] for each in torch.cat([part.targets[:] for part in parts]).T]
        ranges = [
            f"{name} from {each.min():g} to {each.max():g}" if len(each) else name
            for name, each in zip(names, values, strict=True)
        ]
        learns = f"predicts {_format_first(ranges, 100)}"
    else:
        learns = f"{names[0]} has {len(labels)} classes ({_format_first(labels)})"
    return f"{format_count(sum(map(len, parts)), 'row')}, {inputs}, {learns}"


def _format_first(names: Sequence[str], longest: int = 40) -> str:
    """Join the first few names on one line."""
    shown = [name if name.isprintable() else repr(name) for name in names[:5]]
    more = f", ... ({len(names)})" if len(names) > 5 else ""
    return ", ".join(name if len(name) <= longest else f"{name[:longest]}..." for name in shown) + more
