"""Group the runs of a sweep's tables into settings, with the values that a sweep file needs to repeat them."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from structlearn.hpc.config.identity import hash_identity, run_identity
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.artifact.anonymizer import Anonymizer
from structlearn.jobs.artifact.private_facts import PUBLIC_RESOURCES
from structlearn.jobs.artifact.short_config import ConfigShortener
from structlearn.jobs.artifact.stored_runs import StoredRun
from structlearn.jobs.scripts.launch_file import ScriptLaunch
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.search.tuning.cell import Cell

_SOME_WEIGHTS: Final = "another-variant"
"""Stands for the folder of another run while a configuration is shortened: some defaults differ with weights."""


@dataclass(eq=False)
class Setting:
    """Runs that differ only in their seeds.

    Attributes:
        variant: the name of their variant; empty if they have none.
        values: their keys and `resources`, without the seed and another variant's weights.
        identity: equal for settings that would make the same runs.
        versions: the positions of the versions of the code that fit them.
        source: the setting from whose models they start.
        seeds: their seeds; empty for a script without one.
    """

    variant: str
    values: dict[str, Any]
    identity: str
    versions: frozenset[int]
    source: "Setting | None" = None
    seeds: list[int] = field(default_factory=list)

    @property
    def chain(self) -> list["Setting"]:
        """The settings that must train before it, in order, and then itself."""
        return [*self.source.chain, self] if self.source else [self]


class SettingFinder:
    """Collects settings.

    Args:
        runs: the runs of the tables.
        cells: the sweep's tuned cells.
        fitting: the versions of the code that fit each run.
        anonymizer: rewrites the values.

    Attributes:
        settings: in the order of the runs.
        unreadable: the ids of the runs whose configuration, or whose first model's run, is damaged or gone.
    """

    def __init__(
        self,
        runs: Sequence[StoredRun],
        cells: Sequence[Cell],
        fitting: Mapping[str, frozenset[int]],
        anonymizer: Anonymizer,
    ) -> None:
        self._runs = {run.planned.id: run for run in runs}
        self._sources = {run: source for cell in cells for run, source in cell.sources.items()}
        self._fitting, self._anonymizer = fitting, anonymizer
        self._shortener = ConfigShortener({key for cell in cells for key in cell.space})
        self._known: dict[object, Setting] = {}
        self.unreadable: list[str] = []
        found: dict[Setting, None] = {}
        for identifier in self._runs:
            try:
                found[self._add(identifier)] = None
            except ConfigError:
                self.unreadable.append(identifier)
        self.settings = list(found)

    def _add(self, identifier: str) -> Setting:
        run = self._runs.get(identifier)
        if run is None or not run.config:
            raise ConfigError(f"{identifier}: has no configuration")
        source = self._add(self._sources[identifier]) if identifier in self._sources else None
        values = self._anonymizer.values(run.config)
        for name in ("run_dir", "original_paths"):
            values.pop(name, None)
        seed = values.pop("seed") if type(values.get("seed")) is int and values["seed"] >= 0 else None
        if source:
            _section_with_weights(values)["weights"] = _SOME_WEIGHTS
        variant, resources = run.planned.variant.name if run.planned.variant else "", run.planned.resources
        key = variant, json.dumps(values), resources.ranks, source, self._fitting[identifier]
        if key not in self._known:
            if run.launch:
                identity, values = values, values | _script_options(run.launch)
            else:
                identity, values = run_identity(resolve_config(values)), self._shortener.shorten(values)
            digest = hash_identity(identity | {"resources.ranks": resources.ranks})
            if source:
                del _section_with_weights(values)["weights"]
            values |= _portable_resources(resources)
            self._known[key] = Setting(variant, values, digest, self._fitting[identifier], source)
        setting = self._known[key]
        if seed is not None and seed not in setting.seeds:
            setting.seeds.append(seed)
        return setting


def _section_with_weights(values: Mapping[str, Any]) -> dict[str, Any]:
    model: dict[str, Any] = values["model"]
    return model if "weights" in model else model["options"]


def _script_options(launch: ScriptLaunch) -> dict[str, Any]:
    """Return the keys of a sweep file that a script's configuration lacks."""
    options: dict[str, Any] = {}
    if launch.launcher != "auto":
        options["launcher"] = launch.launcher
    if launch.max_requeues is not None:
        options["max_requeues"] = launch.max_requeues
    if launch.monitor:
        monitor = {"name": launch.monitor, "mode": launch.mode, "answer": launch.answer}
        options["monitor"] = {key: value for key, value in monitor.items() if value}
    return options


def _portable_resources(resources: Resources) -> dict[str, Any]:
    """Return the section with what is no default. Another site has other names for its GPUs."""
    given, defaults = vars(resources), vars(Resources())
    kept = {key: given[key] for key in PUBLIC_RESOURCES if given[key] != defaults[key] and key != "gpu_type"}
    return {"resources": kept} if kept else {}
