"""A sweep keeps the set of defaults that it began with, so that an upgrade repeats none of its runs.

The sets are defined in ``structlearn.hpc.config.default_sets``.
"""

import json
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from structlearn.hpc.config.default_optimizer import describe_optimizer, explain_default_optimizer
from structlearn.hpc.config.default_sets import VERSION_KEY, check_defaults_version, latest_defaults_version
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import resolve_for_resume
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import CONFIG_FILE, DEFAULTS_FILE, has_results
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError


def load_defaults_version(folder: Path) -> int | None:
    """Return the number of the set that a sweep's folder stores; None if there is none, or it is damaged.

    Raises:
        ConfigError: the sweep began with a later version of the program.
    """
    try:
        version = int(json.loads((folder / DEFAULTS_FILE).read_text(encoding="utf-8"))[VERSION_KEY])
    except OSError, ValueError, LookupError, TypeError:  # the number is then inferred from the runs' folders
        return None
    try:
        return check_defaults_version(version)
    except ValueError as error:
        raise ConfigError(f"{folder / DEFAULTS_FILE}: {VERSION_KEY}: got {version}; {error}") from None


def find_begun_version(folder: Path, unknown: int | None = None) -> int:
    """Return a sweep's set of defaults. If its number is not stored, one of its runs has it.

    Args:
        folder: the sweep's folder.
        unknown: the result if it has the folders of runs, but none of them says; None: the latest set.
    """
    if version := load_defaults_version(folder):
        return version
    run_id = "[0-9a-f]" * 12
    some_run = next(folder.glob(f"{run_id}/{CONFIG_FILE}"), None)
    if begun := some_run and load_frozen_config(some_run.parent):
        return begun.defaults_version
    return unknown if unknown is not None and any(folder.glob(run_id)) else latest_defaults_version()


def load_default_keys(folder: Path) -> dict[str, int]:
    """Return the dotted keys that a sweep's file has last been given by default, such as ``evaluation.samples``."""
    try:
        stored = json.loads((folder / DEFAULTS_FILE).read_text(encoding="utf-8"))
        return {key: int(number) for key, number in stored.items() if key != VERSION_KEY}
    except OSError, ValueError, AttributeError, TypeError:
        return {}


def save_defaults_version(folder: Path, version: int | None, keys: Mapping[str, int] | None = None) -> None:
    """Store the number of a sweep's set, unless it is None or the folder has one. The caller holds the sweep's lock.

    `keys` are stored with it: those that the sweep's file has been given by default, if any.
    """
    stored, earlier = load_defaults_version(folder), load_default_keys(folder)
    numbers = {**earlier, **(keys or {})}
    if version is not None and (stored is None or numbers != earlier):
        content = {VERSION_KEY: stored or version} | numbers
        write_atomically(folder / DEFAULTS_FILE, json.dumps(content) + "\n")


def keep_begun_defaults(config: Config, values: Mapping[str, Any], run_dir: Path) -> Config:
    """Return the configuration to freeze for a run of a sweep, which keeps its own defaults if it has begun.

    This matters for keys outside the identity, such as ``answer``: the name of the run's folder does not show them.

    Args:
        config: the run's configuration under the sweep's defaults.
        values: the user's values for the run.
        run_dir: the run's folder.
    """
    if not has_results(run_dir) or (begun := load_frozen_config(run_dir)) is None:
        return config
    resumed = replace(resolve_for_resume(values, begun), run_dir=config.run_dir, original_paths=config.original_paths)
    return resumed if compute_run_id(resumed) == compute_run_id(config) else config


def changed_optimizer_warnings(config: Config, values: Mapping[str, Any]) -> list[str]:
    """Return the reason if the user's values for a run name no optimizer, and it gets another than `auto`."""
    if _names_optimizer(values):
        return []
    return list(filter(None, [explain_default_optimizer(config)]))


def _names_optimizer(values: Mapping[str, Any]) -> bool:
    return "optimizer.name" in map(str.lower, flatten_keys(values))


def mixed_optimizer_warnings(runs: Iterable[tuple[Config, Mapping[str, Any]]]) -> list[str]:
    """Return a warning if runs, each with the user's values, name no optimizer and get different ones."""
    counts, names = Counter[str](), set()
    for config, values in runs:
        if not _names_optimizer(values):
            counts[describe_optimizer(config)] += 1
            names.add(config.optimizer.name)
    if len(names) < 2:
        return []
    listed = ", ".join(f"{name} for {format_count(count, 'run')}" for name, count in counts.items())
    warning = (
        f"runs without optimizer.name get different optimizers: {listed}; to compare them under the same one, give "
        f"optimizer.name"
    )
    return [warning]
