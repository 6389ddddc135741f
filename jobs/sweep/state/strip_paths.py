"""Remove the absolute paths that structlearn has added to a record or a collected file (`collect --strip-paths`).

The whole file is rewritten, because HDF5 leaves the bytes of a replaced attribute in its free space.

This is not `collect`'s default: a collected file promises the same data frames as its folder, and programs find a run's
checkpoints by their column `config.run_dir`. Paths that the user wrote stay, because settings may differ only in them.
"""

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import yaml

from structlearn.arguments.tuning_file import TUNING_FILE
from structlearn.hpc.locks.atomic_write import replacing_atomically
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.run_folder import CONFIG_FILE
from structlearn.jobs.sweep.state.sweep_folder import RUNS_FILE, SUBMISSIONS_FILE
from structlearn.tuning_loader import encode_tuning_file, parse_tuning_file

STORED_FILE: Final = "sweep/files/*.json"
"""The name by which edits know each stored sweep file."""
_TEXT_SUFFIXES: Final = (".yaml", ".json", ".jsonl")
_RUN_DIR: Final = re.compile(rb"^run_dir:.*(\n +.*)*", re.MULTILINE)
"""YAML may fold a long value over several lines."""
_JSON_PATH: Final = rb': ?"/(?:\\.|[^"\\\n])*"?'
"""A key's absolute path. The closing quote is missing where a crash has truncated the line."""
_ADDED_PATHS: Final = {
    SUBMISSIONS_FILE: rb'"(environment|folder|sweep_dir)"' + _JSON_PATH,
    RUNS_FILE: rb'"(site)"' + _JSON_PATH,
}


def strip_folders(name: str, text: bytes) -> bytes:
    """Return the attribute or text file `name` without the folders of the run, the sweep and its submission."""
    if name in ("config", CONFIG_FILE):
        return _RUN_DIR.sub(_shorten_run_dir, text)
    if name in _ADDED_PATHS:
        return re.sub(_ADDED_PATHS[name], rb'"\1": ""', text)
    if name == "folder":
        return text.rpartition(b"/")[2]
    return _strip_stored_files(name, text) if name in (STORED_FILE, TUNING_FILE) else text


def _strip_stored_files(name: str, text: bytes) -> bytes:
    try:
        if name == STORED_FILE:
            return json.dumps(_strip_stored_file(json.loads(text))).encode()
        tuning = parse_tuning_file(text)
        tuning.files = list(map(_strip_stored_file, tuning.files))
        return json.dumps(encode_tuning_file(tuning)).encode()
    except ValueError, LookupError, TypeError:  # nothing tells where a damaged file has its paths
        return b""


def _strip_stored_file(stored: dict[str, Any]) -> dict[str, Any]:
    from structlearn.jobs.sweep.state.stored_file import StoredFile  # loads the sweep's parser

    file = StoredFile.decode(stored)
    run_dir = Path(file.run_dir).name
    values = file.values | {"run_dir": run_dir}
    return file._replace(run_dir=run_dir, values=values, site="", directory="").encode()


def _shorten_run_dir(entry: re.Match[bytes]) -> bytes:
    try:
        name = Path(yaml.safe_load(entry[0])["run_dir"]).name
    except yaml.YAMLError, TypeError:  # damaged files are collected too
        name = ""
    return f"run_dir: {json.dumps(name)}".encode()


def rewrite_texts(source: Path, target: Path, edit: Callable[[str, bytes], bytes], *, columns: bool = False) -> None:
    """Copy a record or a collected file atomically, with edited texts and without its packed copy.

    Args:
        source: the file to read.
        target: the file to write, which may be `source`.
        edit: returns the new text, given the name and the text of a string attribute or a collected text file.
        columns: whether it also gets each item of a column of texts, with the name of the column.
    """
    import h5py
    import numpy as np

    from structlearn.hpc.files.hdf5_create import create_hdf5_file

    with (
        replacing_atomically(target) as temporary,
        open_unlocked(source) as old,
        create_hdf5_file(temporary, "latest") as new,
    ):

        def copy(path: str, node: Any) -> None:
            if isinstance(node, h5py.Group):
                group = new.require_group(path)
                for name, value in node.attrs.items():
                    group.attrs[name] = np.bytes_(edit(name, value)) if isinstance(value, bytes) else value
            elif path.endswith(_TEXT_SUFFIXES) and node.dtype.kind == "S":
                name = STORED_FILE if Path(path).match(STORED_FILE) else Path(path).name
                lines = edit(name, b"\n".join(node[()])).split(b"\n")
                new.create_dataset(path, data=np.array(lines, "S"), compression="gzip", fletcher32=True)
            elif columns and node.dtype.kind == "S" and node.ndim == 1 and node.size:
                items = [edit(Path(path).name, item) for item in node[()]]
                new.create_dataset(path, data=np.array(items, "S"), fletcher32=True)
            else:
                new.copy(node, path)

        copy("/", old)
        old.visititems(copy)
