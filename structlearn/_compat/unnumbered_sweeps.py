"""Sweeps whose folders do not store their set of defaults."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from structlearn.hpc.runtime.errors import ConfigError

if TYPE_CHECKING:
    from structlearn.jobs.sweep.file.expansion import ExpandedSweep


def infer_sweep_defaults(expand: "Callable[[int], ExpandedSweep]", latest: int) -> "ExpandedSweep":
    """Expand a sweep whose folder stores no number: a new one, or one from before the number was stored.

    Each run gets the set under which it already has a folder. New runs get the set that explains most folders.
    """
    newest = expand(latest)
    try:
        existing = {path.name for path in newest.folder.glob("[0-9a-f]" * 12)}
    except OSError:  # a name that no file system accepts: submitting reports it
        return newest
    if existing <= newest.run_ids or newest.defaults_version is None:
        return newest
    candidates = [newest]
    if not newest.run_ids <= existing:
        for version in range(latest - 1, 0, -1):
            with suppress(ConfigError):
                candidates.append(expand(version))
    best = max(candidates, key=lambda each: len(each.run_ids & existing))
    unexplained = existing - best.run_ids
    others = {run.label: run for each in reversed(candidates) for run in each.runs if run.id in unexplained}
    chosen = (run if run.id in existing else others.get(run.label, run) for run in best.runs)
    runs = {(run.id, run.variant and run.variant.name): run for run in chosen}  # variants may share a run
    version_to_store = None if unexplained else best.defaults_version
    earlier = {run.id for run in runs.values()} != newest.run_ids
    return replace(best, runs=tuple(runs.values()), earlier=earlier, defaults_version=version_to_store)
