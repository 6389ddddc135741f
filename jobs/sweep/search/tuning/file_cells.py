"""The cells of a sweep file, before any result is known."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from structlearn.arguments.method_defaults import DROPOUT_RATE, SCALED_ADAPTIVE_LRS
from structlearn.arguments.stored_json import to_json
from structlearn.arguments.tuning_file import Trial
from structlearn.hpc.config.default_sets import latest_defaults_version
from structlearn.hpc.config.identity import hash_identity
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.climb import trial_limit
from structlearn.jobs.sweep.file.combinations import Combination, final_combinations
from structlearn.jobs.sweep.file.expansion import ExpandedSweep, SweepSource, build_run
from structlearn.jobs.sweep.file.key_spelling import restore_aliases
from structlearn.jobs.sweep.file.run_kind import EXPLICIT_NULL, Run
from structlearn.jobs.sweep.file.run_labels import make_labels
from structlearn.jobs.sweep.file.script_runs import ScriptRun
from structlearn.jobs.sweep.file.sweep_section import Tuning
from structlearn.jobs.sweep.file.variants import VARIANT_KEY
from structlearn.jobs.sweep.search.proposed import FindDefaults
from structlearn.jobs.sweep.search.results import check_objective, choose_objective
from structlearn.jobs.sweep.search.tpe.sampler import find_parameters
from structlearn.jobs.sweep.search.tuning.cell import Cell, cell_key, stored_text
from structlearn.jobs.sweep.search.tuning.cell_planner import axis_of
from structlearn.jobs.sweep.search.tuning.links import LinkFinder, setting_of
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from structlearn.methods import dropconnect, dropout

_REAL_KEYS: Final = ("optimizer.lr", "optimizer.weight_decay")
"""A custom optimizer's 1 for these is no count."""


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
    """Return the cells of a sweep file, without results.

    Raises:
        ConfigError: their trials cannot be compared, or one does not find the setting that it builds on.
    """
    if not any(search.has_cells for search in source.searches.values()):
        return []
    combinations = source.combinations()
    cells: dict[str, Cell] = {}
    trials: dict[str, Trial] = {}
    samples: dict[str, dict[str, Run]] = {}
    seen = set()
    for index, (combination, run) in enumerate(zip(combinations, expanded.combination_runs, strict=True)):
        search = source.searches.get(combination.variant.name) if combination.variant else None
        if not (combination.variant and search and search.has_cells):
            continue
        point = {
            key: value for key, value in combination.chosen.items() if key not in {*search.tune, "seed", VARIANT_KEY}
        }
        key = cell_key(combination.variant.name, point)
        # Two points that give the same runs are one cell, unless only the proxy makes their trials equal.
        identity = key if combination.proxy else combination.variant.name, run.id
        if identity in seen:
            continue
        seen.add(identity)
        if key not in cells:
            cells[key] = _new_cell(source, combination, point, index)
        samples.setdefault(key, {})[run.id] = run
        if not search.has_templates:
            values = {name: combination.chosen.get(name) for name in search.tune}
            if key + repr(values) not in trials:
                trials[key + repr(values)] = Trial(values, index)
                cells[key].trials.append(trials[key + repr(values)])
            trials[key + repr(values)].runs.append(run.id)
    finder, found = LinkFinder(source, combinations), list(cells.values())
    for key, cell in cells.items():
        _set_objective(cell, replace(expanded, runs=tuple(samples[key].values())))
        finder.check(cell, found)
    finals = sample_finals(source, expanded, found)
    for cell in found:
        cell.definition = _hash_definition(cell, finals[cell.key], source.file.sweep.tuning or Tuning())
    return found


def _hash_definition(cell: Cell, final: Run, tuning: Tuning) -> str:
    search = [cell.space, cell.proxy, tuning.seeds, len(cell.trials)] if cell.space else []
    place = [cell.point, cell.extends, cell.starts_from]
    return hash_identity({"setting": setting_of(final), "search": stored_text(search), "place": stored_text(place)})


def _new_cell(source: SweepSource, combination: Combination, point: dict[str, Any], index: int) -> Cell:
    assert combination.variant
    name = combination.variant.name
    search = source.searches[name]
    label = f"{name} {make_labels([point], complete=False)[0]}" if point else name
    (label,) = restore_aliases([label], source.sections.get("sweep"))
    cell = Cell(name, label, point, search.tune, seeds=len(final_combinations(combination, source.file.sweep)))
    cell.proxy = {key: None if value is EXPLICIT_NULL else value for key, value in combination.proxy.items()}
    cell.keep_models = (source.file.sweep.tuning or Tuning()).keep_models
    if search.has_templates:
        cell.combination, cell.starts_from = index, search.starts_from
        cell.extends = search.extends if search.inherited else ""
        cell.trial_limit = trial_limit(len(search.climbed), len(search.candidates)) if search.tune else 0
    return cell


