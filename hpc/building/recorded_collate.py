"""Find what ``data.valid_collate: auto`` has stood for in the earlier runs of a new run's sweep."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import COLLATE_KEYS
from structlearn.hpc.data.trees.part_collates import AUGMENTS_KEY
from structlearn.hpc.files.checkpoints.run_checkpoints import read_begun_state
from structlearn.hpc.run_folder import DEFAULTS_FILE, is_resumable
from structlearn.hpc.runtime.errors import RunError


def read_recorded_collate(config: Config, comm: Communicator) -> dict[str, Any] | None:
    """Return the part of a run's data description that has that choice; None if no run has made it. Collective."""
    if getattr(config.data, "valid_collate", None) != "auto":
        return None
    recorded = None
    if comm.rank == 0:
        for run in _runs_with_same_collate(config):
            if (shared := read_begun_state(run)) is not None:
                recorded = {key: value for key, value in shared["data"].items() if key == AUGMENTS_KEY}
                break
    heard: list[dict[str, Any] | None] = comm.all_gather(recorded, "hear the collate function of the evaluation")
    return heard[0]


def _runs_with_same_collate(config: Config) -> Iterator[Config]:
    """Yield the begun runs of a run's sweep that have its data function and its collate functions."""
    sweep_dir = Path(config.run_dir).parent
    if not (sweep_dir / DEFAULTS_FILE).exists():
        return
    keys = ("name", *COLLATE_KEYS)
    for run_dir in sorted(sweep_dir.iterdir()):
        other = None
        with suppress(RunError, OSError):  # it is no run, or is being deleted
            other = load_frozen_config(run_dir) if is_resumable(run_dir) else None
        if other is not None and all(getattr(other.data, key, None) == getattr(config.data, key) for key in keys):
            yield replace(other, run_dir=str(run_dir))
