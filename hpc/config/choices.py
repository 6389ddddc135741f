"""The catalog of built-in data sets and models that the command line lists, with one line about each."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.data import CustomData, DataConfig, Digits, ImageFiles
from structlearn.hpc.config.files import PUBLISHED, locate, usual_places
from structlearn.hpc.config.model import LEAST_SIDES, MEMBERS, Custom, Lstm, Mlp, ModelConfig
from structlearn.hpc.config.types import names_of, sections_of
from structlearn.hpc.errors import ConfigError
from structlearn.methods.options import descriptions

OWN_NAME: Final = "package.module:function"


@dataclass(frozen=True)
class Network:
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
class DataSet:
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


def networks() -> Iterator[Network]:
    """Yield all models, in the order of the configuration schema."""
    for section in sections_of(ModelConfig):
        for name in names_of(section) if section is not Custom else [OWN_NAME]:
            least, _ = LEAST_SIDES.get(name, (1, 1))
            images = f"images, {least} x {least} or larger" if least > 1 else "images"
            takes = {Lstm: "text", Mlp: "any samples", Custom: "what it is made for"}
            yield Network(name, MEMBERS.get(name) or _about(section), takes.get(section, images))


def data_sets() -> Iterator[DataSet]:
    """Yield all data sets, in the order of the configuration schema, and whether their files are present."""
    for section in sections_of(DataConfig):
        if section is ImageFiles:
            yield from map(_published, names_of(section))
        elif section is Digits:
            found = find_spec("sklearn") is not None
            advice = "" if found else "pip install 'structlearn[train]'"
            yield DataSet("digits", _about(section), "scikit-learn", found, advice=advice)
        elif section is CustomData:
            yield DataSet(OWN_NAME, _about(section), "a module that Python finds")
        else:
            (name,) = names_of(section)
            yield DataSet(name, _about(section), f"data.root: {_plain(descriptions(section)['root'])}")


def _published(name: str) -> DataSet:
    published, places = PUBLISHED[name], tuple(map(str, usual_places(name)))
    needs = ", ".join(names[0] for names in published.files.values())
    try:
        files = locate(ImageFiles(name=name))  # type: ignore[arg-type]  # the names are those of the class
    except ConfigError:
        return DataSet(name, published.about, needs, found=False, looked_in=places, advice=published.advice)
    folder = str(Path(next(iter(files.values()))).parent)
    return DataSet(name, published.about, needs, found=True, folder=folder, looked_in=places)


def _about(section: Any) -> str:
    """Return a section's docstring up to the first punctuation mark, without parentheses."""
    return re.split(r"[.,:;]( |$)", re.sub(r" \(.*?\)", "", _plain(section.__doc__ or "")))[0]


def _plain(docstring: str) -> str:
    return " ".join(docstring.replace("`", "").split())
