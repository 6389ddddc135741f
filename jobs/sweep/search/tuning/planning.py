"""What ``submit`` does for a study: advance the file's cells by the results on disk, and find what is obsolete."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.expansion import SweepSource
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.file.run_kind import Run
from structlearn.jobs.sweep.file.variant_links import order_variants
from structlearn.jobs.sweep.file.variant_search import VariantSearch
from structlearn.jobs.sweep.search.tuning.cell import Cell
from structlearn.jobs.sweep.search.tuning.cell_planner import CellPlanner, Surroundings
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.state.stored_file import StoredFile
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder


class StudyRevision(NamedTuple):
    """A folder's study after a submission.

    Attributes:
        study: its new state.
        derived: the runs that follow from the results so far: the trials of climbs, and the runs of winners.
        dropped: the trials that no longer compete.
        replaced: the runs that leave the tables.
        stopped: those of both that need not train on. The runs of a variant without `tune` keep their jobs.
    """

    study: Study
    derived: list[Run]
    dropped: list[PlannedRun]
    replaced: list[PlannedRun]
    stopped: list[str]

    def describe(self, outdated: Collection[str]) -> list[str]:
        """Return a sentence on each kind of run that becomes obsolete, except for those that move aside."""
        dropped = [run for run in self.dropped if run.id not in outdated]
        replaced = [run for run in self.replaced if run.id not in outdated]
        sentences = []
        if dropped:
            variants = ", ".join(dict.fromkeys(run.variant.name for run in dropped if run.variant))
            sentences.append(
                f"not in this file, and so no longer competing: {format_count(len(dropped), 'earlier trial run')} "
                f"of {variants}; the unfinished ones are cancelled"
            )
        if replaced:
            sentences.append(
                f"this file replaces {format_count(len(replaced), 'final run')} in the tables, such as "
                f"{replaced[0].label}. Their folders stay, and a file that lists them too shows them again"
            )
        return sentences


class Submitted(NamedTuple):
    """A sweep file, and the part of it that a submission is about. Without ``--only``, that is all of it.

    Attributes:
        source: the file.
        path: its path, relative to the working directory.
        runs: the part's runs that the file lists itself.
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
            return {*(run.variant.name for run in self.runs if run.variant), *(cell.variant for cell in self.cells)}
        return set(self.source.file.sweep.variants)


def plan_study(
    submitted: Submitted,
    restarting: Collection[str],
    place: Callable[[Resources], Resources],
    adopt: Callable[[Run], object],
) -> StudyRevision:
    """Return the folder's study after a submission. Nothing is written.

    The submitted cells follow from the file and the results alone. Of the earlier state, listed trials take only a
    winner to show until they are decided.

    Args:
        submitted: the file. Its cells get their results.
        restarting: the runs that the submission trains, even if they were cancelled.
        place: returns resources as the cluster gets them.
        adopt: called with each run that follows from results, before its own is read.

    Raises:
        ConfigError: the folder's state is damaged, or the folder or the file has another kind of search.
    """
    source, sweep = submitted.source, submitted.source.file.sweep
    folder = SweepFolder(source.folder.absolute())
    earlier = Study.read(folder) or Study(folder)
    study = Study(folder, list(submitted.cells), [StoredFile.of(source, place(source.file.resources))])
    study.climb_version = earlier.climb_version
    listed = folder.runs_with(submitted.runs, kept_names=sweep.variants)
    going_on, deleted = _sort_earlier_cells(earlier, submitted, listed)
    for cell in going_on:
        _keep_cell(cell, earlier, study)
    searched = {run for cell in earlier.cells for run in cell.runs}
    plain = _find_plain_runs(submitted, listed, searched)
    study.untuned = sorted(plain - {run for cell in going_on for run in cell.runs})

    # What the submitted cells had before is free, because their variants may have other names now.
    owners = {run.id: run.variant.name for run in submitted.runs if run.variant}
    owners |= {run: cell.variant for cell in (*going_on, *submitted.other_cells) for run in cell.runs}
    around = Surroundings(listed, owners, restarting, place, adopt)
    derived = _advance_cells(study, submitted, earlier, around)

    wanted = {*plain, *submitted.other_runs, *(run for cell in study.cells for run in cell.runs)}
    definitions = {cell.definition for cell in submitted.cells}
    for cell in deleted:
        is_renamed = not wanted.isdisjoint(cell.runs) if cell.runs else cell.definition in definitions
        if not is_renamed:
            wanted.update(_keep_deleted_cell(cell, earlier, study, is_partial=submitted.is_partial))
    if study.cells and (sweep.halving or folder.halving_file.exists() or sweep.sampler != "random"):
        raise ConfigError(f"run_dir: {source.folder} cannot hold both tune and halving or tpe; choose another folder")
    obsolete = [run for run in listed.values() if run.id not in wanted and not run.obsolete]
    return StudyRevision(
        study,
        derived,
        dropped=[run for run in obsolete if run.is_trial],
        replaced=[run for run in obsolete if not run.is_trial],
        stopped=[run.id for run in obsolete if run.is_trial or run.id in searched],
    )


