"""Tell copies of one dataset from other data of the same name, such as folds."""

import os
from collections.abc import Iterable
from pathlib import PurePath

from structlearn.hpc.code_copy.data_checksums import data_checksum
from structlearn.hpc.config.data_files.locations import data_locations
from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.runtime.errors import ConfigError


def are_copies(first: DataConfig, second: DataConfig) -> bool:
    """Return whether two ``data`` sections name data with equal checksums. Raises ConfigError if one has none."""
    ours, theirs = ([data_checksum(paths) for paths in data_locations(data).values()] for data in (first, second))
    if not all([ours, theirs, *ours, *theirs]):
        root, other = (getattr(data, "root", None) for data in (first, second))
        raise ConfigError(f"data.root: cannot compare {root} with {other}; make both readable")
    return ours == theirs


def count_needed_folders(runs: Iterable[tuple[str, DataConfig]]) -> int:
    """Return the ``data.root_folders`` with which runs on different data get different ids; 0 if they have them.

    Args:
        runs: the id and the data of each run. All must have a `root`.

    Raises:
        ConfigError: data cannot be read.
    """
    by_id: dict[str, dict[str, DataConfig]] = {}
    for identifier, data in runs:
        by_id.setdefault(identifier, {})[getattr(data, "root", "")] = data
    needed = 0
    for sections in {frozenset(found): found for found in by_id.values()}.values():
        first, *others = sections.values()
        if not all(are_copies(first, other) for other in others):
            needed = max(needed, _folders_that_differ(sections))
    return needed


def _folders_that_differ(roots: Iterable[str]) -> int:
    paths = {PurePath(os.path.normpath(root)).parts for root in roots}
    folders = 1
    while len({parts[-1 - folders :] for parts in paths}) < len(paths):
        folders += 1
    return folders
