"""Find the files that a run has read: its data, weights, teachers, masks and gossip matrix."""

import os
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any, Final

from structlearn.arguments.even_spacing import evenly_spaced
from structlearn.hpc.code_copy.data_checksums import MAX_NAMED_FILES, may_be_data
from structlearn.hpc.code_copy.overlay.files import is_hidden, is_installed
from structlearn.hpc.code_copy.overlay.journal import Journal
from structlearn.hpc.config.data_files.image_roots import expand_pattern, is_pattern, is_shard
from structlearn.hpc.config.data_files.locate import locate_data_files
from structlearn.hpc.config.data_files.token_side_files import read_stated_type
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.input_paths import input_paths
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import CustomData, DataConfig, ImageFiles, MnistM, TokenFiles
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.data import DataSet
from structlearn.hpc.run_folder import CODE_READS_LOG, is_in_sweep_job

_ROOT_KEY: Final = "data.root"
_watchers: Final[list[set[str]]] = []


def find_read_files(config: Config, dataset: DataSet, opened: Collection[str]) -> dict[str, list[str]]:
    """Return the content of `read_files.json`. `opened` is the result of :func:`watching_custom_data`."""
    files = {key: [os.curdir] for key, path in input_paths(config).items() if Path(path).expanduser().exists()}
    data = config.data
    if isinstance(data, CustomData):
        return files | _find_custom_files(data, opened)
    if isinstance(data, MnistM):
        files["data.backgrounds"] = [os.curdir]
    if isinstance(data, ImageFolders):
        files[_ROOT_KEY] = _find_image_files(data, dataset)
    elif located := _find_located_files(data):
        files[_ROOT_KEY] = located
    return files


def _find_located_files(data: DataConfig) -> list[str]:
    paths = list(locate_data_files(data).values())
    if isinstance(data, ImageFiles | MnistM) and data.root is None:
        name = "mnist" if isinstance(data, MnistM) else data.name
        return [f"data/{name}/{path.name}" for path in paths]
    if isinstance(data, TokenFiles):  # a file beside the ids may state their type
        paths += [stated.source for path in paths if (stated := read_stated_type(path, path.stat().st_size))]
    return [_relative_path(path, getattr(data, "root", "")) for path in paths]


def _find_image_files(data: ImageFolders, dataset: DataSet) -> list[str]:
    """Return the folder, the packed file, the shards or the tables, and the folders of the images that tables name."""
    from structlearn.hpc.data.image_dataset import ImageSamples  # loads OpenCV
    from structlearn.hpc.images.image_folder import ImageFolder
    from structlearn.hpc.images.label_table import is_path_table

    root = Path(data.root).expanduser()
    named = [root]
    if is_pattern(root):
        matched = expand_pattern(root)
        named = list(filter(is_shard, matched)) or list(filter(is_path_table, matched))
    files = [_relative_path(path, data.root) for path in named]
    assert isinstance(dataset.train, ImageSamples)
    source = dataset.train.source
    if not isinstance(source, ImageFolder) or not source.listing.columns:
        return files
    names = source.listing.names
    folders = {os.fsdecode(names[index].rpartition(b"/")[0]) for index in range(len(source.listing))}
    absolute = {folder for folder in folders if folder.startswith("/")}
    if absolute:
        files.append(os.path.commonpath(absolute))
    if not root.is_dir():
        files += [_relative_path(source.root / folder.partition("/")[0], data.root) for folder in folders - absolute]
    return files


def _find_custom_files(data: CustomData, opened: Collection[str]) -> dict[str, list[str]]:
    """Return each file that an option names, with those that the user's function has opened beside it."""
    files = {}
    options = flatten_keys({"data": {"options": dict(data.options)}}, into_lists=True)
    for key, value in options.items():
        if isinstance(value, str) and os.path.isfile(path := os.path.expanduser(value)):  # noqa: PTH111, PTH113 - never raise
            folder = Path(os.path.normpath(Path(path).absolute())).parent
            beside = [file for file in map(Path, opened) if file.parent == folder and _may_be_data(file)]
            files[key] = [os.curdir, *(_relative_path(file, value) for file in beside)]
    return files


def _may_be_data(file: Path) -> bool:
    return file.is_file() and file.suffix != ".py" and not file.name.startswith(".")


def _relative_path(path: Path, given: str) -> str:
    return os.path.relpath(path, Path(given).expanduser())


@contextmanager
def watching_custom_data(config: Config) -> Iterator[set[str]]:
    """Yield the set of the files that Python opens for reading meanwhile, if a sweep's run has custom data.

    An audit hook cannot be removed, so a program that calls `structlearn.train` gets none.
    """
    opened: set[str] = set()
    if isinstance(config.data, CustomData) and is_in_sweep_job(Path(config.run_dir)):
        _install_hook()
    _watchers.append(opened)
    try:
        yield opened
    finally:
        _watchers.pop()
    _note_opened_data(Path(config.run_dir), opened)


def _note_opened_data(run_dir: Path, opened: Collection[str]) -> None:
    """Tell the attempt's journal which data a function has read, so that the record gets their checksums."""
    names = sorted(os.path.relpath(file) for file in opened if may_be_data(file) and not is_installed(file))
    journal = Journal(str(run_dir / CODE_READS_LOG))
    for name in evenly_spaced([name for name in names if not is_hidden(name)], MAX_NAMED_FILES):
        journal.add_once("opened", file=name)


@cache
def _install_hook() -> None:
    sys.addaudithook(_note_open)


def _note_open(event: str, arguments: tuple[Any, ...]) -> None:
    if _watchers and event == "open":
        with suppress(TypeError, OSError, IndexError):  # a descriptor; or the watcher has left meanwhile
            if arguments[2] & os.O_ACCMODE == os.O_RDONLY:
                _watchers[-1].add(os.path.abspath(os.fsdecode(arguments[0])))  # noqa: PTH100 - it also removes ..
