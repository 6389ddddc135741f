"""Let a sweep that was moved or copied belong to its new place.

Its earlier jobs are the original's: `SweepFolder.submissions` leaves them out. This module corrects the paths that the
sweep has stored, so that its next jobs use neither the original's folder nor the original's project.
"""

import contextlib
import os
import time
from collections.abc import Callable, Collection
from dataclasses import replace
from pathlib import Path

from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.path_checks import is_existing_folder
from structlearn.jobs.scripts.launch_file import ScriptLaunch
from structlearn.jobs.sweep.planning.plan import Plan
from structlearn.jobs.sweep.state.submitted_code import follow_moved_code
from structlearn.jobs.sweep.state.sweep_folder import Submission, SweepFolder


def follow_move(folder: SweepFolder) -> None:
    """Correct the stored paths if the sweep is not where it was last submitted. The caller holds the sweep's lock."""
    submissions = folder.submissions()
    if not submissions or folder.is_at(submissions[-1].sweep_dir):
        return
    last, here = submissions[-1], str(folder.path.absolute())

    def new_directory(directory: str) -> str:
        return _find_moved_directory(directory, last.sweep_dir, here)

    old_places = {here, *(submission.sweep_dir for submission in submissions)}
    for run in folder.runs():
        _move_launch(folder.run_dir(run), old_places, new_directory)
    follow_moved_code(folder, new_directory)
    plan = Plan(folder)
    plan.backlog.discard(list(plan.backlog.since))  # no job here would take them; they count as new
    plan.search.follow_move(new_directory)
    plan.save()
    # This line comes last: until it is written, the next command repeats all of the above.
    before = str(last.origin.get("folder", ""))
    directory = new_directory(before)
    folder.append_submission(Submission(time.time(), last.cluster, {}, {"folder": directory}))
    project = f"its runs now start in {directory}" if directory != before else f"its runs still start in {before}"
    print_notice(f"this sweep was moved or copied from {last.sweep_dir}, whose jobs it leaves alone; {project}")


def _find_moved_directory(directory: str, old_sweep: str, new_sweep: str) -> str:
    """Return where a directory is that has moved along with the sweep; `directory` itself if it has stayed.

    It has moved along if there is one at the same place beside the new folder, and that is more than the way to the
    folder: the old directory is gone, or both have an entry in common.
    """
    if not os.path.isabs(directory):  # noqa: PTH117 - it may be empty
        return directory
    old, new = Path(directory), Path(os.path.normpath(Path(new_sweep, os.path.relpath(directory, old_sweep))))
    way = os.path.relpath(old_sweep, directory)
    try:
        if not (new / way).samefile(new_sweep):
            return directory
        if not is_existing_folder(old):
            return str(new)
        shared = {path.name for path in old.iterdir()} & {path.name for path in new.iterdir()}
    except OSError:
        return directory
    return str(new) if shared - {Path(way).parts[0]} else directory


def _move_launch(run_dir: Path, old_places: Collection[str], new_directory: Callable[[str], str]) -> None:
    """Correct the working directory of a script run, and the `{run_dir}` in its command."""

    def move(text: str) -> str:
        for place in sorted(old_places, key=len, reverse=True):  # a shorter one may be the end of a longer one
            if (old := f"{place}/{run_dir.name}") in text:
                return text.replace(old, str(run_dir.absolute()))
        return text

    with contextlib.suppress(FileNotFoundError, ValueError):  # no script run, or one whose start reports the damage
        launch = ScriptLaunch.read(run_dir)
        variables = {name: move(value) for name, value in launch.variables.items()}
        words, working_dir = list(map(move, launch.words)), new_directory(launch.working_dir)
        replace(launch, words=words, variables=variables, working_dir=working_dir).write(run_dir)
