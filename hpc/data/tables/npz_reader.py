"""Reading of tables, images and other arrays from npz files. Every value is validated.

The array ``x`` holds the inputs, (N, F) or with more axes. The array ``y``, or those that ``data.target`` names, holds
the targets, (N,) or (N, D). Arrays of Python objects are rejected, because unpickling can execute arbitrary code.
"""

import zipfile
import zlib
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from structlearn.hpc.runtime.errors import ConfigError, RunError

Array = npt.NDArray[Any]


class NpzArrays(NamedTuple):
    """The arrays of a file."""

    inputs: Array
    """(N, F) or with more axes, numbers, finite as float32."""
    names: tuple[str, ...]
    """Names of the targets."""
    targets: Array
    """(N, D): float64, finite as float32 or, among several, NaN; as stored unless numbers were requested."""


def read_npz(path: Path, targets: tuple[str, ...] | None, *, numeric: bool) -> NpzArrays:
    """Read an npz file. Arguments and errors are those of ``table_file.read_table``."""
    wanted = ("y",) if targets is None else targets
    arrays = _load_arrays(path, ("x", *wanted))
    inputs = arrays["x"]
    if inputs.ndim < 2:
        raise RunError(f"{path}: x is {inputs.shape}, but (rows, columns) is expected, or more axes; reshape it")
    columns, names = [], []
    for name in wanted:
        target = arrays[name]
        if target.ndim not in {1, 2} or len(target) != len(inputs):
            raise RunError(
                f"{path}: {name} is {target.shape}, but x has {len(inputs)} rows: "
                f"({len(inputs)},) or ({len(inputs)}, targets) is expected"
            )
        if numeric:
            may_be_missing = target.dtype.kind == "f" and (len(wanted) > 1 or target[:1].size > 1)
            _check_finite(path, name, np.where(np.isnan(target), 0, target) if may_be_missing else target)
        columns.append(target.reshape(len(target), -1))
        width = columns[-1].shape[1]
        names += [name] if width == 1 else [f"{name}[{i}]" for i in range(width)]
    values = np.concatenate(columns, axis=1) if columns else np.empty((len(inputs), 0))
    if numeric:
        values = values.astype(np.float64)
    _check_finite(path, "x", inputs)
    return NpzArrays(inputs, tuple(names), values)


def _load_arrays(path: Path, wanted: tuple[str, ...]) -> dict[str, Array]:
    try:
        with path.open("rb") as file, zipfile.ZipFile(file):
            pass  # np.load would try npy, then pickle, on anything else
        with np.load(path, allow_pickle=False) as archive:
            if lacking := [name for name in wanted if name not in archive.files]:
                message = f"{path} has no array {lacking[0]!r}; its arrays are {', '.join(archive.files) or 'none'}"
                if lacking[0] in {"x", "y"}:
                    raise RunError(f"{message}. Save it with numpy.savez(file, x=inputs, y=targets)")
                raise ConfigError(f"data.target: {message}")
            return {name: archive[name] for name in wanted}
    except (zipfile.BadZipFile, zlib.error, OSError, EOFError) as error:
        raise RunError(f"{path}: not a readable npz file ({error}); save it with numpy.savez") from error
    except ValueError as error:  # numpy raises this for Python objects
        raise RunError(
            f"{path}: holds Python objects, not plain arrays ({error}); save arrays of numbers with numpy.savez"
        ) from error


def _check_finite(path: Path, name: str, values: Array) -> None:
    """Raise RunError for a value that is not finite as float32."""
    if values.dtype.kind not in "biuf":
        raise RunError(f"{path}: {name} is of type {values.dtype}, but numbers are needed; convert it")
    if values.dtype.kind != "f":
        return
    with np.errstate(over="ignore"):
        bad = ~np.isfinite(values.astype(np.float32))
    if bad.any():
        position = tuple(np.argwhere(bad)[0].tolist())
        raise RunError(
            f"{path}: {name}{list(position)} is {values[position]}, but a finite float32 is needed; "
            f"fill it in or remove the row"
        )
