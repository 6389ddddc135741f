"""The catalog of built-in data sets and models that the command line lists, with one line about each."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.data_files.locate import PUBLISHED_DATASETS, default_search_folders, locate_data_files
from structlearn.hpc.config.sections.data import CustomData, DataConfig, Digits, ImageFiles, MnistM
from structlearn.hpc.config.sections.model import (
    MIN_IMAGE_SIDES,
    MODEL_SUMMARIES,
    CustomModel,
    Gpt,
    Llama,
    Lstm,
    Mlp,
    ModelConfig,
)
from structlearn.hpc.config.sections.named_unions import section_names, section_types
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods.options import field_docstrings

CUSTOM_NAME: Final = "package.module:function"


@dataclass(frozen=True)
class ModelEntry:
    """A model in the catalog.

    Attributes:
        name: the value of `model.name`.
        about: a short description.
        takes: the inputs that it accepts.
    """

    name: str
    about: str
    takes: str


@dataclass(frozen=True)
class DatasetEntry:
    """A data set in the catalog.

    Attributes:
        name: the value of `data.name`.
        about: a short description.
        needs: the required files or packages.
        found: whether they are present; None if the user supplies their location.
        folder: the folder in which the files were found.
        looked_in: the folders that are searched.
        advice: how to get the files.
    """

    name: str
    about: str
    needs: str
    found: bool | None = None
    folder: str | None = None
    looked_in: tuple[str, ...] = ()
    advice: str = ""


def list_models() -> Iterator[ModelEntry]:
    """Yield all models, in the order of the configuration schema."""
    for section in section_types(ModelConfig):
        for name in section_names(section) if section is not CustomModel else [CUSTOM_NAME]:
            least, _ = MIN_IMAGE_SIDES.get(name, (1, 1))
            images = f"images, {least} x {least} or larger" if least > 1 else "images"
            takes = {Lstm: "text", Gpt: "text", Llama: "text", Mlp: "any samples", CustomModel: "what it is made for"}
            yield ModelEntry(name, MODEL_SUMMARIES.get(name) or _summarize_section(section), takes.get(section, images))


def list_datasets() -> Iterator[DatasetEntry]:
    """Yield all data sets, in the order of the configuration schema, and whether their files are present."""
    for section in section_types(DataConfig):
        if section is ImageFiles:
            yield from map(_published_entry, section_names(section))
        elif section is Digits:
            found = find_spec("sklearn") is not None
            advice = "" if found else "pip install 'structlearn[train]'"
            yield DatasetEntry("digits", _summarize_section(section), "scikit-learn", found, advice=advice)
        elif section is MnistM:
            yield DatasetEntry("mnist-m", _summarize_section(section), "data.backgrounds: beside the files of mnist")
        elif section is CustomData:
            yield DatasetEntry(CUSTOM_NAME, _summarize_section(section), "a module that Python finds")
        else:
            (name,) = section_names(section)
            yield DatasetEntry(
                name, _summarize_section(section), f"data.root: {_strip_markup(field_docstrings(section)['root'])}"
            )


def _published_entry(name: str) -> DatasetEntry:
    published, places = PUBLISHED_DATASETS[name], tuple(map(str, default_search_folders(name)))
    needs = ", ".join(names[0] for names in published.files.values())
    try:
        files = locate_data_files(ImageFiles(name=name))  # type: ignore[arg-type]  # the names are those of the class
    except ConfigError:
        return DatasetEntry(name, published.about, needs, found=False, looked_in=places, advice=published.advice)
    folder = str(Path(next(iter(files.values()))).parent)
    return DatasetEntry(name, published.about, needs, found=True, folder=folder, looked_in=places)


def _summarize_section(section: Any) -> str:
    """Return a section's docstring up to the first punctuation mark, without parentheses."""
    return re.split(r"[.,:;]( |$)", re.sub(r" \(.*?\)", "", _strip_markup(section.__doc__ or "")))[0]


def _strip_markup(docstring: str) -> str:
    return " ".join(docstring.replace("`", "").split())
