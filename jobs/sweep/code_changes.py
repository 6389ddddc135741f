"""Detect edits to the user's custom modules or script after runs of a sweep have been trained with them."""

import json
from collections.abc import Mapping
from typing import Final

from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.jobs.sweep.sweep_folder import SweepFolder

CHECKSUM_FILE: Final = "code.json"
"""File with a checksum of each module."""


def find_edited_modules(folder: SweepFolder, now: Mapping[str, str], *, begun: bool) -> list[str]:
    """Return the custom modules that changed since runs were first trained with them, and record new modules.

    Args:
        folder: the sweep's folder, which the caller has locked.
        now: the checksums of the modules or scripts that the submitted runs execute.
        begun: whether any run of the sweep has trained yet; until then, changes do not matter.
    """
    path = folder.metadata / CHECKSUM_FILE
    try:
        before = json.loads(path.read_text(encoding="utf-8")) if begun else {}
    except (OSError, ValueError):  # a sweep of an earlier version
        before = {}
    if now.keys() - before.keys():
        write_atomically(path, json.dumps({**now, **before}) + "\n")
    return [module for module, checksum in now.items() if before.get(module, checksum) != checksum]
