"""Tables as datasets: classification into the distinct values of a target column, or regression on target columns.

Classes are found before the split (``target_classes``). Categories and medians are fitted after it, on the training
samples (``column_encoding``). Regression targets keep the file's values here; ``load_dataset`` standardizes them.
"""

import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch

from structlearn.hpc.config.data import Tabular
from structlearn.hpc.data import classes
from structlearn.hpc.data.cells import folded, short
from structlearn.hpc.data.columns import Column, encoded, learnt, spellings
from structlearn.hpc.data.conversion import Reading, UnlabelledError, counted
from structlearn.hpc.data.dataset import Finished, Part, Source
from structlearn.hpc.data.input_types import describe_inputs
from structlearn.hpc.data.names import Layout
from structlearn.hpc.data.tables import Table, read_table
from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.output import say

MOST_BYTES: Final = 8 << 30
"""Memory limit for the one-hot encoding of one categorical column."""


def read(
    config: Tabular,
    files: Mapping[str, Path],
    about: Mapping[str, Any] | None = None,
    *,
    begun: bool = False,
    earlier: Mapping[str, Any] | None = None,
) -> Source:
    """Read one table, or one each for training, test and, if there is one, validation.

    Inputs are float32 (N, C), of which ``Source.finish`` makes those of a network once it is known which samples train
    it; or from npz files also float32 or uint8 with more axes. Targets of a classification are int64 (N,): places in
    the sorted distinct values of the training target (numbers by size; 1 and 1.0 are one class). Those of a regression
    are float64 (N, D).

    Args:
        config: the section ``data``.
        files: as ``structlearn.hpc.config.files.locate`` returns them.
        about: facts about the data that a network was trained on, if the inputs are to be as it takes them.
        begun: whether the run has trained on these data already, so that its classes are not asked about.
        earlier: facts about the data of the weights that a run starts from. If the table has the same input columns,
            they get the same order, categories and fill values.

    Raises:
        ConfigError: there is no such target column, or a file can be read in two ways.
        RunError: a file is damaged or has unsuitable values, or the files do not go together.
    """
    known = Layout.of(about or {})
    reading = Reading.of(config)._replace(plain=about is not None and known is None)
    layout = Layout.of(earlier or {})
    inherited = _tables_like(config, files, layout, reading) if layout else None
    try:
        tables = inherited or _tables(config, files, known, reading)
    except UnlabelledError:
        if not begun or config.missing is not None:
            raise
        tables = _tables(config, files, known, reading._replace(missing=()))  # earlier versions took NA for a class
    first, main = next(iter(tables.items()))
    targets: dict[str, Any]
    if config.task == "regression":
        labels = main.target_names
        targets = {part: np.ascontiguousarray(table.targets) for part, table in tables.items()}
    else:
        scored = tables.values() if about else [main]  # a trained model may know classes that the first file lacks
        labels = tuple(dict.fromkeys(label for table in scored for label in classes.found(table)))
        if about is None:
            told = folded(main.target_names[0]) in map(folded, config.columns.categorical)
            classes.check(main, labels, sure=begun or told)
        targets = {part: classes.numbered(table, labels, main) for part, table in tables.items()}
        labels = classes.as_trained(labels, about["labels"]) if about else labels
    parts = {
        part: Part(torch.from_numpy(as_inputs(table) if known else table.inputs), torch.from_numpy(targets[part]))
        for part, table in tables.items()
    }
    for table in tables.values() if about else ():
        if skipped := table.row_notes():
            say(f"structlearn: {table.path}: {'; '.join(skipped)}", sys.stderr)
    notes = list(main.notes)
    for table in list(tables.values())[1:]:
        notes += [f"{table.path.name}: {note}" for note in table.notes if note not in main.notes]
    if inherited:  # encoded before the split, so that rows are recognized as those that the weights have seen
        made = {part: encoded(table.inputs, table.columns, table.columns) for part, table in tables.items()}
        parts = {part: Part(torch.from_numpy(rows), parts[part].targets) for part, (rows, _) in made.items()}
        if unknown := sum((Counter(each) for _, each in made.values()), Counter[str]()):
            notes.append(f"model.weights has no inputs for some categories in {_where(unknown)}")
        notes += _unused_columns(main.layout, reading)
    path = main.path if first == "all" else main.path.parent
    finish = partial(_finish, path, main.layout, labels, notes, learn=not inherited)
    return Source(parts[first], parts.get("valid"), parts.get("test"), labels, config.task, finish=finish)


def _unused_columns(layout: Layout, reading: Reading) -> list[str]:
    """Return a note on the columns that are left out because the weights were trained without them."""
    named = set(map(folded, (*(column.name for column in layout.columns), *layout.targets, *reading.ignore)))
    unused = [name for name in layout.names if folded(name) not in named]
    return [f"left out {_some(unused)} (model.weights has no inputs for them)"] if unused else []


def as_inputs(table: Table) -> npt.NDArray[Any]:
    """Encode a table that was read with a trained model's schema, and report categories that are new to the model."""
    if not table.columns:
        return table.inputs
    rows, unknown = encoded(table.inputs, table.columns, table.columns)
    if unknown:
        say(f"structlearn: {table.path}: {_unseen(unknown)}", sys.stderr)
    return rows


def _tables(config: Tabular, files: Mapping[str, Path], known: Layout | None, reading: Reading) -> dict[str, Table]:
    """Read the table of each part, the training table first."""
    targets = (config.target,) if isinstance(config.target, str) else config.target or None
    one = partial(read_table, targets=targets, numeric=config.task == "regression", reading=reading)
    first = "train" if "train" in files else "all"
    main = one(files[first], known=known)
    tables = {first: main}
    for part, path in files.items():
        if part != first:
            tables[part] = one(path, known=known or (main.layout if main.columns else None))
            _same_form(main, tables[part])
    return tables


