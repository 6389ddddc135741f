"""Detect edits to the user's custom modules after runs of a sweep have been trained with them."""

import json
from collections.abc import Sequence
from typing import Final

from structlearn.hpc.config.source_checksums import custom_source_checksums
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.jobs.sweep.expansion import SweepRun
from structlearn.jobs.sweep.sweep_folder import SweepFolder

CHECKSUM_FILE: Final = "code.json"
"""File with a checksum of each module."""


def find_edited_modules(folder: SweepFolder, runs: Sequence[SweepRun], *, begun: bool) -> list[str]:
    """Return the custom modules that changed since runs were first trained with them, and record new modules.

    Args:
        folder: the sweep's folder, which the caller has locked.
        runs: the runs being submitted.
        begun: whether any run of the sweep has trained yet; until then, changes do not matter.
    """
    path, now = folder.metadata / CHECKSUM_FILE, custom_source_checksums(run.config for run in runs)
    try:
        before = json.loads(path.read_text(encoding="utf-8")) if begun else {}
    except (OSError, ValueError):  # a sweep of an earlier version
        before = {}
    if now.keys() - before.keys():
        write_atomically(path, json.dumps({**now, **before}) + "\n")
    return [module for module, checksum in now.items() if before.get(module, checksum) != checksum]
