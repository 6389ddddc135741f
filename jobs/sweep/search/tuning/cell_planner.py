"""Derive a cell's runs from its sweep file and the results on disk. ``submit`` and the jobs use the same code."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from structlearn.arguments.score_names import can_judge_chance
from structlearn.arguments.tuning_file import Trial
from structlearn.arguments.tuning_messages import Edge
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.climb import Axis, Outcome, Score, make_axis, plan_climb
from structlearn.jobs.sweep.file.combinations import Combination, combine, final_combinations, is_excluded
from structlearn.jobs.sweep.file.expansion import SweepSource, build_run
from structlearn.jobs.sweep.file.key_spelling import restore_aliases
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.file.run_kind import Run, all_dotted_values
from structlearn.jobs.sweep.file.run_labels import make_labels
from structlearn.jobs.sweep.file.script_runs import ScriptKind
from structlearn.jobs.sweep.file.sweep_section import Tuning
from structlearn.jobs.sweep.file.variant_search import CLIMB
from structlearn.jobs.sweep.search.results import ReadRun
from structlearn.jobs.sweep.search.tuning.cell import Cell, stored_text
from structlearn.jobs.sweep.search.tuning.edges import find_edges
from structlearn.jobs.sweep.search.tuning.ended_climbs import recall_climb
from structlearn.jobs.sweep.search.tuning.links import LinkFinder, Links, setting_of
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun


@dataclass
class Surroundings:
    """What a planner knows beside its file.

    Attributes:
        listed: the sweep's runs. The winner of listed trials keeps their resources.
        find: returns a run of the file in its folder.
        read: reads a run that has been found. One that is about to train is open, whatever its folder says.
        place: returns resources as the cluster gets them.
        earlier: in a submission, the stored cells by their keys. A job advances those themselves.
    """

    listed: Mapping[str, PlannedRun]
    find: Callable[[Run, SweepSource], Run]
    read: ReadRun
    place: Callable[[Resources], Resources]
    earlier: Mapping[str, Cell] = field(default_factory=dict)


class CellPlanner:
    """Advances the cells of one sweep file. It creates no run's folder."""

    def __init__(self, study: Study, source: SweepSource, surroundings: Surroundings) -> None:
        self._study, self._source, self._around = study, source, surroundings
        self._sweep, self._combinations = source.file.sweep, source.combinations()
        self._finder = LinkFinder(source, self._combinations)

    def advance(self, cell: Cell) -> list[Run]:
        """Give a cell the trials, the winner and the final runs that follow from what is known, and return new runs.

        The trials that it has must have been read. Raises ConfigError.
        """
        links, trial_runs, ends = self.link(cell), list[Run](), list[Edge]()
        if links is None or cell.waits_for:
            return []
        winner = None
        if cell.combination is not None and cell.space:
            winner, trial_runs, ends = self._replay_trials(cell, links)
        elif not any(trial.holds_cell for trial in cell.trials):
            winner = cell.best_trial()
        if any(trial.holds_cell for trial in cell.trials):
            cell.decided = False
            return [*trial_runs, *self._keep_earlier_winner(cell, links)]
        return [*trial_runs, *self._decide(cell, winner, links, ends)]

    def show_winner(self, cell: Cell, winner: int, earlier_finals: Collection[str], links: Links) -> list[Run]:
        """Let an undecided cell keep the final runs that a trial has had, and return them. Raises ConfigError."""
        finals = self._build_finals(cell, winner, links)
        finals = {seed: run for seed, run in finals.items() if run.id in earlier_finals}
        cell.winner, cell.final = winner, [run.id for run in finals.values()]
        _index_finals(cell, finals)
        return [run for seed, run in finals.items() if cell.only_seeds is None or seed in cell.only_seeds]

    def _keep_earlier_winner(self, cell: Cell, links: Links) -> list[Run]:
        """Give a replayed cell its stored winner, if the file still gives the same runs for that; return these."""
        stored = self._around.earlier.get(cell.key)
        if cell.combination is None or stored is None or stored.winner is None:
            return []
        won, keys = stored.trials[stored.winner], [stored_text(trial.values) for trial in cell.trials]
        is_reached = stored_text(won.values) in keys
        if not is_reached and stored_text(stored.space) != stored_text(cell.space):
            return []
        values = self._as_typed(cell, won.values)
        runs = self._build_trial(cell, values, links) if self._is_valid(cell, values, links) else []
        if [run.id for run in runs] != won.runs:
            cell.sources = {run: origin for run, origin in cell.sources.items() if run in cell.runs}
            return []
        if not is_reached:
            cell.trials.append(replace(won, combination=cell.combination))
            cell.read_trial(cell.trials[-1], self._around.read, self._study.scores)
            keys.append(stored_text(won.values))
        finals = self.show_winner(cell, keys.index(stored_text(won.values)), stored.final, links)
        return finals if is_reached else [*runs, *finals]

    def link(self, cell: Cell) -> Links | None:
        """Give a cell its `inherited` values and its `models`. It starts again unless its runs come from these."""
        if cell.combination is None:
            return Links()
        stored = self._around.earlier.get(cell.key, cell)
        # Another monitor changes the definition, but the runs stay.
        has_runs = bool(stored.runs) and (stored.definition == cell.definition or stored.rule != cell.rule)
        links = self._finder.resolve(
            cell, self._study, lambda each: self._find(cell, each), self._around.read, has_runs=has_runs
        )
        models = {model.run: model.code_checksum for model in links.models.values()} if links else {}
        is_same = links is not None and stored_text(links.inherited) == stored_text(cell.inherited)
        has_models = all(run in models and cell.models.get(run) in {None, models[run]} for run in cell.sources.values())
        if not is_same or not has_models:
            cell.trials, cell.winner, cell.final, cell.decided = [], None, [], False
            cell.edge_facts, cell.flat_ranges, cell.sources, cell.final_by_seed = [], [], {}, {}
        if cell.waits_for and models != cell.models:
            cell.decided = False
        cell.inherited, cell.models = links.inherited if links else {}, models
        return links

    def _decide(self, cell: Cell, winner: int | None, links: Links, ends: list[Edge]) -> list[Run]:
        finals = self._build_finals(cell, winner, links) if winner is not None or not cell.space else {}
        edges = [*self._find_edges(cell, winner, links), *ends] if winner is not None else ends
        # A winner keeps the runs that it has: the seeds that `--only` does not name, or that the file no longer lists.
        kept = cell.final if winner == cell.winner else []
        kept = [*kept, *(run.id for run in finals.values() if self._is_shown(run, cell))]
        runs = [run for seed, run in finals.items() if cell.only_seeds is None or seed in cell.only_seeds]
        cell.final = list(dict.fromkeys([*(run.id for run in runs), *kept]))
        _index_finals(cell, finals)
        cell.winner, cell.decided, cell.error, cell.edge_facts = winner, True, "", edges
        return runs

    def _is_shown(self, run: Run, cell: Cell) -> bool:
        listed = self._around.listed.get(run.id)
        return listed is not None and not listed.obsolete and cell.variant in listed.names

    def _build_finals(self, cell: Cell, winner: int | None, links: Links) -> dict[int | None, Run]:
        """Return the final run of each seed."""
        if cell.combination is None:
            assert winner is not None
            return self._build_listed_finals(cell, cell.trials[winner])
        values = {} if winner is None else self._as_typed(cell, cell.trials[winner].values)
        finals = {}
        for seed in self._sweep.seed_values:
            combination = self._combine(cell, values, seed, links, is_trial=False)
            if not is_excluded(combination.chosen, self._sweep) and (not links.models or links.model_for(seed)):
                finals[seed] = self._build(cell, combination, links)
        return finals

    def _build_listed_finals(self, cell: Cell, trial: Trial) -> dict[int | None, Run]:
        combination = self._combinations[trial.combination]
        listed, built = (
            self._around.listed.get(trial.runs[0]),
            build_run(self._source, combination, cell.defaults_version),
        )
        if listed is None or not (
            listed.id == built.id or (listed.training and listed.training.key == built.training.key)
        ):
            raise ConfigError("the sweep's file does not give the winner's trial any more; submit the file again")
        for row in listed.rows:
            if row.name == cell.variant:  # a later file may have moved the variant
                combination = combination._replace(variant=row.variant)
        has_own_resources = any(key.startswith("resources.") for key in combination.proxy)
        finals = {}
        for final in final_combinations(combination, self._sweep):
            run = self._find(cell, final)
            # A shared trial has the resources of its first variant.
            keeps_resources = not has_own_resources and not listed.shared_with
            resources = listed.resources if keeps_resources else self._around.place(run.resources)
            finals[final.chosen["seed"]] = run.with_resources(resources)
        return finals

    def _replay_trials(self, cell: Cell, links: Links) -> tuple[int | None, list[Run], list[Edge]]:
        """Give a cell the trials that its results lead to; return the winner, the new runs, and how it has ended."""
        search = self._source.searches[cell.variant]
        known = {stored_text(trial.values): trial for trial in cell.trials}
        earlier_winner = None if cell.winner is None else cell.trials[cell.winner]
        built: dict[str, list[Run]] = {}

        def is_valid(values: dict[str, Any]) -> bool:
            return self._key(cell, values) in known or self._is_valid(cell, values, links)

        def trial_at(values: dict[str, Any]) -> Trial:
            key = self._key(cell, values)
            if key not in known:
                built[key] = self._build_trial(cell, values, links)
                runs = [run.id for run in built[key]]
                known[key] = Trial({name: values.get(name) for name in cell.space}, cell.combination or 0, runs)
                cell.read_trial(known[key], self._around.read, self._study.scores)
            return known[key]

        def outcome(values: dict[str, Any]) -> Outcome:
            result = cell.outcome(trial_at(values))
            is_judged = not isinstance(self._source.kind, ScriptKind) and can_judge_chance(cell.objective)
            return result._replace(is_judged=is_judged) if isinstance(result, Score) else result

        axes = self._make_axes(cell, links)
        climb = recall_climb(
            self._study,
            cell,
            search.candidates,
            lambda stored: trial_at(self._as_typed(cell, stored)),
            lambda stored: is_valid(self._as_typed(cell, stored)),
        )
        if climb is None:
            climb = plan_climb(axes, search.candidates, outcome, is_valid)
        self._check_untried(cell, axes, [values for values, _ in climb.trials], links)
        cell.trials = []
        for values, number in climb.trials:
            cell.trials.append(trial_at(values))
            cell.trials[-1].round = number if axes else 0
        if not cell.trials:
            raise ConfigError(f"sweep.variants.{cell.variant}: tune: sweep.exclude leaves it no trial; remove a rule")
        if earlier_winner and not climb.is_ended and earlier_winner not in cell.trials:
            cell.trials.append(earlier_winner)  # it stays in the tables, although the replay has yet to reach it
        cell.winner = next((index for index, trial in enumerate(cell.trials) if trial is earlier_winner), None)
        cell.final = [] if cell.winner is None else cell.final
        runs = [run for trial in cell.trials for run in built.get(stored_text(trial.values), ())]
        unused = {run.id for trial_runs in built.values() for run in trial_runs}.difference(cell.runs)
        cell.sources = {run: origin for run, origin in cell.sources.items() if run not in unused}
        winner = None if climb.winner is None else cell.trials.index(known[self._key(cell, climb.winner)])
        cell.flat_ranges = list(climb.flat_ranges)
        return winner, runs, list(climb.edges)

    def _check_untried(
        self, cell: Cell, axes: Sequence[Axis], tried: Sequence[Mapping[str, Any]], links: Links
    ) -> None:
        """Raise the ConfigError that has kept a listed setting from having any trial, unless it is excluded."""
        starts, seed = {axis.key: axis.start for axis in axes}, (self._sweep.tuning or Tuning()).trial_seeds[0]
        begun = {self._key(cell, {**values, **starts}) for values in tried}
        for candidate in self._source.searches[cell.variant].candidates:
            if self._key(cell, candidate | starts) in begun:
                continue
            combination = self._combine(cell, candidate | starts, seed, links, is_trial=True)
            if not is_excluded(combination.chosen, self._sweep):
                try:
                    build_run(self._source, combination, cell.defaults_version)
                except ConfigError as error:
                    raise ConfigError([f"{problem} (in {combination.label})" for problem in error.problems]) from None

    def _make_axes(self, cell: Cell, links: Links) -> list[Axis]:
        axes, inherited = [], all_dotted_values(links.inherited)
        for key, options in self._source.searches[cell.variant].climbed.items():
            if key in inherited and "start" not in options:  # the extended variant's winner, within its own bounds
                start = inherited[key]
                if isinstance(start, int | float):
                    start = min(max(start, options.get("min", start)), options.get("max", start))
                cell.starts[key] = float(start) if isinstance(cell.starts.get(key), float) else start
            axes.append(axis_of(cell, key))
        return axes

    def _build_trial(self, cell: Cell, values: Mapping[str, Any], links: Links) -> list[Run]:
        seeds = (self._sweep.tuning or Tuning()).trial_seeds
        return [self._build(cell, self._combine(cell, values, seed, links, is_trial=True), links) for seed in seeds]

    def _combine(
        self, cell: Cell, values: Mapping[str, Any], seed: int | None, links: Links, *, is_trial: bool
    ) -> Combination:
        """Return the combination of a cell's template with other tuned values and another seed."""
        template = self._combinations[cell.combination or 0]
        assert template.variant
        chosen = {key: value for key, value in template.chosen.items() if key not in {*cell.space, "seed"}}
        own = {key: value for key, value in {**values, "seed": seed}.items() if value is not None}
        shown = {key: value for key, value in links.inherited.items() if key not in own} | own
        label = f"{cell.label} {make_labels([shown], complete=False)[0]}" if shown else cell.label
        (label,) = restore_aliases([label], self._source.sections.get("sweep"))
        variant = template.variant._replace(stage="tuning" if is_trial else "final")
        search = self._source.searches[cell.variant]
        return combine(self._sweep, search, chosen | own, variant, label, links.values_for(seed, self._source))

    def _build(self, cell: Cell, combination: Combination, links: Links) -> Run:
        run = self._find(cell, combination)
        if model := links.model_for(combination.chosen.get("seed")):
            cell.sources[run.id] = model.run
        return run.with_resources(self._around.place(run.resources))

    def _find(self, cell: Cell, combination: Combination) -> Run:
        return self._around.find(build_run(self._source, combination, cell.defaults_version), self._source)

    def _is_valid(self, cell: Cell, values: Mapping[str, Any], links: Links) -> bool:
        seed = (self._sweep.tuning or Tuning()).trial_seeds[0]
        combination = self._combine(cell, values, seed, links, is_trial=True)
        return not is_excluded(combination.chosen, self._sweep) and self._can_build(cell, combination)

    def _can_build(self, cell: Cell, combination: Combination) -> bool:
        try:
            build_run(self._source, combination, cell.defaults_version)
        except ConfigError:
            return False
        return True

    def _find_edges(self, cell: Cell, winner: int, links: Links) -> list[Edge]:
        """Return the edges of the winner's listed and drawn values. A climb has its own."""
        trial, climbed = cell.trials[winner], self._source.searches[cell.variant].climbed

        def is_valid(key: str, value: Any) -> bool:
            if cell.combination is not None:
                return self._is_valid(cell, self._as_typed(cell, trial.values) | {key: value}, links)
            listed = self._combinations[trial.combination]
            return self._can_build(cell, listed._replace(values=listed.values | {key: value}))

        space = {key: given for key, given in cell.space.items() if key not in climbed}
        return list(find_edges(replace(cell, space=space), trial, is_valid))

    def _as_typed(self, cell: Cell, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return a trial's stored values with its listed ones as the file has them."""
        for candidate in self._source.searches[cell.variant].candidates:
            if stored_text(candidate) == stored_text({key: values[key] for key in candidate}):
                return {**values, **candidate}
        return dict(values)

    @staticmethod
    def _key(cell: Cell, values: Mapping[str, Any]) -> str:
        return stored_text({name: values.get(name) for name in cell.space})


def _index_finals(cell: Cell, finals: Mapping[int | None, Run]) -> None:
    """Note what other cells need to know of a cell's final runs, and forget the sources of runs that it has not."""
    cell.final_by_seed = {str(seed): run.id for seed, run in finals.items() if run.id in cell.final}
    cell.setting = setting_of(next(iter(finals.values()))) if finals else ""
    cell.sources = {run: origin for run, origin in cell.sources.items() if run in cell.runs}


def axis_of(cell: Cell, key: str) -> Axis:
    """Return the axis along which a key of a cell climbs. Raises ConfigError."""
    options = cell.space[key][CLIMB]
    where, bounds = f"sweep.variants.{cell.variant}.tune", (options.get("min"), options.get("max"))
    return make_axis(where, key, cell.starts.get(key), options.get("factor"), *bounds)
