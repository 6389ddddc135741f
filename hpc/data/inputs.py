"""Inputs for a trained network, from files or arrays, without targets."""

import os
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pandas as pd
import torch

from structlearn.hpc.config.data import DataConfig
from structlearn.hpc.config.files import is_table
from structlearn.hpc.config.images import ImageFolders
from structlearn.hpc.data import arrays, frames
from structlearn.hpc.data.conversion import Reading, counted
from structlearn.hpc.data.dataset import Part, Samples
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
    """Name of each: the path of an image, else its number, from 0."""


def read(given: Any, config: DataConfig, about: dict[str, Any]) -> Inputs:
    """Return inputs in the form in which the network of a run was trained on them, not yet normalised.

    Args:
        given: a path: a .csv or .npz file, an image, a folder of images, or a packed file of them; or an array, or a
            frame of pandas, whose columns are found by their names.
        config: the section ``data`` of the run.
        about: facts about the data that the run was trained on.

    Raises:
        ConfigError: there is nothing there, or the samples have another form.
        RunError: a file is damaged.
    """
    known = Layout.of(about)
    reading = Reading.of(config)._replace(plain=known is None, every_row=True)
    if not isinstance(given, str | Path):
        if known and isinstance(given, pd.DataFrame):
            given = _encoded(of_frame("the inputs", frames.of(given), (), numeric=False, known=known, reading=reading))
        elif known:
            given = _centred(given, known)
        return _in_memory(given, "the inputs", about)
    path = Path(given).expanduser()
    if not path.exists():
        raise ConfigError(f"{path}: there is no such file or folder; give a table, an image or a folder of images")
    if is_table(path) or (path.is_file() and known):
        table = read_table(path, (), numeric=False, known=known, reading=reading)
        return _in_memory(_encoded(table), f"{path}: the samples", about)
    if isinstance(config, ImageFolders):
        return _images(path, config, tuple(about["labels"]))
    raise ConfigError(
        f"{path}: this network takes samples of the form {tuple(about['input_shape'])}; give them as rows of a .csv "
        f"file, or as the array x of an .npz file"
    )


def _encoded(table: Table) -> npt.NDArray[Any]:
    """Return the rows of a table as model inputs, and report lines that are no rows and rows that have no values."""
    notes = table.row_notes()
    if table.columns and (empty := int(np.isnan(table.inputs).all(axis=1).sum())):
        notes.append(f"{counted(empty, 'row')} without any value, predicted as for missing cells")
    if notes:
        say(f"structlearn: {table.path}: {'; '.join(notes)}", sys.stderr)
    return as_inputs(table)


def _centred(given: Any, known: Layout) -> Any:
    """Return an array of a table's inputs less what the training has subtracted from them."""
    minus = np.array([0.0 if i else column.minus for column in known.columns for i in range(len(column.inputs()))])
    values = arrays.array(given, "the inputs")
    return values - minus if minus.any() and values.dtype.kind != "U" and values.shape[1:] == minus.shape else given


def _in_memory(values: Any, what: str, about: dict[str, Any]) -> Inputs:
    inputs = arrays.inputs(values, what)
    wanted = tuple(about["input_shape"])
    if tuple(inputs.shape[1:]) != wanted:
        raise ConfigError(
            f"{what} are {tuple(inputs.shape)}, but the network takes (samples, {', '.join(map(str, wanted))}); give "
            f"all inputs that it was trained on, and no targets"
        )
    if not len(inputs):
        raise ConfigError(f"{what} are none; give one or more")
    if about.get("input_type") == "int64":
        if inputs.is_floating_point() and not torch.equal(inputs, inputs.round()):
            raise ConfigError(f"{what} have fractions, but the network takes whole numbers, which stand for tokens")
        inputs = inputs.long()
    elif inputs.dtype == torch.int64:
        inputs = inputs.float()
    return Inputs(Part(inputs, torch.zeros(len(inputs), dtype=torch.int64)), np.arange(len(inputs)))


def _images(path: Path, config: ImageFolders, classes: tuple[str, ...]) -> Inputs:
    """Return an image, all images below a folder, or those of a packed file."""
    from structlearn.hpc.data.images import ImageItems
    from structlearn.hpc.images.folder import ENDINGS, Folder, images_below, is_image
    from structlearn.hpc.images.packed import Packed
    from structlearn.hpc.images.source import ImageSource, Listing, Names

    source: ImageSource
    name = os.fsencode(path.name)
    if path.is_file() and not is_image(name):
        source = Packed(path)
    else:
        base = path.resolve().parent
        names = Names.of([name]) if path.is_file() else images_below(base, path.resolve())
        if not len(names):
            raise ConfigError(f"{path}: there are no images in it or below it; they end in {', '.join(ENDINGS)}")
        source = Folder(base, Listing(classes, np.zeros(len(names), np.int32), {}, names))
    numbers = np.arange(len(source.listing))
    items = ImageItems(source, numbers, replace(config, root=str(path)), 0)
    return Inputs(items, np.array([source.listing.name(number) for number in numbers.tolist()]))
