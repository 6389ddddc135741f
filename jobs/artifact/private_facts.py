"""Gather what a sweep has recorded about its author and its site."""

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from structlearn.hpc.code_copy.snapshot import CodeStore
from structlearn.hpc.run_folder import LOGS_DIR, STATUS_FILE
from structlearn.jobs.artifact.stored_runs import StoredRun
from structlearn.jobs.sweep.state.attempts import read_attempts
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

PUBLIC_RESOURCES: Final = ("ranks", "nodes", "cpus_per_rank", "gpus_per_rank", "gpu_type", "mem_gb", "timeout_min")
_COMMON_NAMES: Final = frozenset({"", "root", "user", "localhost", "default"})
"""They identify nobody, and are ordinary words of code and messages."""


@dataclass
class PrivateFacts:
    """What an artifact must not hold.

    Attributes:
        names: users, hosts, accounts and commits.
        resource_labels: a site's resources as labels show them, such as ``partition=gpu``.
        projects: the directories of the submissions, newest first.
        sweep_dirs: the places at which the sweep's folder has been.
        presets: the paths of site presets.
    """

    names: set[str] = field(default_factory=set)
    resource_labels: set[str] = field(default_factory=set)
    projects: list[str] = field(default_factory=list)
    sweep_dirs: set[str] = field(default_factory=set)
    presets: set[str] = field(default_factory=set)


def gather_private_facts(folder: SweepFolder, runs: Sequence[StoredRun]) -> PrivateFacts:
    """Read the facts from the submissions, the snapshots and the runs' folders."""
    facts, hosts = PrivateFacts(sweep_dirs={str(folder.path.resolve())}), set()
    for submission in reversed(folder.submissions()):
        facts.names.add(submission.origin.get("user", ""))
        hosts.add(submission.origin.get("host", ""))
        facts.projects.append(submission.origin.get("folder", ""))
        facts.sweep_dirs.add(submission.sweep_dir)
    store = CodeStore(folder.path)
    for snapshot in filter(None, map(store.load, sorted({run.snapshot for run in runs}))):
        facts.projects.append(snapshot.root)
        facts.names.add(snapshot.commit)
    for run in runs:
        resources = run.planned.resources
        hosts |= _read_hosts(folder.run_dir(run.planned.id))
        facts.names.add(resources.account or "")
        facts.names.update(logger.get("entity") or "" for logger in run.config.get("loggers", ()))
        facts.presets.add(resources.site or "")
        for key, value in (vars(resources) | resources.sbatch).items():
            if isinstance(value, str) and key not in PUBLIC_RESOURCES:
                facts.resource_labels.add(f"{key}={value}")
        if "run_dir" in run.config:
            facts.sweep_dirs.add(str(Path(run.config["run_dir"]).parent))
    short_hosts = {host.partition(".")[0] for host in hosts if not re.fullmatch(r"[\d.]+", host)}
    facts.names = (facts.names | hosts | short_hosts) - _COMMON_NAMES
    facts.projects = list(dict.fromkeys(filter(None, facts.projects))) or [str(Path.cwd())]
    return facts


def _read_hosts(run_dir: Path) -> set[str]:
    hosts = {attempt.host for attempt in read_attempts(run_dir)}
    for file in (run_dir / STATUS_FILE, *run_dir.glob(f"{LOGS_DIR}/rank-*.json")):
        with suppress(OSError, ValueError, LookupError, TypeError):
            if file.is_file():
                hosts.add(str(json.loads(file.read_bytes())["host"]))
    return hosts
