"""Which runs form an ensemble: those that the user lists, or the seeds of one setting of a sweep."""

import json
from collections.abc import Iterable
from os import PathLike
from pathlib import Path
from typing import Any, NamedTuple

from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.identity import run_identity
from structlearn.hpc.config.user_paths import expand_user_path
from structlearn.hpc.run_folder import CONFIG_FILE, SWEEP_DIR, read_status
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError

RunFolders = Path | str | Iterable[Path | str]
"""The folder of a run or of a sweep, or those of several runs."""


class Setting(NamedTuple):
    """The runs of a sweep that differ only in their seed."""

    label: str
    """The values in which it differs from the other settings; empty if there are none."""
    runs: list[Path]
    """Ordered by seed."""

    def members(self) -> list[Path]:
        """Return the runs that are done. Raises ConfigError if they are fewer than two."""
        done = [run for run in self.runs if read_status(run).get("state") == "done"]
        if len(done) < 2:
            raise ConfigError(
                f"{self.runs[0]}: {len(done)} of the {len(self.runs):,} seed(s) of its setting are done, but an "
                f"ensemble needs two or more; raise sweep.seeds, or see structlearn status"
            )
        if left_out := [run.name for run in self.runs if run not in done]:
            print_notice(f"not done, and left out of the ensemble: {', '.join(left_out)}")
        return done


def find_members(given: RunFolders) -> list[Path]:
    """Return the members for a list of runs, a sweep of one setting, or a run of a sweep.

    Raises:
        ConfigError: there are fewer than two, one is listed twice, or the sweep has several settings.
    """
    if isinstance(given, str | PathLike):
        return _setting_of(expand_user_path(given)).members()
    members = [expand_user_path(each) for each in given]
    if len(members) < 2:
        raise ConfigError(f"an ensemble needs two or more runs, got {len(members)}; give one run without a list")
    resolved = [each.resolve() for each in members]
    if twice := [each for each, path in zip(members, resolved, strict=True) if resolved.count(path) > 1]:
        raise ConfigError(f"{twice[0]}: it is listed twice; name each member of the ensemble once")
    return members


def _setting_of(folder: Path) -> Setting:
    if (folder / CONFIG_FILE).exists():
        run = folder.resolve() if folder.name in {"", ".."} else folder
        if not _is_sweep(run.parent):
            raise ConfigError(f"{folder}: this run is not part of a sweep; name the other members, with --with RUN_DIR")
        return next(each for each in group_seeds(run.parent) if run in each.runs)
    first, *others = group_seeds(folder)
    if others:
        raise ConfigError(
            f"{folder}: the sweep has {1 + len(others):,} settings, but an ensemble is of the seeds of one; give any "
            f"run of that setting, such as {first.runs[0]} for {first.label}"
        )
    return first


def _is_sweep(folder: Path) -> bool:
    return (folder / SWEEP_DIR).is_dir()


def group_seeds(sweep: Path) -> list[Setting]:
    """Return the settings of a sweep's folder. Raises ConfigError if it has no runs that structlearn trains."""
    groups: dict[str, list[tuple[int, Path]]] = {}
    for path in sorted(sweep.glob(f"*/{CONFIG_FILE}")) if _is_sweep(sweep) else ():
        if (config := load_frozen_config(path.parent)) is not None:
            values = {key: value for key, value in run_identity(config).items() if key != "seed"}
            groups.setdefault(json.dumps(values, sort_keys=True), []).append((config.seed, path.parent))
    if not groups:
        raise ConfigError(f"{sweep}: holds no run and no sweep; give the run_dir of a sweep file that was submitted")
    settings: list[dict[str, Any]] = [json.loads(each) for each in sorted(groups)]
    keys = sorted({key for each in settings for key in each if any(each[key] != one.get(key) for one in settings)})
    return [
        Setting(
            " ".join(f"{key}={values.get(key, 'default')}" for key in keys), [run for _, run in sorted(groups[text])]
        )
        for text, values in zip(sorted(groups), settings, strict=True)
    ]
