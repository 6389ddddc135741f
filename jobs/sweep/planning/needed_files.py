"""Which models the plan of a sweep still needs. Whatever deletes checkpoints asks here first."""

import re
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from structlearn.hpc.config.halving_rung import paused_epoch
from structlearn.hpc.config.shared_beginning import list_beginnings
from structlearn.hpc.files.model_files import list_model_files
from structlearn.hpc.run_folder import has_results, is_resumable, read_status
from structlearn.jobs.scripts.launch_file import is_script_run
from structlearn.jobs.sweep.planning.shared_beginnings import SharedBeginnings
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.state.attempts import is_cancelled_by_name, read_attempts
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder


class NeededFiles:
    """Answers for single runs. It needs no lock, writes nothing, and opens no record.

    Raises:
        ConfigError: the state of the sweep's study is damaged.
    """

    def __init__(self, folder: SweepFolder) -> None:
        self._folder, self._study = folder, Study.read(folder) or Study(folder)

    def why_model_is_needed(self, run: str) -> str:
        """Return why a run's newest checkpoint must stay, as a clause; nothing if the plan can do without it."""
        if variant := self._awaited_models.get(run):
            return f"{variant} has yet to start from its model"
        if run in self._named_by_path and self._has_runs_to_train:
            return "the sweep's file names its folder, and has yet to finish"
        if self.list_needed_beginnings(run):
            return "a longer run has yet to start from its beginning"
        return self._why_it_may_resume(run)

    def list_needed_beginnings(self, run: str) -> list[Path]:
        """Return the checkpoints of a run from which a longer one has yet to resume."""
        for longer in self._beginnings.longer_runs(run):
            if self._why_it_may_resume(longer) and not has_results(self._folder.run_dir(longer)):
                return [each.folder for each in list_beginnings(self._folder.run_dir(run))]
        return []

    def _why_it_may_resume(self, run: str) -> str:
        run_dir, entry = self._folder.run_dir(run), self._listed.get(run)
        status = read_status(run_dir)
        if status.get("state") == "done" or entry is None or entry.obsolete or run in self._remembered:
            return ""
        if paused_epoch(status):
            return "halving may still promote it"
        if entry.is_trial and is_cancelled_by_name(read_attempts(run_dir)):
            return ""
        return "it has yet to finish"

    def may_drop_model(self, run: str) -> bool:
        """Return whether a run is a trial that is to drop its model, and is done, cancelled by its id or obsolete."""
        return run in self.trials_without_models and not self.why_model_is_needed(run)

    def list_dropped_files(self, run_dir: Path) -> list[Path]:
        """Return what a trial drops after its checkpoints. In a script's folder, any other file may be its own."""
        if is_script_run(run_dir) or any(file.script for file in self._study.files):  # a purge may take the launch file
            return []
        return list_model_files(run_dir)

    def _is_done(self, run: str) -> bool:
        return read_status(self._folder.run_dir(run)).get("state") == "done"

    @cached_property
    def _remembered(self) -> set[str]:
        return self._study.remembered

    @cached_property
    def _listed(self) -> dict[str, PlannedRun]:
        return self._folder.runs()

    @cached_property
    def _beginnings(self) -> SharedBeginnings:
        return SharedBeginnings(self._folder, self._listed)

    @cached_property
    def _named_by_path(self) -> set[str]:
        """The runs whose ids are in a submitted file: in the path of weights or of a teacher, or in a command."""
        words = set[str]()
        for name in {entry.file for entry in self._listed.values() if entry.file and not entry.obsolete}:
            with suppress(FileNotFoundError):
                text = (self._folder.stored_files / f"{name}.json").read_text(encoding="utf-8", errors="replace")
                words.update(re.findall(r"\w+", text))
        return words.intersection(self._listed)

    @cached_property
    def _has_runs_to_train(self) -> bool:
        return bool(self._study.undecided) or any(map(self._why_it_may_resume, self._listed))

    @cached_property
    def trials_without_models(self) -> set[str]:
        """The trials whose cells all have `keep_models: false`. Obsolete ones count if all cells of the study do."""
        dropping, keeping = set[str](), set(self._study.untuned)
        for cell in self._study.cells:
            keeping.update(cell.runs if cell.keep_models else cell.final)
            dropping.update(cell.trial_runs)
        if dropping and not any(cell.keep_models and cell.trials for cell in self._study.cells):
            dropping.update(entry.id for entry in self._listed.values() if entry.obsolete and entry.is_trial)
        return dropping - keeping

    @cached_property
    def _awaited_models(self) -> dict[str, str]:
        """For each run whose model an unfinished or future run starts from, the name of that one's variant."""
        cells = [cell for cell in self._study.cells if cell.starts_from and not cell.is_frozen]
        undecided = {cell.starts_from: cell.variant for cell in cells if not cell.decided}
        awaited = {}
        for entry in self._listed.values() if undecided else ():
            for row in entry.rows:
                if row.name in undecided and row.variant and row.variant.stage != "tuning" and not entry.obsolete:
                    awaited[entry.id] = undecided[row.name]
        starts = {run: cell for cell in cells for run in cell.final if run in cell.sources}
        to_train = [run for run in starts if not self._is_done(run) or (run in awaited and self._lacks_model(run))]
        while to_train:
            run = to_train.pop()
            source = starts[run].sources[run]
            awaited[source] = starts[run].variant
            if source in starts and self._lacks_model(source):
                to_train.append(source)
        return awaited

    def _lacks_model(self, run: str) -> bool:
        return not is_resumable(self._folder.run_dir(run))
