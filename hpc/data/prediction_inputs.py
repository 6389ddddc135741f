"""Inputs without targets for a trained model's predictions, from files or arrays."""

from collections.abc import Mapping, Sized
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pandas as pd
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset

from structlearn.hpc.config.data_files.channel_axis import channels_first_shape
from structlearn.hpc.config.data_files.image_roots import is_pattern
from structlearn.hpc.config.data_files.locate import is_table
from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.data.channels_first import choose_channels, to_channels_first
from structlearn.hpc.data.conversions import Conversions
from structlearn.hpc.data.custom import arrays
from structlearn.hpc.data.dataset import Samples, TensorSamples
from structlearn.hpc.data.image_preprocessing import sample_shape
from structlearn.hpc.data.input_conversion import input_converter
from structlearn.hpc.data.other_shapes import check_given_inputs
from structlearn.hpc.data.tables import csv_parquet_reader
from structlearn.hpc.data.tables.column_encoding import Column
from structlearn.hpc.data.tables.column_roles import TableSchema
from structlearn.hpc.data.tables.frame_converter import TableOptions
from structlearn.hpc.data.tables.table_file import Table, read_table, table_from_frame
from structlearn.hpc.data.tables.tabular_dataset import encode_table
from structlearn.hpc.data.trees.collate import array_to_tensor
from structlearn.hpc.runtime.console import format_count, print_notice
from structlearn.hpc.runtime.errors import ConfigError


class PredictionInputs(NamedTuple):
    """Samples whose targets are not known."""

    samples: Samples
    """The samples; their targets are zeros."""
    names: npt.NDArray[Any]
    """The name of each sample: the path of an image, or else its index."""


def read_prediction_inputs(
    given: Any, config: DataConfig, metadata: dict[str, Any], encoding: str | None = None
) -> PredictionInputs:
    """Read inputs in the form that a run's model was trained on, not yet normalized.

    Args:
        given: the path of a table, an image, a folder of images, tar shards or a packed file; an array; or a pandas
            DataFrame, whose columns are matched by name.
        config: the run's ``data`` section.
        metadata: the metadata of the run's training data.
        encoding: that of a table, for a section without this key; None: UTF-8.

    Raises:
        ConfigError: the path does not exist, or the samples have a shape that no such model can take.
        RunError: a file is damaged.
    """
    known, names = TableSchema.from_metadata(metadata), metadata.get("input_names", ())
    options = TableOptions.from_config(config, metadata)._replace(plain=known is None, every_row=True)
    options = options._replace(encoding=options.encoding or encoding or "utf-8")
    if not isinstance(given, str | Path):
        given = _without_targets(given, sample_shape(metadata))
        given = arrays.select_columns(_as_frame(given), names, "the inputs")
        return _tensor_inputs(_table_inputs(given, known, options) if known else given, "the inputs", config, metadata)
    if names:
        known = TableSchema(tuple(map(Column, names)), units=False)
    path = Path(given).expanduser()
    if isinstance(config, ImageFolders) and (is_pattern(path) or (path.exists() and path.suffix.lower() != ".npz")):
        return _image_inputs(path, config, metadata)
    if not path.exists():
        raise ConfigError(f"{path}: there is no such file or folder; give a table, an image or a folder of images")
    if is_table(path) or (path.is_file() and known):
        table = read_table(path, (), numeric=False, known=known, options=options)
        return _tensor_inputs(_encode_table(table), f"{path}: the samples", config, metadata)
    raise ConfigError(
        f"{path}: this network takes samples of the form {sample_shape(metadata)}; give them as rows of a .csv "
        f"file, or as the array x of an .npz file"
    )


def _encode_table(table: Table) -> npt.NDArray[Any]:
    """Encode the rows of a table as model inputs, and report skipped lines and empty rows."""
    notes = table.row_notes()
    if table.columns and (empty := int(np.isnan(table.inputs).all(axis=1).sum())):
        notes.append(f"{format_count(empty, 'row')} without any value, predicted as for missing cells")
    if notes:
        print_notice(f"{table.path}: {'; '.join(notes)}")
    return encode_table(table)