def _tables_like(
    config: Tabular, files: Mapping[str, Path], earlier: Layout, reading: Reading
) -> dict[str, Table] | None:
    """Read the tables with an earlier run's schema; None if the configuration asks for different inputs."""
    try:
        tables = _tables(config, files, earlier, reading)
    except (ConfigError, RunError):  # a column is missing, or holds something else
        return None
    layout = next(iter(tables.values())).layout
    inputs = {folded(column.name) for column in earlier.columns}
    numbers = {folded(column.name) for column in earlier.columns if column.kind != "category"}
    no_inputs = set(map(folded, (*layout.targets, *reading.ignore)))
    if inputs & no_inputs or numbers & set(map(folded, reading.categorical)):
        return None
    others = set(map(folded, layout.names)) - inputs - no_inputs - set(map(folded, earlier.names))
    if others:  # new columns, which may be inputs
        own = next(iter(_tables(config, files, None, reading).values())).columns
        return tables if len(own) <= len(earlier.columns) else None
    return tables


def _same_form(one: Table, other: Table) -> None:
    if (one.inputs.shape[1:], one.inputs.dtype) != (other.inputs.shape[1:], other.inputs.dtype):
        here, there = (f"{each.inputs.dtype} {each.inputs.shape[1:]}" for each in (one, other))
        raise RunError(f"{other.path}: a sample is {there}, but {here} in {one.path}; make both files alike")
    if len(one.target_names) != len(other.target_names):
        raise RunError(
            f"{other.path}: its targets are {_some(other.target_names)}, but those of {one.path} are "
            f"{_some(one.target_names)}; make both files alike"
        )


def _finish(
    path: Path, layout: Layout, labels: Sequence[str], notes: Sequence[str], parts: Sequence[Part], *, learn: bool
) -> Finished:
    """Encode the parts as model inputs. With ``learn``, the encoding is first fitted to the training samples."""
    details: dict[str, Any] = {} if learn else layout.about()
    if not layout.columns:
        details |= describe_inputs(parts[0].inputs)
    if learn and layout.columns:
        columns = learnt(layout.columns, parts[0].inputs.numpy())
        widest = max(columns, key=lambda column: len(column.values))
        if (size := 4 * len(widest.values) * sum(map(len, parts))) > MOST_BYTES:
            raise ConfigError(
                f"data.columns: an input for each of the {len(widest.values):,} values of {widest.name!r} takes "
                f"{size / 2**30:.1f} GiB, and at most {MOST_BYTES >> 30} are allowed; name it in data.columns.ignore"
            )
        made = [encoded(part.inputs.numpy(), layout.columns, columns) for part in parts]
        parts = [Part(torch.from_numpy(rows), part.targets) for (rows, _), part in zip(made, parts, strict=True)]
        notes = [*notes, *_told(columns, sum((Counter(unknown) for _, unknown in made), Counter[str]()))]
        details = layout._replace(columns=columns).about()
    words = [labels, *(column.values for column in layout.columns if column.values)]
    alike = [group for values in words for group in spellings(values).values() if len(group) > 1]
    notes = [*notes, *(f"{short(one)} and {short(other)} count as two values" for one, other, *_ in alike[:3])]
    return Finished(parts, details, ("; ".join([f"{path}: {_summary(layout, labels, parts)}", *notes]),))


def _told(columns: Sequence[Column], unknown: Mapping[str, int]) -> list[str]:
    """Return notes on how the columns that are not plain numbers were encoded."""
    notes = []
    for kind, text in (("category", "a column for each value of"), ("date", "days for")):
        if names := [column.name for column in columns if column.kind == kind]:
            notes.append(f"{text} {_some(names)}")
    if names := [column.name for column in columns if column.flag]:
        notes.append(f"missing cells in {_some(names)}")
    return [*notes, _unseen(unknown)] if unknown else notes


def _unseen(unknown: Mapping[str, int]) -> str:
    return f"values that no training sample has in {_where(unknown)}"


def _where(unknown: Mapping[str, int]) -> str:
    return _some([f"{name} ({counted(rows, 'row')})" for name, rows in unknown.items()])


def _summary(layout: Layout, labels: Sequence[str], parts: Sequence[Part]) -> str:
    """Summarize how a table was interpreted."""
    shape = tuple(parts[0].inputs.shape[1:])
    inputs = counted(shape[0], "input") if len(shape) == 1 else f"inputs {shape}"
    names = [f"column {name}" if name.isdecimal() else _some([name]) for name in layout.targets]
    if parts[0].targets.is_floating_point():
        values = torch.cat([part.targets for part in parts]).T
        ranges = [f"{name} from {each.min():g} to {each.max():g}" for name, each in zip(names, values, strict=True)]
        learns = f"predicts {_some(ranges, 100)}"
    else:
        learns = f"{names[0]} has {len(labels)} classes ({_some(labels)})"
    return f"{counted(sum(map(len, parts)), 'row')}, {inputs}, {learns}"


def _some(names: Sequence[str], longest: int = 40) -> str:
    """Join the first few names on one line."""
    shown = [name if name.isprintable() else repr(name) for name in names[:5]]
    more = f", ... ({len(names)})" if len(names) > 5 else ""
    return ", ".join(name if len(name) <= longest else f"{name[:longest]}..." for name in shown) + more
