"""The checkpoints of a run that structlearn trains, in today's form whichever release has written them."""

import json
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.frozen_config import config_of_checkpoint
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import config_to_dict
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.files.checkpoints.manager import CheckpointManager, Ranks
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.run_folder import CHECKPOINTS_DIR, CONFIG_FILE, RECORD_FILE
from structlearn.hpc.runtime.errors import RunError
from structlearn.migrations.checkpoint import StoredRun, upgrade_shared_state


def open_run_checkpoints(run_dir: Path, config: Config, comm: Ranks, *, has_samples: bool = False) -> CheckpointManager:
    """Return the manager of the checkpoints in a run's folder."""

    def upgrade(shared: dict[str, Any], checkpoint: Path, ranks: int) -> dict[str, Any]:
        return upgrade_shared_state(shared, partial(_read_run, checkpoint, ranks, config))

    keep, deadline_s = config.checkpoint.keep, config.compute.deadline_s
    return CheckpointManager(
        run_dir / CHECKPOINTS_DIR, comm, compute_run_id(config), keep, deadline_s, upgrade, has_samples=has_samples
    )


def read_begun_state(config: Config) -> dict[str, Any] | None:
    """Return the shared state of a run's newest checkpoint, without its tensors; None if it has none that is intact."""
    checkpoints = open_run_checkpoints(Path(config.run_dir), config, SingleProcess())
    with suppress(RunError):  # the resume reports damaged checkpoints
        if found := checkpoints.read_shared(lazy=("network", "average", "regularizers", "answer", "sizes")):
            return dict(found[0])
    return None


def _read_run(checkpoint: Path, ranks: int, given: Config) -> StoredRun:
    """Read the files of the run that has written a checkpoint, which may be a shorter run than the `given` one."""
    run_dir = checkpoint.parent.parent
    config = config_of_checkpoint(checkpoint, run_dir) or given
    stored_data, versions = {}, {}
    with suppress(FileNotFoundError):  # a finished run's record stands in for it
        stored_data = yaml_io.load_yaml(run_dir / CONFIG_FILE)["data"]
    with suppress(OSError, KeyError, ValueError), open_unlocked(run_dir / RECORD_FILE) as record:
        versions = json.loads(record.attrs["versions"])
    return StoredRun(config_to_dict(config), stored_data, config.removes_units, ranks, versions)
