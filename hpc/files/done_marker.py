"""The done marker, which lets a repeated command report a finished run's result without loading torch.

Restarting a run compares its data and model with the checkpoint, and the checkpoint with its checksums. The marker is
a fingerprint of everything that these comparisons depend on: the configuration, and the path, size and timestamps of
each file. If any of it differs, the run starts and compares. A run with custom code gets no marker, because that code
may read anything.
"""

import contextlib
import hashlib
import os
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import Final

from structlearn.hpc.config.data_files.locate import is_table, locate_data_files
from structlearn.hpc.config.loading import config_to_dict
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import CHECKPOINTS_DIR, CONFIG_FILE, LOGS_DIR, RECORD_FILE, STATUS_FILE, is_locked
from structlearn.hpc.runtime.errors import ConfigError

DONE_MARKER: Final = Path(LOGS_DIR, "seal")
MAX_FILES: Final = 1000
"""With more files there is no marker: on a network file system, checking them takes longer than loading torch."""


def fingerprint_inputs(config: Config) -> str:
    """Return a fingerprint of what a run would read now; empty if that cannot be known."""
    if config.custom_sections or config.data.user_functions:
        return ""
    data = config.data
    try:
        paths = [Path(data.root).expanduser()] if isinstance(data, ImageFolders) else locate_data_files(data).values()
        if isinstance(data, ImageFolders) and any(is_table(each) for path in paths for each in (path, *path.glob("*"))):
            return ""  # a table may name images anywhere
    except ConfigError, OSError:  # the data loader reports this
        return ""
    further = [Path(getattr(data, key)).expanduser() for key in data.facts.user_files if key != "root"]
    return _fingerprint_files(repr(config_to_dict(config) | {"run_dir": None}), [*paths, *further])


def write_done_marker(run_dir: Path, inputs: str) -> None:
    """Mark a run as done. `inputs` is the result of :func:`fingerprint_inputs` from before the run read them."""
    if fingerprint := _fingerprint_run(run_dir, inputs):
        with contextlib.suppress(OSError):  # without the marker, a restart is only slower
            write_atomically(run_dir / DONE_MARKER, fingerprint, durable=False)


def has_valid_done_marker(config: Config) -> bool:
    """Return whether a run is done, and nothing that it has read or written has changed since."""
    run_dir = Path(config.run_dir)
    try:
        kept = (run_dir / DONE_MARKER).read_text(encoding="ascii")
    except OSError, ValueError:
        return False
    return bool(kept) and kept == _fingerprint_run(run_dir, fingerprint_inputs(config)) and not is_locked(run_dir)


def _fingerprint_run(run_dir: Path, inputs: str) -> str:
    return inputs and _fingerprint_files(
        inputs, (run_dir / name for name in (CONFIG_FILE, STATUS_FILE, RECORD_FILE, CHECKPOINTS_DIR))
    )


def _fingerprint_files(text: str, paths: Iterable[Path]) -> str:
    """Hash a text and the metadata of all files under the paths; empty if there are too many, or one is missing."""
    try:
        files = list(islice(chain.from_iterable(_walk_paths(path.resolve()) for path in paths), MAX_FILES + 1))
        if len(files) > MAX_FILES:
            return ""
        found = {str(path): path.stat() for path in sorted(files)}
    except OSError:
        return ""
    facts = [(name, each.st_ino, each.st_size, each.st_mtime_ns, each.st_ctime_ns) for name, each in found.items()]
    return hashlib.sha256(ascii((text, facts)).encode()).hexdigest()


def _walk_paths(path: Path) -> Iterator[Path]:
    yield path
    for folder, folders, files in os.walk(path, followlinks=True):
        yield from (Path(folder, name) for name in chain(folders, files))