def _set_objective(cell: Cell, trials: ExpandedSweep) -> None:
    where, first = f"sweep.variants.{cell.variant}: tune", trials.runs[0]
    cell.defaults_version = trials.kind.defaults_version([first], latest_defaults_version()) or 0
    cell.rule = to_json(first.training.rule)
    if not cell.space:
        return
    objective = choose_objective(trials, where)
    check_objective(objective.name, where)
    if not isinstance(first, ScriptRun) or first.launch.monitor:
        cell.objective, cell.mode = objective.name, objective.mode
    tunes_loss = any(key.startswith("loss.") for key in cell.space) and cell.combination is not None
    cell.has_one_loss = not tunes_loss and trials.kind.loss_columns(trials.runs) is None
    if tunes_loss and objective.name == "valid_loss" and not isinstance(first, ScriptRun):
        raise ConfigError(
            f"{where} would compare runs by valid_loss, but tunes the loss; make valid_accuracy or a metric the monitor"
        )


def sample_run(cell: Cell, expanded: ExpandedSweep) -> Run:
    """Return a cell's template, or else its middle trial."""
    return expanded.combination_runs[_sample_index(cell)]


def _sample_index(cell: Cell) -> int:
    return cell.trials[len(cell.trials) // 2].combination if cell.combination is None else cell.combination


def find_starts(source: SweepSource, expanded: ExpandedSweep, cells: Sequence[Cell], find: FindDefaults) -> list[str]:
    """Give each climb its start, and return what is assumed about the keys. Raises ConfigError."""
    unknown = []
    climbs = [(cell, key) for cell in cells for key in source.searches[cell.variant].climbed]
    for cell, key in climbs:
        template = sample_run(cell, expanded)
        cell.starts[key] = template.dotted_values().get(key)
        if cell.starts[key] is None:
            unknown.append((cell, template, key))
    for (cell, template, key), default in zip(unknown, find([(run, key) for _, run, key in unknown]), strict=True):
        cell.starts[key] = _usual_value(template, key) if default is None else default
    problems, assumptions = list[str](), list[str]()
    for cell, key in climbs:
        if key in _REAL_KEYS and type(cell.starts[key]) is int and not isinstance(expanded.runs[0], ScriptRun):
            cell.starts[key] = float(cell.starts[key])
        search = source.searches[cell.variant]
        try:
            if key in search.inherited:  # only the winner will tell the start, but the options can be checked
                axis_of(replace(cell, starts={key: _value_within(search.climbed[key])}), key)
            else:
                assumptions.append(axis_of(cell, key).assumption)
        except ConfigError as error:
            problems += error.problems
    if problems:
        raise ConfigError(list(dict.fromkeys(problems)))
    return list(dict.fromkeys(filter(None, assumptions)))


def _usual_value(run: Run, key: str) -> float | None:
    """Return the usual value of a rate whose default follows from the built model; None for any other key."""
    if isinstance(run, ScriptRun):
        return None
    if key == "optimizer.lr":
        return SCALED_ADAPTIVE_LRS.get(run.config.optimizer.name)
    section, _, option = key.rpartition(".")
    is_dropout = isinstance(run.config.method_sections.get(section), dropout | dropconnect)
    return DROPOUT_RATE if is_dropout and option == "rate" else None


def _value_within(options: Mapping[str, Any]) -> float:
    """Return a start that suits the bounds of a climb, if they are valid."""
    bounds = (options.get("max"), options.get("min"))
    return next((bound for bound in bounds if isinstance(bound, int | float) and bound > 0), 1.0)


def sample_finals(source: SweepSource, expanded: ExpandedSweep, cells: Sequence[Cell]) -> dict[str, Run]:
    """Return a run like the final ones for each cell, by its key. Raises ConfigError if only the proxy is valid."""
    finals = {}
    combinations = source.combinations() if any(cell.proxy for cell in cells) else []
    for cell in cells:
        finals[cell.key] = sample_run(cell, expanded)
        if cell.proxy:
            whole = combinations[_sample_index(cell)]._replace(proxy={}, is_template=True)
            finals[cell.key] = build_run(source, whole, cell.defaults_version)
    return finals


def trials_key(cell: Cell, expanded: ExpandedSweep) -> tuple[str, str]:
    """Return a key that cells with shared trials have in common: the proxy makes them equal, and no model differs."""
    return cell.variant, sample_run(cell, expanded).id if cell.proxy and not cell.starts_from else cell.key


def stand_in_runs(source: SweepSource, expanded: ExpandedSweep, cells: Sequence[Cell]) -> tuple[list[Run], list[Run]]:
    """Return a stand-in for each trial run that undecided cells may still add, and for each of their final runs."""
    finals = sample_finals(source, expanded, cells)
    seeds = (source.file.sweep.tuning or Tuning()).seeds
    trials_by_search: dict[tuple[str, str], list[Run]] = {}
    finals_to_come = []
    for cell in cells:
        if not cell.decided:
            search = trials_key(cell, expanded)
            trials = [sample_run(cell, expanded)] * max(0, cell.trial_limit - len(cell.trials)) * seeds
            trials_by_search[search] = max(trials, trials_by_search.get(search, []), key=len)
            finals_to_come += [finals[cell.key]] * cell.runs_to_come
    return [run for trials in trials_by_search.values() for run in trials], finals_to_come