def _table_inputs(given: Any, known: TableSchema, options: TableOptions) -> Any:
    """Return the inputs of a table's model from a frame, from rows of cells, or from an array of its encoded inputs."""
    if not isinstance(given, pd.DataFrame):
        minus = np.array([0.0 if i else each.minus for each in known.columns for i in range(len(each.input_names()))])
        try:
            values = arrays.to_array(given, "the inputs")
        except ConfigError:  # cells of several types, or no table
            values = np.asarray(given, dtype=None if hasattr(given, "dtype") else object)
        values = values[:, None] if values.ndim == 1 else values
        if values.dtype.kind in "biuf" and values.shape[1:] == minus.shape:
            return values - minus if minus.any() else values
        if values.shape[1:] != (len(known.columns),):
            return given
        given = pd.DataFrame(values, columns=[column.name for column in known.columns]).infer_objects()
    return _encode_table(
        table_from_frame(
            "the inputs", csv_parquet_reader.from_dataframe(given), (), numeric=False, known=known, options=options
        )
    )


def _without_targets(given: Any, shape: tuple[int, ...]) -> Any:
    """Return the inputs of a Dataset of (input, target) pairs. Other values pass through."""
    if isinstance(given, DataLoader | IterableDataset):
        raise ConfigError(f"the inputs are a {type(given).__name__}; give an array, or a Dataset with samples by index")
    if isinstance(given, Dataset) and isinstance(given, Sized) and len(given):
        first = given[0]
        found = tuple(np.shape(first[0])) if isinstance(first, tuple) else None
        if found is not None and (
            len(found) == len(shape) or (found and len(channels_first_shape(found)) == len(shape))
        ):
            return [given[index][0] for index in range(len(given))]
    return given


def _as_frame(given: Any) -> Any:
    """Convert records, dicts of columns and structured arrays to a DataFrame. Other values pass through."""
    records = isinstance(given, list | tuple) and bool(given) and isinstance(given[0], Mapping)
    if records or isinstance(given, Mapping) or getattr(getattr(given, "dtype", None), "names", None):
        try:
            return pd.DataFrame(given)
        except (TypeError, ValueError) as error:
            raise ConfigError(f"the inputs are no table ({error}); give one value for each row and column") from None
    return given


def _tensor_inputs(values: Any, what: str, config: DataConfig, metadata: dict[str, Any]) -> PredictionInputs:
    wanted = sample_shape(metadata)
    if Conversions.from_metadata(metadata).inputs or (given := arrays.to_array(values, what)).dtype.kind == "U":
        inputs = arrays.to_input_tensor(values, what)  # it refuses text
    else:
        is_scalar = given.shape[1:] in {(), (1,)} and wanted in {(), (1,)}  # a table has a column for it
        inputs = array_to_tensor(given.reshape(len(given), *wanted) if is_scalar else given, torch.float64)
    channels = choose_channels(inputs.shape[1:], getattr(config, "move_channels", None), metadata)
    if channels.moves:
        inputs = to_channels_first(inputs)
        for note in channels.notes:
            print_notice(note)
    check_given_inputs(tuple(inputs.shape[1:]), config, metadata, what)
    if not len(inputs):
        raise ConfigError(f"{what} are none; give one or more")
    inputs = input_converter(inputs, config, metadata, what)(inputs)
    if config.facts.inputs == "tokens" and (bad := (inputs < 0) | (inputs >= metadata["outputs"])).any():
        raise ConfigError(
            f"{what} have {int(inputs[bad][0])} at {bad.nonzero()[0].tolist()}, but the characters of the training are "
            f"numbered from 0 to {metadata['outputs'] - 1}; number them as in training"
        )
    return PredictionInputs(TensorSamples(inputs, torch.zeros(len(inputs), dtype=torch.int64)), np.arange(len(inputs)))


def _image_inputs(path: Path, config: ImageFolders, metadata: dict[str, Any]) -> PredictionInputs:
    """Return the images that a path names, and report files that are left out."""
    from structlearn.hpc.data.image_dataset import read_unlabelled_images

    items, notes = read_unlabelled_images(path, config, metadata)
    for note in notes:
        print_notice(note)
    return PredictionInputs(items, np.array([items.source.listing.name(number) for number in range(len(items))]))
