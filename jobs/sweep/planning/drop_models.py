"""With ``sweep.tuning.keep_models: false``, jobs remove the models of the trials that have ended.

Nothing notes that a model is to go: each job looks at all trials, at its start and after each run. So the next one
completes what a kill has interrupted, and finds the trials that were cancelled or became obsolete without a job.
"""

from pathlib import Path

from structlearn.hpc.files.model_files import list_checkpoints, remove_path
from structlearn.hpc.run_folder import CHECKPOINTS_DIR, try_lock_folder
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.sweep.planning.needed_files import NeededFiles
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


def drop_trial_models(folder: SweepFolder) -> None:
    """Remove the models of the trials that may drop theirs. A failure is only reported, as `clean` can repeat this."""
    if not path_exists(folder.tuning_file):
        return
    try:
        needed = NeededFiles(folder)
        trials = sorted(needed.trials_without_models)
    except ConfigError:  # the plan reports its damaged files
        return
    for run_dir in map(folder.run_dir, trials):
        try:
            if _has_model_files(run_dir, needed) and needed.may_drop_model(run_dir.name):
                _drop_model(run_dir, needed)
        except OSError as error:
            print_notice(f"the model of the trial {run_dir.name} could not be removed: {error}")


def _has_model_files(run_dir: Path, needed: NeededFiles) -> bool:
    checkpoints = run_dir / CHECKPOINTS_DIR
    if not path_exists(checkpoints) or checkpoints.is_symlink() or run_dir.is_symlink():
        return False
    return bool(list_checkpoints(run_dir) or needed.list_dropped_files(run_dir))


def _drop_model(run_dir: Path, needed: NeededFiles) -> None:
    with try_lock_folder(run_dir) as lease:
        if lease is None or not needed.may_drop_model(run_dir.name):  # it may have been retried in between
            return
        for path in (*list_checkpoints(run_dir), *needed.list_dropped_files(run_dir)):
            if lease.is_still_held():
                remove_path(path)
