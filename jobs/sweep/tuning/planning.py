"""What ``submit`` does for a study: group the trials into cells, carry over the folder's, and decide the ended ones."""

import json
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any

from structlearn.hpc.config.default_sets import latest_defaults_version
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.combinations import final_combinations
from structlearn.jobs.sweep.expansion import ExpandedSweep, SweepSource
from structlearn.jobs.sweep.run_kind import Run
from structlearn.jobs.sweep.run_labels import make_labels
from structlearn.jobs.sweep.script_runs import ScriptRun
from structlearn.jobs.sweep.search.objective import choose_objective
from structlearn.jobs.sweep.search.tpe import find_parameters
from structlearn.jobs.sweep.stored_file import StoredFile
from structlearn.jobs.sweep.sweep_folder import SweepFolder
from structlearn.jobs.sweep.tuning.cell import Cell, Trial, is_test_score
from structlearn.jobs.sweep.tuning.state import Study
from structlearn.jobs.sweep.tuning.winners import WinnerChooser, find_replaced_runs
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
        cell_key = _cell_key(variant.name, point)
        if cell_key not in cells:
            label = f"{variant.name} {make_labels([point], complete=False)[0]}" if point else variant.name
            seeds = len(final_combinations(combination, source.file.sweep))
            cells[cell_key] = Cell(variant.name, label, point, space, seeds=seeds)
        trial_key = cell_key + repr(values)
        if trial_key not in trials:
            trials[trial_key] = Trial(values, index)
            cells[cell_key].trials.append(trials[trial_key])
        trials[trial_key].runs.append(run)
    runs = {run.id: run for run in expanded.runs}
    for cell in cells.values():
        _set_objective(cell, replace(expanded, runs=tuple(runs[run] for run in cell.trial_runs)))
    return list(cells.values())


def _cell_key(variant: str, point: object) -> str:
    """Return a text that is equal for equal points, also after they were stored."""
    return json.dumps(json.loads(json.dumps([variant, point])), sort_keys=True)


def _set_objective(cell: Cell, trials: ExpandedSweep) -> None:
    where, first = f"sweep.variants.{cell.variant}: tune", trials.runs[0]
    objective = choose_objective(trials, where)
    if is_test_score(objective.name):
        raise ConfigError(
            f"{where} would choose by the monitor {objective.name}, but the test score must choose nothing; make a "
            f"validation score the monitor"
        )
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


def plan_study(
    source: SweepSource, expanded: ExpandedSweep, cells: list[Cell], restarting: Collection[str]
) -> tuple[Study, list[Run]]:
    """Return the folder's study after a submission, and the runs of the winners that are known. Nothing is written.

    Args:
        source: the sweep file.
        expanded: its trials, and the runs of its other variants.
        cells: its cells, which get their results.
        restarting: the runs that the submission trains, even if they were cancelled.

    Raises:
        ConfigError: the folder's state is damaged, or the folder or the file has another kind of search.
    """
    folder = SweepFolder(source.folder.absolute())
    earlier = Study.read(folder) or Study(folder)
    untuned = [run.id for run in expanded.runs if not (run.variant and run.variant.stage == "tuning")]
    study = Study(folder, list(cells), [StoredFile.of(source, source.file.resources)], created=earlier.created)
    study.untuned = list(dict.fromkeys([*_earlier_untuned_runs(earlier, cells), *untuned]))
    _carry_over(earlier, study, source)
    if study.cells and (expanded.halving or folder.halving_file.exists() or source.file.sweep.sampler != "random"):
        raise ConfigError(f"run_dir: {source.folder} cannot hold both tune and halving or tpe; choose another folder")
    chooser, finals = WinnerChooser(study, source, {run.id: run for run in expanded.runs}), []
    for cell in cells:
        for trial in cell.trials:
            cell.read_trial(trial, folder, restarting)
        if cell.is_due:
            finals += chooser.decide(cell)
        elif cell.winner is not None:
            finals += [run for run in chooser.final_runs(cell, cell.winner) if run.id in cell.final]
    return study, finals


def _earlier_untuned_runs(earlier: Study, cells: Sequence[Cell]) -> list[str]:
    """Return the folder's runs that are in the rows of variants without `tune`."""
    tuned = {cell.variant for cell in (*earlier.cells, *cells)}
    return [run.id for run in earlier.folder.runs().values() if run.variant and run.variant.name not in tuned]


def _carry_over(earlier: Study, study: Study, source: SweepSource) -> None:
    """Let the file's cells keep their earlier winners for now, and keep the earlier cells that it does not replace.

    A cell replaces one with the same variant and point, or with one of its trials, as after a change of names.
    """
    keys = {_cell_key(cell.variant, cell.point) for cell in study.cells}
    places = {trial.runs[0]: (cell, index) for cell in study.cells for index, trial in enumerate(cell.trials)}
    untuned_variants = source.file.sweep.variants.keys() - {
        name for name, search in source.searches.items() if search.tune
    }
    new_names = {}
    for old in earlier.cells:
        successors = [places[run][0] for run in old.trial_runs if run in places]
        if successors and old.variant not in source.file.sweep.variants:
            new_names[old.variant] = successors[0].variant
    for old in earlier.cells:
        if old.winner is not None and old.trials[old.winner].runs[0] in places:
            cell, winner = places[old.trials[old.winner].runs[0]]
            cell.winner, cell.final = winner, old.final
        is_replaced = _cell_key(old.variant, old.point) in keys or any(run in places for run in old.trial_runs)
        if not is_replaced and old.variant not in untuned_variants:
            file = earlier.files[old.file]
            if file not in study.files:
                study.files.append(file)
            name = new_names.get(old.variant, old.variant)
            label = name + old.label.removeprefix(old.variant)
            study.cells.append(replace(old, variant=name, label=label, file=study.files.index(file)))


def describe_dropped_runs(study: Study, runs: Sequence[Run]) -> list[str]:
    """Return a sentence on the folder's runs that a submission of `runs` takes out of the tables, or of their cells."""
    earlier = Study.read(study.folder) or Study(study.folder)
    present = {run.id for run in runs} | {run for cell in study.cells for run in cell.trial_runs}
    trials = [run for cell in earlier.cells for run in cell.trial_runs if run not in present]
    finals = [run for run in find_replaced_runs(study) if run.id not in present]
    sentences = []
    if trials:
        sentences.append(
            f"not in this file, and so no longer competing: {format_count(len(trials), 'earlier trial run')}"
        )
    if finals:
        sentences.append(
            f"this file replaces {format_count(len(finals), 'final run')} in the tables, such as {finals[0].label}. "
            f"Their folders stay; to show both settings, put what differs into sweep.grid"
        )
    return sentences
