"""What ``submit`` does for a study: group the trials into cells, decide the ended ones, and find what is obsolete."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from structlearn.hpc.config.default_sets import latest_defaults_version
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.combinations import final_combinations
from structlearn.jobs.sweep.expansion import ExpandedSweep, SweepSource
from structlearn.jobs.sweep.run_kind import Run
from structlearn.jobs.sweep.run_labels import make_labels
from structlearn.jobs.sweep.script_runs import ScriptRun
from structlearn.jobs.sweep.search.results import check_objective, choose_objective
from structlearn.jobs.sweep.search.tpe.sampler import find_parameters
from structlearn.jobs.sweep.search.tuning.cell import Cell, Trial, cell_key
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.search.tuning.winners import WinnerChooser
from structlearn.jobs.sweep.stored_file import StoredFile
from structlearn.jobs.sweep.sweep_folder import PlannedRun, SweepFolder
from structlearn.jobs.sweep.variants import VARIANT_KEY


def keep_earlier_draws(source: SweepSource) -> SweepSource:
    """Let finished trials from other bounds compete if they lie within the new ones, which give other draws."""
    study = Study.read(SweepFolder(source.folder)) if source.searches else None
    if study is None:
        return source
    kept: dict[str, dict[str, dict[str, Any]]] = {}
    for cell in study.cells:
        space = source.searches[cell.variant].tuned_distributions if cell.variant in source.searches else {}
        draws = list(study.files[cell.file].kept_draws.get(cell.variant, ()))
        if any(cell.space.get(key) != space[key] for key in space):
            draws += [{key: trial.values.get(key) for key in space} for trial in cell.trials if trial.is_finished]
        for draw in draws:
            if find_parameters(space, draw) is not None:
                kept.setdefault(cell.variant, {})[repr(draw)] = draw
    return source.with_kept_draws({name: list(draws.values()) for name, draws in kept.items()})


def make_cells(source: SweepSource, expanded: ExpandedSweep) -> list[Cell]:
    """Return the cells of a sweep file, without results. Raises ConfigError if their trials cannot be compared."""
    if not any(search.tune for search in source.searches.values()):
        return []
    cells: dict[str, Cell] = {}
    trials: dict[str, Trial] = {}
    seen = set()
    for index, (combination, run) in enumerate(zip(source.combinations(), expanded.combination_ids, strict=True)):
        variant, chosen = combination.variant, combination.chosen
        if variant is None or variant.stage != "tuning" or run in seen:
            continue
        seen.add(run)
        space = source.searches[variant.name].tune
        point = {key: value for key, value in chosen.items() if key not in {*space, "seed", VARIANT_KEY}}
        values = {key: chosen.get(key) for key in space}
        key = cell_key(variant.name, point)
        if key not in cells:
            label = f"{variant.name} {make_labels([point], complete=False)[0]}" if point else variant.name
            seeds = len(final_combinations(combination, source.file.sweep))
            cells[key] = Cell(variant.name, label, point, space, seeds=seeds)
        trial_key = key + repr(values)
        if trial_key not in trials:
            trials[trial_key] = Trial(values, index)
            cells[key].trials.append(trials[trial_key])
        trials[trial_key].runs.append(run)
    runs = {run.id: run for run in expanded.runs}
    for cell in cells.values():
        _set_objective(cell, replace(expanded, runs=tuple(runs[run] for run in cell.trial_runs)))
    return list(cells.values())


def _set_objective(cell: Cell, trials: ExpandedSweep) -> None:
    where, first = f"sweep.variants.{cell.variant}: tune", trials.runs[0]
    objective = choose_objective(trials, where)
    check_objective(objective.name, where)
    if not isinstance(first, ScriptRun) or first.launch.monitor:
        cell.objective, cell.mode = objective.name, objective.mode
    cell.has_one_loss = trials.kind.loss_columns(trials.runs) is None
    cell.defaults_version = trials.kind.defaults_version([first], latest_defaults_version()) or 0


def stand_in_runs(cells: Sequence[Cell], runs: Sequence[Run]) -> list[Run]:
    """Return a trial for each run that the winners of the undecided cells will get, to estimate what they cost."""
    by_id = {run.id: run for run in runs}
    stand_ins = []
    for cell in cells:
        stand_ins += [by_id[cell.trials[len(cell.trials) // 2].runs[0]]] * cell.runs_to_come
    return stand_ins


class StudyRevision(NamedTuple):
    """A folder's study after a submission.

    Attributes:
        study: its new state.
        finals: the runs of the winners that are known.
        dropped: the trials that no longer compete.
        replaced: the runs that leave the tables.
        stopped: those of both that need not train on. The runs of a variant without `tune` keep their jobs.
    """

    study: Study
    finals: list[Run]
    dropped: list[PlannedRun]
    replaced: list[PlannedRun]
    stopped: list[str]

    def describe(self) -> list[str]:
        """Return a sentence on each kind of run that becomes obsolete."""
        sentences = []
        if self.dropped:
            variants = ", ".join(dict.fromkeys(run.variant.name for run in self.dropped if run.variant))
            sentences.append(
                f"not in this file, and so no longer competing: {format_count(len(self.dropped), 'earlier trial run')} "
                f"of {variants}; the unfinished ones are cancelled"
            )
        if self.replaced:
            sentences.append(
                f"this file replaces {format_count(len(self.replaced), 'final run')} in the tables, such as "
                f"{self.replaced[0].label}. Their folders stay, and a file that lists them too shows them again"
            )
        return sentences


class Submitted(NamedTuple):
    """A sweep file, and the part of it that a submission is about. Without ``--only``, that is all of it.

    Attributes:
        source: the file.
        path: its path, relative to the working directory.
        runs: the trials of the part, and the runs of its other variants.
        cells: the cells of the part.
        other_runs: the ids of the file's further runs.
        other_cells: the file's further cells.
        is_partial: whether the submission has ``--only``.
    """

    source: SweepSource
    path: str
    runs: Sequence[Run]
    cells: list[Cell]
    other_runs: frozenset[str] = frozenset()
    other_cells: Sequence[Cell] = ()
    is_partial: bool = False

    @property
    def variants(self) -> set[str]:
        """The names of the variants whose rows are to follow the file."""
        if self.is_partial:
            return {run.variant.name for run in self.runs if run.variant}
        return set(self.source.file.sweep.variants)


def plan_study(submitted: Submitted, restarting: Collection[str]) -> StudyRevision:
    """Return the folder's study after a submission. Nothing is written.

    The submitted cells follow from the file and the results alone. Of the earlier state, they take only a winner to
    show until they are decided.

    Args:
        submitted: the file. Its cells get their results.
        restarting: the runs that the submission trains, even if they were cancelled.

    Raises:
        ConfigError: the folder's state is damaged, or the folder or the file has another kind of search.
    """
    source, sweep = submitted.source, submitted.source.file.sweep
    folder = SweepFolder(source.folder.absolute())
    earlier = Study.read(folder) or Study(folder)
    study = Study(folder, list(submitted.cells), [StoredFile.of(source, source.file.resources)])
    listed = folder.runs_with(submitted.runs)
    wanted = {*(run.id for run in submitted.runs), *submitted.other_runs}
    for cell in submitted.cells:
        cell.sweep_file = submitted.path
    for cell, runs in _keep_earlier_cells(earlier, submitted, listed):
        file = earlier.files[cell.file]
        if file not in study.files:
            study.files.append(file)
        study.cells.append(replace(cell, file=study.files.index(file)))
        wanted.update(runs)
    if study.cells and (sweep.halving or folder.halving_file.exists() or sweep.sampler != "random"):
        raise ConfigError(f"run_dir: {source.folder} cannot hold both tune and halving or tpe; choose another folder")

    # A run that a file has named itself stays wanted, unless this one says something else about its variant.
    searched, variants = {run for cell in earlier.cells for run in cell.runs}, submitted.variants
    for run in listed.values():
        if not (run.obsolete or run.is_trial or run.id in searched or (run.variant and run.variant.name in variants)):
            wanted.add(run.id)
    kept_finals = {run for cell in study.cells for run in cell.final}
    study.untuned = [run for run in sorted(wanted - kept_finals) if run not in listed or not listed[run].is_trial]
    finals = _read_cells(study, submitted, earlier, restarting)
    wanted.update(run for cell in submitted.cells for run in cell.final)
    obsolete = [run for run in listed.values() if run.id not in wanted and not run.obsolete]
    return StudyRevision(
        study,
        finals,
        dropped=[run for run in obsolete if run.is_trial],
        replaced=[run for run in obsolete if not run.is_trial],
        stopped=[run.id for run in obsolete if run.is_trial or run.id in searched],
    )


def _keep_earlier_cells(
    earlier: Study, submitted: Submitted, listed: Mapping[str, PlannedRun]
) -> Iterator[tuple[Cell, list[str]]]:
    """Yield the earlier cells that the submission does not replace, each with those of its runs that stay wanted.

    A cell goes on if ``--only`` leaves it out, or if it belongs to another study that shares the folder: to another
    file, with other variants. One of a deleted variant keeps its row if that is complete.
    """
    variants, present = submitted.variants, {run.id for run in submitted.runs}
    unselected = {cell.key for cell in submitted.other_cells}
    all_variants = submitted.source.file.sweep.variants
    own_files = {"", submitted.path, *(cell.sweep_file for cell in earlier.cells if cell.variant in all_variants)}
    for cell in earlier.cells:
        # The list has followed a change of names.
        renamed = [listed[run].variant for run in cell.runs if run in listed]
        is_submitted = not variants.isdisjoint({cell.variant, *(variant.name for variant in renamed if variant)})
        if not present.isdisjoint(cell.runs) or (is_submitted and cell.key not in unselected):
            continue
        if submitted.is_partial or cell.sweep_file not in own_files:
            yield cell, cell.runs
        elif cell.decided and cell.final and all(_is_done(earlier.folder, run) for run in cell.final):
            yield cell, [*cell.final, *(run for trial in cell.trials if trial.is_finished for run in trial.runs)]


def _is_done(folder: SweepFolder, run: str) -> bool:
    return read_status(folder.run_dir(run)).get("state") == "done"


def _read_cells(study: Study, submitted: Submitted, earlier: Study, restarting: Collection[str]) -> list[Run]:
    """Give the submitted cells their results, decide those that are due, and return the runs of all winners."""
    if not submitted.cells:
        return []
    chooser, finals = WinnerChooser(study, submitted.source, {run.id: run for run in submitted.runs}), []
    earlier_finals = {cell.trials[cell.winner].runs[0]: cell.final for cell in earlier.cells if cell.winner is not None}
    for cell in submitted.cells:
        shown: list[Run] = []
        for index, trial in enumerate(cell.trials):
            cell.read_trial(trial, study.folder, restarting)
            if trial.runs[0] in earlier_finals:
                of_file = chooser.final_runs(replace(cell, only_seeds=None), index)
                cell.winner, cell.final = index, [run.id for run in of_file if run.id in earlier_finals[trial.runs[0]]]
                selected = of_file if cell.only_seeds is None else chooser.final_runs(cell, index)
                shown = [run for run in selected if run.id in cell.final]
        finals += chooser.decide(cell) if cell.is_due else shown
    return finals
