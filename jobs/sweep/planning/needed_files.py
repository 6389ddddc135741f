"""Which models the plan of a sweep still needs. Whatever deletes checkpoints asks here first."""

from functools import cached_property

from structlearn.hpc.config.halving_rung import paused_epoch
from structlearn.hpc.run_folder import read_status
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
        """Return whether a run is one of `trials_without_models`, and is done, cancelled by its id or obsolete."""
        return run in self.trials_without_models and not self.why_model_is_needed(run)

    def _is_done(self, run: str) -> bool:
        return read_status(self._folder.run_dir(run)).get("state") == "done"

    @cached_property
    def _remembered(self) -> set[str]:
        return self._study.remembered

    @cached_property
    def _listed(self) -> dict[str, PlannedRun]:
        return self._folder.runs()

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
        awaited, undecided = {}, {}
        for cell in self._study.cells:
            if cell.is_frozen or not cell.starts_from:
                continue
            if not cell.decided:
                undecided[cell.starts_from] = cell.variant
            for run in cell.final:
                if run in cell.sources and not self._is_done(run):
                    awaited[cell.sources[run]] = cell.variant
        for entry in self._listed.values() if undecided else ():
            for name in entry.names:
                if name in undecided and not (entry.obsolete or entry.is_trial):
                    awaited[entry.id] = undecided[name]
        return awaited
