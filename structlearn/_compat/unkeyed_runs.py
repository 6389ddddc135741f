"""Runs whose sweep does not list their training: those of versions up to 0.4, and those of a list that was lost."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.identity import run_identity
from structlearn.hpc.run_folder import CONFIG_FILE, RECORD_LOST, read_status
from structlearn.jobs.scripts.command_template import CommandTemplate
from structlearn.jobs.scripts.launch_file import ScriptLaunch, is_script_run
from structlearn.jobs.sweep.file.run_kind import Training
from structlearn.jobs.sweep.file.script_runs import hash_script
from structlearn.jobs.sweep.file.training_runs import describe_training
from structlearn.jobs.sweep.state.selection_rule import FILE_ERRORS

if TYPE_CHECKING:
    from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder


def read_trainings(folder: "SweepFolder", listed: "Mapping[str, PlannedRun]") -> dict[str, Training]:
    """Return the trainings that the list lacks, from the frozen configurations. A damaged folder has none.

    The ids of these runs may hash other metrics, another monitor, or the name of a variant.
    """
    ranks: dict[str, int] = {run.id: run.resources.ranks for run in listed.values() if run.training is None}
    with suppress(OSError):  # a name that no file system accepts: submitting reports it
        for run_dir in sorted(path for path in folder.path.glob("[0-9a-f]" * 12) if path.name not in listed):
            if count := read_status(run_dir).get("world_size"):
                ranks[run_dir.name] = count
    trainings = {}
    for run, count in ranks.items():
        with suppress(*FILE_ERRORS):
            if training := _read_training(folder.run_dir(run), count):
                trainings[run] = training
    return trainings


def _read_training(run_dir: Path, ranks: int) -> Training | None:
    if not is_script_run(run_dir):
        config = load_frozen_config(run_dir)
        return None if config is None else describe_training(config, run_identity(config), ranks)
    launch, stored = ScriptLaunch.read(run_dir), yaml_io.load_yaml(run_dir / CONFIG_FILE)
    values = {key: value for key, value in stored.items() if key not in {"run_dir", "command", "loggers"}}
    key = hash_script(CommandTemplate.parse(stored["command"]), values, ranks)
    return Training(key, launch.rule)


def is_lost_copy(status: Mapping[str, Any]) -> bool:
    """Return whether a run that version 0.4 has copied for another monitor lacks its record. It cannot restore that."""
    return "copied_from" in status and status.get("error") == RECORD_LOST
