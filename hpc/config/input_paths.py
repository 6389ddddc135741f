"""The paths that are part of a run's identity: those of trained weights, teachers, masks and a gossip matrix."""

import hashlib
import json
import re
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.dotted_keys import flatten_keys, replace_dotted_key
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import INPUTS_FILE, MANIFEST_FILE, complete_checkpoints

VARIANT_MODEL_PREFIX: Final = "variant:"
"""Begins the name that a sweep gives to the model of another variant's run, in place of its original path."""
_CUSTOM_WEIGHTS: Final = "model.options.weights"
_PATH_KEY: Final = re.compile(r"model\.(options\.)?weights|regularizers\.\d+\.teacher|sparsity\.file|exchange\.matrix")


def input_paths(config: Config) -> dict[str, str]:
    """Return the paths, by their dotted keys."""
    # Only the sections of _PATH_KEY: `submit` calls this for every run, and converting them all is slow.
    sections: dict[str, Any] = {"model": config.model, "sparsity": config.sparsity, "exchange": config.exchange}
    sections |= {f"regularizers.{index}": section for index, section in enumerate(config.regularizers)}
    converted = {key: asdict(section) for key, section in sections.items() if section is not None}
    values = flatten_keys(converted, into_lists=True)
    return {key: value for key, value in values.items() if isinstance(value, str) and _PATH_KEY.fullmatch(key)}


def user_input_paths(config: Config) -> list[str]:
    """Return the paths that the user has given, without the models of other variants, which their sweep follows."""
    originals = dict(config.original_paths)
    paths = input_paths(config).values()
    return [path for path in paths if not originals.get(path, path).startswith(VARIANT_MODEL_PREFIX)]


def with_original_paths(config: Config) -> Config:
    """Return the configuration as it was before its inputs moved."""
    originals = dict(config.original_paths)
    if not originals:
        return config
    restored: Config = replace_dotted_key(config, "original_paths", ())
    for key, path in input_paths(config).items():
        restored = replace_input_path(restored, key, originals.get(path, path))
    return restored


def replace_input_path(config: Config, key: str, path: str) -> Config:
    """Return the configuration with another path for one of the keys of :func:`input_paths`."""
    if key == _CUSTOM_WEIGHTS:
        options = {**getattr(config.model, "options", {}), "weights": path}
        changed: Config = replace_dotted_key(config, "model.options", options)
    else:
        changed = replace_dotted_key(config, key, path)
    return changed


def input_checksum(path: str) -> str:
    """Return a checksum of a file, or of a run's last checkpoint; empty for anything else."""
    with suppress(OSError):
        checkpoint = max(complete_checkpoints(Path(path)), default=None)
        source = Path(path) if checkpoint is None else checkpoint / MANIFEST_FILE  # it has the tensors' checksums
        if source.is_file():
            with source.open("rb") as file:
                return hashlib.file_digest(file, "sha256").hexdigest()
    return ""


def save_input_checksums(config: Config) -> None:
    """Write the checksums of a new run's inputs into its folder, if it has any."""
    if paths := input_paths(config):
        checksums = {key: input_checksum(path) for key, path in paths.items()}
        write_atomically(Path(config.run_dir, INPUTS_FILE), json.dumps(checksums) + "\n")


def load_input_checksums(run_dir: Path) -> dict[str, Any]:
    """Return the checksums of the inputs that a run began with, by their keys; empty if they are not known."""
    try:
        return dict(json.loads((run_dir / INPUTS_FILE).read_bytes()))
    except OSError, ValueError, TypeError:
        return {}
