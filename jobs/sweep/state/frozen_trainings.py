"""Read the trainings that a sweep's list lacks, as after it was lost, from the runs' frozen configurations."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.identity import run_identity
from structlearn.hpc.run_folder import CONFIG_FILE, read_status
from structlearn.jobs.scripts.command_template import CommandTemplate
from structlearn.jobs.scripts.launch_file import ScriptLaunch, is_script_run
from structlearn.jobs.sweep.file.run_kind import Training
from structlearn.jobs.sweep.file.script_runs import hash_script
from structlearn.jobs.sweep.file.training_runs import describe_training
from structlearn.jobs.sweep.state.selection_rule import FILE_ERRORS
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder


def read_unlisted_trainings(folder: SweepFolder, listed: Mapping[str, PlannedRun]) -> dict[str, Training]:
    """Return the trainings that the list lacks. The ids of these runs may hash other metrics, or another monitor."""
    ranks: dict[str, int] = {run.id: run.resources.ranks for run in listed.values() if run.training is None}
    with suppress(OSError):  # a name that no file system accepts: submitting reports it
        for run_dir in sorted(path for path in folder.path.glob("[0-9a-f]" * 12) if path.name not in listed):
            if count := read_status(run_dir).get("world_size"):
                ranks[run_dir.name] = count
    trainings = {}
    for run, count in ranks.items():
        if training := read_frozen_training(folder.run_dir(run), count):
            trainings[run] = training
    return trainings


def read_frozen_training(run_dir: Path, ranks: int) -> Training | None:
    """Return the training of a run's folder; None if that is gone or damaged."""
    with suppress(*FILE_ERRORS):
        if not is_script_run(run_dir):
            config = load_frozen_config(run_dir)
            return None if config is None else describe_training(config, run_identity(config), ranks)
        launch, stored = ScriptLaunch.read(run_dir), yaml_io.load_yaml(run_dir / CONFIG_FILE)
        values = {key: value for key, value in stored.items() if key not in {"run_dir", "command", "loggers"}}
        key = hash_script(CommandTemplate.parse(stored["command"]), values, ranks)
        return Training(key, launch.rule)
    return None
