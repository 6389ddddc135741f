"""The metrics that `evaluate` has added to finished runs. No submission has copied their code, so it is today's."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from structlearn.hpc.code_copy.checksums import file_checksum
from structlearn.hpc.code_copy.names import SEARCH_PATH, names_in_values
from structlearn.hpc.code_copy.scan import CodeScanner
from structlearn.hpc.code_copy.snapshot import Snapshot
from structlearn.jobs.artifact.code_folder import find_search_path
from structlearn.jobs.artifact.code_versions import CodeVersion, SweepCode
from structlearn.jobs.artifact.stored_runs import StoredRun
from structlearn.jobs.sweep.state.evaluated_metrics import read_evaluated
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


@dataclass
class LaterMetrics:
    """Metrics and their modules, which are named relative to the project.

    Attributes:
        metrics: as ``evaluate --metrics`` takes them.
        added: the modules that the submitted code lacks.
        changed: where those are that differ from the submitted ones.
        missing: the custom metrics' modules that are neither in the project nor installed.
    """

    metrics: list[Any] = field(default_factory=list)
    added: list[str] = field(default_factory=list)
    changed: dict[str, Path] = field(default_factory=dict)
    missing: list[str] = field(default_factory=list)


def add_later_metrics(sweep: SweepFolder, runs: Sequence[StoredRun], code: SweepCode, project: str) -> LaterMetrics:
    """Add the metrics' new modules to the newest version of the code. No submitted file is replaced."""
    later = LaterMetrics(read_evaluated(sweep))
    # A file may name a metric that none of its runs has trained with.
    named = {
        name for run in runs if run.file and not run.launch for name in names_in_values(run.file.values.get("metrics"))
    }
    named -= {name for run in runs for name in names_in_values(run.config.get("metrics"))}
    modules = sorted(name for name in {*named, *names_in_values(later.metrics)} if name.endswith(":"))
    if not modules:
        return later
    version = code.versions[0] if code.versions else CodeVersion(Snapshot(project, {}, {}, "", dirty=False), {})
    root = version.snapshot.directory
    search_path = SEARCH_PATH + os.pathsep.join(find_search_path(version, version.files))
    found = CodeScanner(root).scan([*modules, search_path])
    later.missing = [name[:-1] for name in modules if not found[name] and not find_spec(name[:-1].partition(".")[0])]
    for path in sorted({path for paths in found.values() for path in paths}):
        file = os.path.relpath(path, root)
        version.used.add(file)
        if file not in version.files:
            version.files[file] = path
            later.added.append(file)
        elif not version.has(file, file_checksum(path)):
            later.changed[file] = path
    version.snapshot = replace(version.snapshot, names={name: [] for name in modules} | version.snapshot.names)
    if version.files and not code.versions:
        code.versions.append(version)
    return later
