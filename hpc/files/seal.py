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

from structlearn.hpc.config.files import locate
from structlearn.hpc.config.folder import CHECKPOINTS, CONFIG, LOGS, RECORD, STATUS, locked, write_atomically
from structlearn.hpc.config.images import ImageFolders
from structlearn.hpc.config.own import Own
from structlearn.hpc.config.read import to_values
from structlearn.hpc.config.root import Config
from structlearn.hpc.errors import ConfigError

SEAL: Final = Path(LOGS, "seal")
MOST_FILES: Final = 1000
"""With more files there is no marker: on a network file system, checking them takes longer than loading torch."""


def inputs_of(config: Config) -> str:
    """Return a fingerprint of what a run would read now; empty if that cannot be known."""
    if any(isinstance(each, Own) for each in (config.data, config.model, config.loss, *config.regularizers)):
        return ""
    data = config.data
    try:
        paths = [Path(data.root).expanduser()] if isinstance(data, ImageFolders) else locate(data).values()
    except (ConfigError, OSError):  # the data loader reports this
        return ""
    return _checksum(repr(to_values(config) | {"run_dir": None}), paths)


def seal(run_dir: Path, inputs: str) -> None:
    """Mark a run as done. `inputs` is the result of :func:`fingerprint_inputs` from before the run read them."""
    if whole := _whole(run_dir, inputs):
        with contextlib.suppress(OSError):  # without the marker, a restart is only slower
            write_atomically(run_dir / SEAL, whole, durable=False)


def sealed(config: Config) -> bool:
    """Return whether a run is done, and nothing that it has read or written has changed since."""
    run_dir = Path(config.run_dir)
    try:
        kept = (run_dir / SEAL).read_text(encoding="ascii")
    except (OSError, ValueError):
        return False
    return bool(kept) and kept == _whole(run_dir, inputs_of(config)) and not locked(run_dir)


def _whole(run_dir: Path, inputs: str) -> str:
    return inputs and _checksum(inputs, (run_dir / name for name in (CONFIG, STATUS, RECORD, CHECKPOINTS)))


def _checksum(text: str, paths: Iterable[Path]) -> str:
    """Hash a text and the metadata of all files under the paths; empty if there are too many, or one is missing."""
    try:
        files = list(islice(chain.from_iterable(_files(path.resolve()) for path in paths), MOST_FILES + 1))
        if len(files) > MOST_FILES:
            return ""
        found = {str(path): path.stat() for path in sorted(files)}
    except OSError:
        return ""
    facts = [(name, each.st_ino, each.st_size, each.st_mtime_ns, each.st_ctime_ns) for name, each in found.items()]
    return hashlib.sha256(ascii((text, facts)).encode()).hexdigest()


def _files(path: Path) -> Iterator[Path]:
    yield path
    for folder, folders, files in os.walk(path, followlinks=True):
        yield from (Path(folder, name) for name in chain(folders, files))
