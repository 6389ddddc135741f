"""Predictions as csv and npz files, written batch by batch so that they are never all in memory.

## Predictions

`structlearn predict` writes the arrays that `structlearn.predict` returns, with a row for each sample. An `.npz` file
has them by name, and `outputs` with the names of the classes or targets.

In a csv file, an array with two axes has a column `ARRAY.NAME` for each class, target or position. Arrays with more
axes need `.npz`. Numbers have ten digits, and text that looks like a formula gets a leading apostrophe.

Rows of different lengths are padded with empty text, NaN, -100, or 0 for unsigned integers.
"""

import csv
import io
import re
import shutil
import zipfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from itertools import chain
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, BinaryIO, Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numpy.lib import format as npy

from structlearn.hpc.locks.atomic_write import open_atomically
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.regularizers.label_smoothing import IGNORE_INDEX

Arrays = dict[str, npt.NDArray[Any]]
FORMULA_PATTERN: Final = re.compile(r"(?![-+](?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?\Z)(?:\s*[=+\-@]|[\t\r])", re.ASCII)
"""Matches non-numeric text that spreadsheets treat as a formula. ``analysis`` has the same pattern."""
_MAX_CELLS_IN_MEMORY: Final = 1 << 16
"""Maximum number of cells held as Python objects while a csv file is written."""


class PredictionBatches(NamedTuple):
    """Predictions in batches, which can be read once."""

    samples: int
    """Number of rows in all batches together."""
    outputs: npt.NDArray[Any]
    """Names of the classes or targets."""
    batches: Iterable[Arrays]
    """Arrays with a row for each sample of a batch."""

    def concatenate(self) -> Arrays:
        """Return all batches concatenated, plus `outputs`."""
        predictions: Arrays = {}
        start = 0
        for batch in self.batches:
            rows = slice(start, start := start + len(next(iter(batch.values()))))
            for key, values in batch.items():
                if key not in predictions:
                    predictions[key] = np.empty((self.samples, *values.shape[1:]), values.dtype)
                predictions[key][rows] = values
        return predictions | {"outputs": self.outputs}


def pad_batches(batches: Iterable[Arrays]) -> Iterator[Arrays]:
    """Yield batches whose arrays are padded at the end of each axis to the largest size of all batches.

    They wait in a temporary file until that size is known. The padding is empty text, nan, -100 or, without a sign, 0.

    Raises:
        RunError: the batches differ in their arrays, or in their numbers of axes.
    """
    forms: dict[str, tuple[npt.NDArray[np.int64], np.dtype[Any]]] = {}
    count = 0
    with TemporaryFile() as file:
        for batch in batches:
            forms = forms or {key: (np.array(each.shape), each.dtype) for key, each in batch.items()}
            if {key: each.ndim for key, each in batch.items()} != {key: len(each[0]) for key, each in forms.items()}:
                raise RunError("the predictions of two batches differ in their names or axes; return one form for all")
            for key, (shape, dtype) in forms.items():
                forms[key] = np.maximum(shape, batch[key].shape), np.promote_types(dtype, batch[key].dtype)
                npy.write_array(file, batch[key], allow_pickle=False)
            count += 1
        file.seek(0)
        for _ in range(count):
            yield {key: _pad(npy.read_array(file, allow_pickle=False), *form) for key, form in forms.items()}


def _pad(values: npt.NDArray[Any], shape: npt.NDArray[np.int64], dtype: np.dtype[Any]) -> npt.NDArray[Any]:
    padded = np.full((len(values), *shape[1:]), {"U": "", "f": np.nan, "i": IGNORE_INDEX}.get(dtype.kind, 0), dtype)
    padded[tuple(map(slice, values.shape))] = values
    return padded