def _sort_earlier_cells(
    earlier: Study, submitted: Submitted, listed: Mapping[str, PlannedRun]
) -> tuple[list[Cell], list[Cell]]:
    """Return the earlier cells that stay as they are, and those of deleted variants. The file replaces the others.

    A cell stays if ``--only`` leaves it out, or if it belongs to another study that shares the folder: to another
    file, with other variants.
    """
    variants, present = submitted.variants, {run.id for run in submitted.runs}
    unselected = {cell.key for cell in submitted.other_cells}
    all_variants = submitted.source.file.sweep.variants
    own_files = {"", submitted.path, *(cell.sweep_file for cell in earlier.cells if cell.variant in all_variants)}
    going_on, deleted = [], []
    for cell in earlier.cells:
        # The list has followed a change of names.
        renamed = [listed[run].variant for run in cell.runs if run in listed]
        is_submitted = not variants.isdisjoint({cell.variant, *(variant.name for variant in renamed if variant)})
        if not present.isdisjoint(cell.runs) or (is_submitted and cell.key not in unselected):
            continue
        if cell.variant in all_variants or cell.sweep_file not in own_files:
            going_on.append(cell)
        else:
            deleted.append(cell)
    return going_on, deleted


def _find_plain_runs(submitted: Submitted, listed: Mapping[str, PlannedRun], searched: Collection[str]) -> set[str]:
    """Return the runs that a file has named itself. An earlier file's stay, unless this one has their variant."""
    trials = {run for cell in (*submitted.cells, *submitted.other_cells) for run in cell.trial_runs}
    plain, variants = {*(run.id for run in submitted.runs), *submitted.other_runs} - trials, submitted.variants
    for run in listed.values():
        if not (run.obsolete or run.is_trial or run.id in searched or (run.variant and run.variant.name in variants)):
            plain.add(run.id)
    return plain


def _keep_cell(cell: Cell, earlier: Study, study: Study) -> None:
    file = earlier.files[cell.file]
    if file not in study.files:
        study.files.append(file)
    study.cells.append(replace(cell, file=study.files.index(file)))


def _keep_deleted_cell(cell: Cell, earlier: Study, study: Study, *, is_partial: bool) -> list[str]:
    """Keep the cell of a deleted variant if its row is complete, and return the runs that stay wanted."""
    if is_partial:
        _keep_cell(cell, earlier, study)
        return cell.runs
    states = [read_status(earlier.folder.run_dir(run)).get("state") for run in cell.final]
    if not cell.decided or set(states) != {"done"}:
        return []
    _keep_cell(cell, earlier, study)
    study.cells[-1].is_frozen = True
    return [*cell.final, *(run for trial in cell.trials if trial.is_finished for run in trial.runs)]


def _advance_cells(study: Study, submitted: Submitted, earlier: Study, around: Surroundings) -> list[Run]:
    """Give the submitted cells their results and what follows from them, and return the runs that follow."""
    if not submitted.cells:
        return []
    source, derived = submitted.source, list[Run]()
    planner = CellPlanner(study, source, around)
    order = order_variants({name: source.searches.get(name, VariantSearch()) for name in source.file.sweep.variants})
    before = {cell.key: cell for cell in earlier.cells}
    earlier_finals = {cell.trials[cell.winner].runs[0]: cell.final for cell in earlier.cells if cell.winner is not None}
    for cell in sorted(submitted.cells, key=lambda cell: order.index(cell.variant)):
        cell.sweep_file = submitted.path
        shown: list[Run] = []
        for index, trial in enumerate(cell.trials):
            cell.read_trial(trial, study.folder, around.restarting)
            if trial.runs[0] in earlier_finals:
                of_file = planner.final_runs(replace(cell, only_seeds=None), index)
                cell.winner, cell.final = index, [run.id for run in of_file if run.id in earlier_finals[trial.runs[0]]]
                selected = of_file if cell.only_seeds is None else planner.final_runs(cell, index)
                shown = [run for run in selected if run.id in cell.final]
        if cell.is_due:
            derived += planner.advance(cell)
        else:
            for run in shown:  # a job that confirms this winner finds its runs known, and leaves them as they are
                around.adopt(run)
            derived += shown
        if submitted.is_partial and (cell.key not in before or before[cell.key].final != cell.final):
            for other in study.dependents(cell):  # `retry`, or the job that decides this cell, lets them follow
                other.decided = False
    return list({run.id: run for run in derived}.values())  # cells may share the trials of a proxy
