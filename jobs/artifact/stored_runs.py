"""What a sweep's folder says of each run: its configuration, and the code that has trained it."""

import json
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from structlearn.hpc.code_copy.run_code import RunCode
from structlearn.hpc.code_copy.snapshot import CodeStore
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.loading import config_to_dict
from structlearn.hpc.config.read_files import load_read_files
from structlearn.hpc.config.yaml_io import load_yaml
from structlearn.hpc.run_folder import CONFIG_COPY, CONFIG_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.scripts.launch_file import ScriptLaunch, is_script_run
from structlearn.jobs.sweep.file.run_kind import all_dotted_values
from structlearn.jobs.sweep.state.stored_file import StoredFile
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder


@dataclass(frozen=True)
class StoredRun:
    """A run of a sweep.

    Attributes:
        planned: its entry in the sweep's list.
        config: all its values; empty if they cannot be read.
        launch: how it starts, if it is a script's.
        snapshot: the id of its snapshot of the code; empty if it has none.
        files: the last checksum of each file that has trained it; None if that is not known.
        file: the last sweep file that has wanted it; None if that is not stored, as up to version 0.4.
        read_files: the content of its `read_files.json`; None for a script, and up to version 0.5.
    """

    planned: PlannedRun
    config: dict[str, Any]
    launch: ScriptLaunch | None
    snapshot: str
    files: Mapping[str, str] | None
    file: StoredFile | None
    read_files: Mapping[str, Sequence[str]] | None = None

    def texts(self) -> Iterator[tuple[str, str]]:
        """Yield each text that may be the path of an input, with its dotted key. A command counts word by word."""
        for key, value in all_dotted_values(self.config).items():
            section = key.partition(".")[0]
            if not isinstance(value, str) or section in {"run_dir", "original_paths", "loggers"}:
                continue
            if section == "command":
                words = shlex.split(value) if key == section else [value]
                yield from ((section, word.rpartition("=")[2]) for word in words)
            elif self.launch or not key.endswith(".name"):
                yield key, value

    def recorded_inputs(self) -> Iterator[tuple[str, str, str]]:
        """Yield (a key, its value or an empty text, a path relative to that) for each file that the run has read."""
        values = dict(self.texts())
        for key, paths in (self.read_files or {}).items():
            for path in paths:
                yield key, values.get(key, ""), path


def read_stored_runs(folder: SweepFolder) -> list[StoredRun]:
    """Return all listed runs, in order. Raises ConfigError if the list is damaged."""
    index, runs = CodeStore(folder.path).index(), []
    stored = {}
    for path in folder.stored_files.glob("*.json"):
        with suppress(OSError, ValueError, TypeError):  # the runs' own configurations serve too
            stored[path.stem] = StoredFile.decode(json.loads(path.read_bytes()))
    for planned in folder.runs().values():
        run_dir = folder.run_dir(planned.id)
        snapshot, files = index.get(planned.id, ""), None
        if code := RunCode.read(run_dir):
            snapshot = code.snapshot or snapshot
            files = {file: checksums[-1] for file, checksums in code.files.items() if checksums}
        file = stored.get(planned.file)
        runs.append(StoredRun(planned, *_read_config(run_dir), snapshot, files, file, load_read_files(run_dir)))
    return runs


def _read_config(run_dir: Path) -> tuple[dict[str, Any], ScriptLaunch | None]:
    with suppress(ConfigError, OSError, ValueError, TypeError):  # the artifact names the runs that it lacks
        if is_script_run(run_dir):
            name = CONFIG_COPY if (run_dir / CONFIG_COPY).exists() else CONFIG_FILE  # a script may overwrite the latter
            return dict(load_yaml(run_dir / name)), ScriptLaunch.read(run_dir)
        if config := load_frozen_config(run_dir):
            return config_to_dict(config), None
    return {}, None
