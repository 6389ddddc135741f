"""Let the configured runs of a sweep follow a changed `monitor`, without training again where that is possible.

The monitor is part of a run's identity, so an edited file names new runs. A run's *twin* differs from it only in the
monitor. A run without results is copied from a twin that has ended or is paused at a rung (``run_copy.py``), if both
monitors give the same training. The twin stays as it is, so the change can be undone.

Nothing is searched: ``sweep/monitors.json`` lists the monitors that the folder has had, and the twins' ids follow.
"""

import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Final

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.checks.training_checks import auto_strength_keys
from structlearn.hpc.config.identity import run_identity
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.lr_schedule import PlateauSchedule
from structlearn.hpc.config.sections.metrics import STANDARD_SCORES, Monitor
from structlearn.hpc.config.sections.pruning import has_phases
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import CONFIG_FILE, has_results, process_state, read_status
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.expansion import SweepSource
from structlearn.jobs.sweep.file.run_kind import Run, hash_run
from structlearn.jobs.sweep.file.training_runs import SweepRun
from structlearn.jobs.sweep.state.selection_rule import FILE_ERRORS, has_result
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder

_MONITOR_SECTION: Final = re.compile(r"^monitor:.*\n(?: .*\n)*", re.MULTILINE)


class MonitorChanges:
    """Copies runs from their twins, and counts them. Unless it is a dry run, the caller holds the sweep's lock.

    Args:
        folder: the sweep's folder.
        source: the sweep file.
        monitors: those that the folder's runs have had.
        is_outdated: returns whether a run starts over, so that its results must not be copied.
        dry_run: whether only to count.

    Attributes:
        copied: the ids of the runs that have got their twins' results.
    """

    def __init__(
        self,
        folder: SweepFolder,
        source: SweepSource,
        monitors: list[Monitor | None],
        *,
        is_outdated: Callable[[str], bool] = lambda _: False,
        dry_run: bool = False,
    ) -> None:
        self._folder, self._monitors, self._is_outdated, self._dry_run = folder, monitors, is_outdated, dry_run
        self._origins = {search.starts_from for search in source.searches.values() if search.starts_from}
        """The variants from whose models others start."""
        self._obstacles: dict[str, dict[str, str]] = {}
        """For each reason to train, the labels of the runs by their ids."""
        self._changed_origins: set[str] = set()
        self.copied: set[str] = set()

    def follow(self, run: Run) -> bool:
        """Give a run without results those of a twin, if it can have them. Return whether its folder has changed."""
        if not isinstance(run, SweepRun) or all(monitor == run.config.monitor for monitor in self._monitors):
            return False
        from structlearn.jobs.sweep.planning import run_copy  # loads h5py

        run_dir = self._folder.run_dir(run.id)
        origin = run.variant.name if run.variant and run.variant.stage != "tuning" else ""
        needs_model = origin in self._origins
        is_unfit = run_copy.is_unfit_copy(run_dir, needs_model=needs_model)
        if (has_results(run_dir) and not is_unfit) or process_state(run_dir):
            return False
        obstacle = ""
        for twin, config in self._trained_twins(run):
            if needs_model:
                self._changed_origins.add(origin)
            try:
                copy = run_copy.RunCopy(self._folder, run, twin, config)
                obstacle = find_dependence(config, run.config, has_accuracy=copy.has_accuracy)
                obstacle = obstacle or copy.find_obstacle(needs_model=needs_model)
                if not obstacle:
                    if not self._dry_run:
                        copy.write()
                    self.copied.add(run.id)
                    return True
            except FILE_ERRORS as error:
                obstacle = f"their results could not be copied ({error})"
        if obstacle:
            self._obstacles.setdefault(obstacle, {})[run.id] = run.label or run.id
        if is_unfit and not self._dry_run:
            run_copy.set_aside(self._folder, run.id)
        return is_unfit

    def _twins(self, run: SweepRun) -> Iterator[tuple[str, Config]]:
        """Yield each id that a twin may have, with its configuration."""
        for monitor in self._monitors:
            if monitor != run.config.monitor:
                config = replace(run.config, monitor=monitor)
                identity = run_identity(config)
                for salt in ("", run.variant.name) if run.variant and run.variant.stage else ("",):
                    yield hash_run(identity, run.resources, salt), config

    def _trained_twins(self, run: SweepRun) -> list[tuple[str, Config]]:
        """Return the twins that have a result. The one that has come furthest is first."""
        epochs, twins = {}, []
        for twin, config in self._twins(run):
            status = read_status(self._folder.run_dir(twin))
            is_resuming = status.get("state") == "stopped" and process_state(self._folder.run_dir(twin))
            if has_result(status) and not is_resuming and not self._is_outdated(twin):
                epochs[twin] = status.get("epoch", 0)
                twins.append((twin, config))
        return sorted(twins, key=lambda pair: -epochs[pair[0]])

    def find_replaced(self, runs: Iterable[Run], listed: Mapping[str, PlannedRun], wanted: Collection[str]) -> set[str]:
        """Return the twins of these runs that would give their variants a second row, although they are not wanted."""
        shown = {run.id: run for run in listed.values() if not (run.variant and run.variant.stage == "replaced")}
        earlier = {run.id: _variant_name(run) for run in shown.values() if run.id not in wanted}
        replaced = set()
        for run in runs:
            if earlier and isinstance(run, SweepRun):
                replaced |= {twin for twin, _ in self._twins(run) if earlier.get(twin) == _variant_name(run)}
        return replaced

    def save(self, runs: Iterable[Run]) -> None:
        """Add the monitors of these runs to the folder's list. Call this before the runs are listed."""
        present = [run.config.monitor for run in runs if isinstance(run, SweepRun)]
        monitors = list(dict.fromkeys([*self._monitors, *present]))
        if monitors != self._monitors or not self._folder.monitors_file.exists():
            values = [monitor and asdict(monitor) for monitor in monitors]
            write_atomically(self._folder.monitors_file, json.dumps(values) + "\n")

    def describe(self) -> list[str]:
        """Return a sentence on the copied runs, and one for each reason to train."""
        sentences = []
        if self.copied:
            later = "; a dry run does not count what follows from these results" if self._dry_run else ""
            count = format_count(len(self.copied), "run")
            sentences.append(f"the changed monitor selects the results of {count} again, without training{later}")
        for obstacle, labels in self._obstacles.items():
            count, label = format_count(len(labels), "run"), next(iter(labels.values()))
            sentences.append(f"{count} must train again for the changed monitor, such as {label}: {obstacle}")
        if self._changed_origins:
            names = ", ".join(sorted(self._changed_origins))
            sentences.append(f"the changed monitor also trains the runs again that start from the models of {names}")
        return sentences


