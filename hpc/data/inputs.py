"""Inputs without targets for a trained model's predictions, from files or arrays."""

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pandas as pd
import torch

from structlearn.hpc.config.data import DataConfig, TextFiles
from structlearn.hpc.config.files import is_table
from structlearn.hpc.config.images import ImageFolders
from structlearn.hpc.data import arrays, frames
from structlearn.hpc.data.columns import Column
from structlearn.hpc.data.conversion import Reading, counted
from structlearn.hpc.data.dataset import Part, Samples
from structlearn.hpc.data.input_types import input_converter
from structlearn.hpc.data.names import Layout
from structlearn.hpc.data.tables import Table, of_frame, read_table
from structlearn.hpc.data.tabular import as_inputs
from structlearn.hpc.errors import ConfigError
from structlearn.hpc.output import say


class Inputs(NamedTuple):
    """Samples whose targets are not known."""

    samples: Samples
    """The samples; their targets are zeros."""
    names: npt.NDArray[Any]
    """The name of each sample: the path of an image, or else its index."""


def read(given: Any, config: DataConfig, about: dict[str, Any]) -> Inputs:
    """Read inputs in the form that a run's model was trained on, not yet normalized.

    Args:
        given: the path of a table, an image, a folder of images or a packed file; an array; or a pandas DataFrame,
            whose columns are matched by name.
        config: the run's ``data`` section.
        metadata: the metadata of the run's training data.

    Raises:
        ConfigError: the path does not exist, or the samples have the wrong shape.
        RunError: a file is damaged.
    """
    known, names = Layout.of(about), about.get("input_names", ())
    reading = Reading.of(config)._replace(plain=known is None, every_row=True)
    if not isinstance(given, str | Path):
        given = arrays.select_columns(_as_frame(given), names, "the inputs")
        return _in_memory(_table_inputs(given, known, reading) if known else given, "the inputs", config, about)
    if names:
        known = Layout(tuple(map(Column, names)), units=False)
    path = Path(given).expanduser()
    if not path.exists():
        raise ConfigError(f"{path}: there is no such file or folder; give a table, an image or a folder of images")
    if is_table(path) or (path.is_file() and known):
        table = read_table(path, (), numeric=False, known=known, reading=reading)
        return _in_memory(_encoded(table), f"{path}: the samples", config, about)
    if isinstance(config, ImageFolders):
        return _images(path, config, about)
    raise ConfigError(
        f"{path}: this network takes samples of the form {tuple(about['input_shape'])}; give them as rows of a .csv "
        f"file, or as the array x of an .npz file"
    )


def _encoded(table: Table) -> npt.NDArray[Any]:
    """Encode the rows of a table as model inputs, and report skipped lines and empty rows."""
    notes = table.row_notes()
    if table.columns and (empty := int(np.isnan(table.inputs).all(axis=1).sum())):
        notes.append(f"{counted(empty, 'row')} without any value, predicted as for missing cells")
    if notes:
        say(f"structlearn: {table.path}: {'; '.join(notes)}", sys.stderr)
    return as_inputs(table)


def _table_inputs(given: Any, known: Layout, reading: Reading) -> Any:
    """Return the inputs of a table's model from a frame, from rows of cells, or from an array of its encoded inputs."""
    if not isinstance(given, pd.DataFrame):
        minus = np.array([0.0 if i else each.minus for each in known.columns for i in range(len(each.inputs()))])
        try:
            values = arrays.array(given, "the inputs")
        except ConfigError:  # cells of several types, or no table
            values = np.asarray(given, dtype=None if hasattr(given, "dtype") else object)
        values = values[:, None] if values.ndim == 1 else values
        if values.dtype.kind in "biuf" and values.shape[1:] == minus.shape:
            return values - minus if minus.any() else values
        if values.shape[1:] != (len(known.columns),):
            return given
        given = pd.DataFrame(values, columns=[column.name for column in known.columns]).infer_objects()
    return _encoded(of_frame("the inputs", frames.of(given), (), numeric=False, known=known, reading=reading))


def _as_frame(given: Any) -> Any:
    """Convert records, dicts of columns and structured arrays to a DataFrame. Other values pass through."""
    records = isinstance(given, list | tuple) and bool(given) and isinstance(given[0], Mapping)
    if records or isinstance(given, Mapping) or getattr(getattr(given, "dtype", None), "names", None):
        try:
            return pd.DataFrame(given)
        except (TypeError, ValueError) as error:
            raise ConfigError(f"the inputs are no table ({error}); give one value for each row and column") from None
    return given


def _in_memory(values: Any, what: str, config: DataConfig, about: dict[str, Any]) -> Inputs:
    inputs = arrays.inputs(values, what)
    wanted = tuple(about["input_shape"])
    if tuple(inputs.shape[1:]) != wanted:
        raise ConfigError(
            f"{what} are {tuple(inputs.shape)}, but the network takes (samples, {', '.join(map(str, wanted))}); give "
            f"all inputs that it was trained on, and no targets"
        )
    if not len(inputs):
        raise ConfigError(f"{what} are none; give one or more")
    inputs = input_converter(inputs, config, about, what)(inputs)
    if isinstance(config, TextFiles) and (bad := (inputs < 0) | (inputs >= about["outputs"])).any():
        raise ConfigError(
            f"{what} have {int(inputs[bad][0])} at {bad.nonzero()[0].tolist()}, but the characters of the training are "
            f"numbered from 0 to {about['outputs'] - 1}; number them as in training"
        )
    return Inputs(Part(inputs, torch.zeros(len(inputs), dtype=torch.int64)), np.arange(len(inputs)))


def _images(path: Path, config: ImageFolders, about: dict[str, Any]) -> Inputs:
    """Return an image, all images below a folder, or those of a packed file, and report files that are left out."""
    from structlearn.hpc.data.images import read_unlabelled

    items, notes = read_unlabelled(path, config, about)
    for note in notes:
        say(f"structlearn: {note}", sys.stderr)
    return Inputs(items, np.array([items.source.listing.name(number) for number in range(len(items))]))