def write_batches(predictions: PredictionBatches, out: Path) -> None:
    """Write predictions as .npz, or else as csv. On an error, an existing file is left unchanged.

    Raises:
        ConfigError: an array has too many axes for a csv file.
        RunError: the file cannot be written.
    """
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        with open_atomically(out) as file:
            (_write_npz if out.suffix.lower() == ".npz" else _write_csv)(predictions, file)
    except OSError as error:
        raise RunError(f"{out} cannot be written ({error.strerror or error}); choose another --out") from None


def _write_npz(predictions: PredictionBatches, file: BinaryIO) -> None:
    """Write the probabilities while they are computed. The other arrays wait in temporary files."""
    batches = iter(predictions.batches)
    first = next(batches)
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive, ExitStack() as stack:
        waiting = {key: stack.enter_context(TemporaryFile()) for key in first if key != "probabilities"}
        with ExitStack() as member:
            files = {
                key: waiting.get(key) or member.enter_context(archive.open(f"{key}.npy", "w", force_zip64=True))
                for key in first
            }
            for key, values in first.items():
                shape = (predictions.samples, *values.shape[1:])
                form = {**npy.header_data_from_array_1_0(values), "fortran_order": False, "shape": shape}
                npy.write_array_header_1_0(files[key], form)
            for batch in chain([first], batches):
                for key, values in batch.items():
                    files[key].write(values.astype(first[key].dtype, copy=False).tobytes())
        for key, source in waiting.items():
            source.seek(0)
            with archive.open(f"{key}.npy", "w", force_zip64=True) as target:
                shutil.copyfileobj(source, target)
        with archive.open("outputs.npy", "w", force_zip64=True) as target:
            npy.write_array(target, predictions.outputs, allow_pickle=False)


def _write_csv(predictions: PredictionBatches, file: BinaryIO) -> None:
    """Write a column for each array, or for each class, target or position of one with two axes."""
    names: list[str] = []
    for batch in predictions.batches:
        if not names:
            names = list(_column_names(batch, predictions.outputs.tolist()))
            file.write(_csv_lines([map(_format_cell, names)]))
        arrays, step = (
            [values.reshape(len(values), -1) for values in batch.values()],
            1 + _MAX_CELLS_IN_MEMORY // len(names),
        )
        for top in range(0, len(arrays[0]), step):
            columns = [_format_column(column) for values in arrays for column in values[top : top + step].T]
            file.write(_csv_lines(zip(*columns, strict=True)))


def _csv_lines(rows: Iterable[Iterable[Any]]) -> bytes:
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(rows)
    return text.getvalue().encode()


def _column_names(batch: Arrays, outputs: list[str]) -> Iterator[str]:
    for key, values in batch.items():
        if values.ndim == 1:
            yield key
        elif values.ndim == 2:
            of_outputs = key == "probabilities" or "prediction" in batch
            names = outputs if of_outputs and len(outputs) == values.shape[1] else range(values.shape[1])
            yield from (f"{key}.{name}" for name in names)
        else:
            raise ConfigError(
                f"--out: {key} is {values.shape[1:]} for each sample, which no csv file has; give a file .npz"
            )


def _format_column(column: npt.NDArray[Any]) -> Iterable[Any]:
    """Return :func:`_format_cell` of each value, without a call of it for each."""
    values = column.tolist()
    if column.dtype.kind == "f":
        return map("%.10g".__mod__, values)
    if column.dtype.kind == "U":
        return map({text: _format_cell(text) for text in set(values)}.__getitem__, values)
    return values if column.dtype.kind in "iub" else map(_format_cell, values)


def _format_cell(value: Any) -> Any:
    """Format a cell. Text that looks like a formula gets a leading apostrophe, so that it stays text."""
    if isinstance(value, float):
        return f"{value:.10g}"
    if not isinstance(value, str):
        return value
    text = value.replace("\r\n", "\n").replace("\r", "\n")  # csv may leave \r without quotes, where it begins a row
    return f"'{text}" if FORMULA_PATTERN.match(value) else text
