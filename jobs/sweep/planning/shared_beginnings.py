"""The plan's part in shared beginnings (``hpc/config/shared_beginning.py``): a run waits for its shorter runs.

A run that starts too early only costs more, and has the same result. So the plan lets it wait only for a run that a
job will end, and that job releases it.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from structlearn.hpc.config.rehearsal_log import is_rehearsal
from structlearn.hpc.config.shared_beginning import SHORTER_RUNS_VARIABLE
from structlearn.hpc.run_folder import has_results
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder


class SharedBeginnings:
    """The runs of a sweep that differ only in their length.

    Args:
        folder: the sweep's folder.
        listed: its runs.
    """

    def __init__(self, folder: SweepFolder, listed: Mapping[str, PlannedRun]) -> None:
        self._folder, self._listed = folder, listed
        self._lengths: dict[str, dict[str, float]] = {}
        """For each run that can share its beginning, the lengths of all runs with that beginning, shortest first."""
        # These count epochs, and place their own runs.
        if path_exists(folder.halving_file) or path_exists(folder.search_file):
            return
        groups = defaultdict[str, dict[str, float]](dict)
        trainings = [(run.training, run.id) for run in listed.values() if run.training and run.training.beginning]
        for training, run in sorted(trainings, key=lambda pair: pair[0].length):
            self._lengths[run] = groups[training.beginning]
            self._lengths[run][run] = training.length

    def __contains__(self, run: str) -> bool:
        return run in self._lengths and not is_rehearsal(self._folder.run_dir(run))

    def shorter_runs(self, run: str) -> list[str]:
        """Return the shorter runs with a run's beginning, the longest first. They may be obsolete."""
        lengths = self._lengths.get(run, {})
        return [other for other in reversed(lengths) if lengths[other] < lengths[run]]

    def longer_runs(self, run: str) -> list[str]:
        """Return the wanted runs that are longer, and have a run's beginning."""
        lengths = self._lengths.get(run, {})
        return [other for other in lengths if lengths[other] > lengths[run] and not self._listed[other].obsolete]

    def find_waiting(self, runs: Iterable[str], will_train: Callable[[str], bool]) -> dict[str, str]:
        """For each of these runs that has not begun, return the longest wanted shorter run that `will_train`."""
        waiting = {}
        for run in runs:
            wanted = (other for other in self.shorter_runs(run) if not self._listed[other].obsolete)
            shorter = next(filter(will_train, wanted), None)
            if shorter and run in self and not has_results(self._folder.run_dir(run)):
                waiting[run] = shorter
        return waiting


def name_shorter_runs(run_dir: Path) -> dict[str, str]:
    """In a job, return the environment variable that lets a run share its beginning; nothing if it cannot."""
    folder = SweepFolder(run_dir.parent)
    with suppress(ConfigError):  # the run trains alone, and the plan reports its damaged list
        beginnings = SharedBeginnings(folder, folder.runs())
        if run_dir.name in beginnings:
            return {SHORTER_RUNS_VARIABLE: " ".join(beginnings.shorter_runs(run_dir.name))}
    return {}
