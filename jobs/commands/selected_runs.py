"""``--only`` for the commands that act on a sweep's folder: the rows of its runs that meet some conditions."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from structlearn.hpc.config import yaml_io
from structlearn.hpc.run_folder import CONFIG_COPY, CONFIG_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.run_filter import ValueFilter
from structlearn.jobs.sweep.file.run_kind import all_dotted_values
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, Row, SweepFolder


def select_runs(folder: SweepFolder, conditions: Sequence[str]) -> tuple[list[PlannedRun], set[str]]:
    """Return the runs with a row that meets all conditions, and the ids of those that also have a row that does not.

    Raises:
        ConfigError: a condition is invalid, or no run meets them all.
    """
    runs = list(folder.runs().values())
    if not conditions:
        return runs, set()
    values, unread = {}, set()
    for run in runs:
        config = _read_config(folder.run_dir(run.id))
        values[run.id] = [_row_values(run, row, config) for row in run.rows]
        if not config:
            unread.add(run.id)
    only = ValueFilter(conditions, [row for rows in values.values() for row in rows], source="sweep")
    # A value that was lost with the run's configuration meets no condition, not even one with `!=`.
    unknown = {run for run in unread if not all(key in row for row in values[run] for key in only.keys)}
    selected = [run for run in runs if run.id not in unknown and any(map(only.holds_for, values[run.id]))]
    if not selected:
        raise ConfigError(f"--only: no run of this sweep has {' and '.join(conditions)}; loosen a condition")
    return selected, {run.id for run in selected if not all(map(only.holds_for, values[run.id]))}


def _row_values(run: PlannedRun, row: Row, config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values by which a row is selected. A script's own key `stage` keeps its meaning, as for `paper`."""
    place = {"variant": row.name, "stage": row.variant.stage or None} if row.variant else {}
    return {**place, **(row.values or {}), **config, "resources.ranks": run.resources.ranks}


def _read_config(run_dir: Path) -> dict[str, Any]:
    """Return a run's configuration by dotted key; nothing if it is gone."""
    for name in (CONFIG_COPY, CONFIG_FILE):  # a script may overwrite the latter
        with suppress(OSError, ValueError, ConfigError):
            values = yaml_io.load_yaml(run_dir / name)
            if isinstance(values, Mapping):
                return all_dotted_values(values)
    return {}