def _variant_name(run: Run | PlannedRun) -> str:
    return run.variant.name if run.variant else ""


def read_monitors(folder: SweepFolder, *, may_scan: bool) -> list[Monitor | None]:
    """Return the monitors that a sweep's runs have had. Without the list, it `may_scan` their configurations."""
    with suppress(OSError, ValueError, TypeError):
        return [Monitor(**values) if values else None for values in json.loads(folder.monitors_file.read_bytes())]
    sections: dict[str, None] = {}
    for run in folder.runs() if may_scan else ():
        with suppress(OSError, ValueError):  # parsing each whole file would take seconds for a large sweep
            text = (folder.run_dir(run) / CONFIG_FILE).read_text(encoding="utf-8")
            sections["".join(_MONITOR_SECTION.findall(text)) or "monitor: null"] = None
    monitors = []
    for section in sections:
        with suppress(ConfigError, ValueError, TypeError):  # a script's, or a damaged one
            values = yaml_io.parse_yaml(section, CONFIG_FILE)["monitor"]
            monitors.append(Monitor(**values) if values else None)
    return list(dict.fromkeys(monitors))


def find_dependence(before: Config, now: Config, *, has_accuracy: bool) -> str:
    """Return what makes two twins train differently; nothing if they train alike.

    These are all that get `Score.watched_loss` or act on `Score.merit` in the engine. Pruning to a size, a ticket's
    levels and the recovery from divergence continue from the training's own weights, and no custom code is given the
    monitor.
    """
    if _resolve(before.monitor, "valid_loss") != _resolve(now.monitor, "valid_loss"):
        if now.early_stopping is not None:
            return "early_stopping follows the monitor"
        if isinstance(now.schedule, PlateauSchedule):
            return "schedule.name: plateau follows the monitor"
    default = "valid_accuracy" if has_accuracy else "valid_loss"
    if _resolve(before.monitor, default) != _resolve(now.monitor, default):
        if has_phases(now.pruning):
            return f"the phases of pruning.name: {now.pruning.name} follow the monitor"
        if key := next(auto_strength_keys(now), ""):
            return f"the automatic strength of {key} follows the monitor"
    return ""


def _resolve(monitor: Monitor | None, default: str) -> Monitor:
    """Return a monitor in a form that is equal for the same score and direction."""
    if monitor is None:
        return Monitor(name=default)
    return Monitor(name=monitor.name) if monitor.score in STANDARD_SCORES else monitor
