"""Shared by the commands that use a trained model: checks before torch is imported, and wording of the output."""

import re
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.runtime.errors import ConfigError, RunError

SPLIT_NAMES: Final = {"train": "training", "valid": "validation", "test": "test"}


def scores_by_split(found: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the scores of `evaluate` by metric, under the name of each split or named test set that it has scored."""
    splits = {}
    for key in found:
        if match := re.fullmatch(r"(valid|test)_samples(_on_(\w+))?", key):
            prefix, suffix = f"{match[1]}_", match[2] or ""
            own = [name for name in found if name.startswith(prefix) and name.endswith(suffix)]
            label = f"test on {match[3]}" if suffix else SPLIT_NAMES[match[1]]
            splits[label] = {name.removeprefix(prefix).removesuffix(suffix): found[name] for name in own}
    return splits


def check_run_and_packages(run_dir: Path, command: str, extra: str, *packages: str) -> None:
    """Check that a run folder exists and that the required packages are installed, without importing torch.

    Args:
        run_dir: the folder of a finished run.
        command: the command's name, for the message.
        extra: the pip extra that installs everything the command needs.
        *packages: the required packages besides torch.

    Raises:
        ConfigError: the folder does not exist.
        RunError: a package is missing.
    """
    if not run_dir.is_dir():
        raise ConfigError(f"{run_dir}: no such folder; give the folder that a run was trained in")
    if missing := [name for name in ("torch", *packages) if find_spec(name) is None]:
        needed = " and ".join(missing)
        raise RunError(f"{command} needs {needed}, not installed here; pip install 'structlearn[{extra}]'")


def check_ensemble_options(others: Sequence[Path], *, ensemble: bool) -> None:
    """Raise ConfigError if both ways to name the members of an ensemble are used."""
    if ensemble and others:
        raise ConfigError("--with names the members, and --ensemble finds them in a sweep; give only one of the two")


def format_inference_time(timed: dict[str, Any]) -> str:
    """Return one line that describes a model's inference time."""
    batch = f", {timed['batch_ms']} ms for {timed['batch']}" if timed["batch_ms"] else ""
    return f"inference in torch: {timed['ms']} ms for one sample{batch} ({timed['device']})"


def format_table(rows: Sequence[Sequence[str]], *, left: int) -> str:
    """Return the rows as aligned lines; the first `left` columns are left-aligned."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    forms = [f"{'<' if index < left else '>'}{width}" for index, width in enumerate(widths)]
    return "\n".join("  ".join(map(format, row, forms, strict=False)) for row in rows)
