"""SGD for tests that are not about the optimizer: plain torch can repeat its steps, and they cost less than auto's."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.config.run_config import Config

SGD_OPTIONS = tuple(f"--optimizer.{key}" for key in ("lr", "momentum", "weight_decay", "decay", "nesterov"))


def resolve_with_sgd(values: Mapping[str, Any], defaults_version: int | None = None) -> Config:
    """Resolve a configuration, with SGD unless it has an optimizer."""
    return resolve_config({"optimizer": {"name": "sgd"}, **values}, defaults_version)


def sgd_arguments(arguments: Sequence[str], folder: Path) -> list[str]:
    """Return what to add to a command in a folder so that it takes SGD, unless it or its file has an optimizer."""
    for word in map(str, arguments):
        is_file = word.endswith((".yaml", ".json")) and (folder / word).is_file()
        chooses = word.startswith("--optimizer") and not word.startswith(SGD_OPTIONS)
        if chooses or (is_file and b"optimizer" in (folder / word).read_bytes()):
            return []
    return ["--optimizer.name", "sgd"]
