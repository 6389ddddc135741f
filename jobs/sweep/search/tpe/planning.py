"""What ``submit`` does for a search: check its file, carry over what the folder knows, and draw the first runs."""

import contextlib
import itertools
import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final

from structlearn.hpc.runtime.console import format_count, print_notice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.sweep.file.expansion import (
    AllExcludedError,
    ExpandedSweep,
    SweepSource,
)
from structlearn.jobs.sweep.file.random_search import iter_draws, sample_settings
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.file.run_filter import RunFilter
from structlearn.jobs.sweep.file.sweep_section import MAX_SEARCH_RUNS
from structlearn.jobs.sweep.search.halving.state import HalvingState
from structlearn.jobs.sweep.search.proposed import Draft, SearchProposal, Submitted
from structlearn.jobs.sweep.search.results import Objective, Result, check_objective, choose_objective
from structlearn.jobs.sweep.search.tpe.drawing import draw_setting, expand_settings
from structlearn.jobs.sweep.search.tpe.sampler import STARTUP_SETTINGS, check_optuna_installed, find_parameters
from structlearn.jobs.sweep.search.tpe.state import DrawnSetting, SearchState
from structlearn.jobs.sweep.state.stored_file import StoredFile
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder
from structlearn.jobs.sweep.state.trainings import Trainings

DEFAULT_ROUNDS: Final = 10
"""Without `sweep.concurrent`, `sweep.runs` divided by this many settings train at the same time."""
_CHECKED_SETTINGS: Final = 30
"""Number of random settings that are validated before a search begins."""


class TpeProposal(SearchProposal):
    """A file without TPE ends the folder's search."""

    def __init__(self, file: Submitted) -> None:
        super().__init__(file)
        self._state: SearchState | None = None
        if file.source.file.sweep.sampler == "random":
            return
        self._state, file.sample, warnings = new_search(file.source, file.site.place(file.source.file.resources))
        self._state.fit_workers(file.site.room)
        earlier = SearchState.read(file.folder)
        file.may_skip_sample = earlier is not None
        if not self._state.halved:  # or halving checks its metric
            begun_with = earlier.objective.name if earlier else ""
            warnings += check_objective(self._state.objective.name, "sweep.sampler: tpe", begun_with=begun_with)
        for warning in warnings:
            print_notice(warning)

    def select(self, conditions: RunFilter) -> None:
        """Refuse it."""
        if self._state:
            raise ConfigError("--only: the runs of tpe follow from each other's results, so none can be left out")

    def revise(self, draft: Draft) -> None:
        """Want the folder's settings, and draw the first own ones."""
        if earlier := SearchState.read(self.file.folder):
            draft.competitors += [run for setting in earlier.settings for run in setting.runs]
        if self._state is None:
            return
        expanded, dropped = _plan_search(self._state, draft.trainings)
        if dropped:
            print_notice(f"the search ignores what does not fit this file: {format_count(dropped, 'earlier setting')}")
        draft.expanded = replace(expanded, runs=())
        draft.want(expanded.runs, kept_names=())
        draft.states = {state.id: state for state in self._state.mark_purged(draft.states.values())}
        draft.is_contest, draft.is_growing = True, bool(self._state.remaining)

    def claim(self, draft: Draft, idle: Sequence[str], restarted: Collection[str]) -> list[str]:
        """Forget the results of the runs that start over."""
        if self._state:
            self._state.results = {run: result for run, result in self._state.results.items() if run not in restarted}
        return list(idle)

    def runs_to_come(self, missing: Sequence[PlannedRun]) -> list[PlannedRun]:
        """Let the first missing run stand for all that are still to be drawn."""
        return list(missing[:1]) * self._state.remaining * self._state.runs_per_setting if self._state else []

    def summarize(self, draft: Draft) -> dict[str, Any]:
        """Return the section `search`."""
        return {"search": self._state.describe()} if self._state else {}

    def save(self) -> None:
        """Write ``search.json``, or move it away."""
        if self._state:
            self._state.save()
        elif path_exists(self.file.folder.search_file):
            SearchState.end(self.file.folder)
            print_notice("this file has no sweep.sampler: tpe, so the folder's search draws no more settings")


def new_search(source: SweepSource, resources: Resources) -> tuple[SearchState, ExpandedSweep, list[str]]:
    """Check a sweep file; return (its search, without settings; the runs of some random settings; warnings).

    Args:
        source: the sweep file. Its folder is not modified.
        resources: its resources as the cluster gets them.

    Raises:
        ConfigError: the file is invalid or too large, its runs cannot be compared, or Optuna is missing.
    """
    check_optuna_installed()
    sweep, runs = source.file.sweep, source.file.sweep.runs or 0
    # Before any run is built, which takes far longer than counting them.
    _check_run_count(runs, len(source._replace(draws=source.draws[:1]).combinations()))
    file = StoredFile.of(source, resources)
    search = SearchState(
        SweepFolder(source.folder), file.script, file.run_dir, file.values, file.site, file.directory, sweep.random,
        sweep.seed or 0, runs, Objective(""), halved=sweep.halving is not None,
    )  # fmt: skip
    sample, runs_per_setting, warnings = _check_random_settings(search)
    _check_run_count(runs, runs_per_setting)
    concurrent = sweep.concurrent or math.ceil(runs / DEFAULT_ROUNDS)
    if runs < STARTUP_SETTINGS + concurrent:
        warnings.append(
            f"sweep.runs: got {runs}, but settings are random until {STARTUP_SETTINGS} have a score, so tpe may never "
            f"choose one; ask for more runs" + (", or lower sweep.concurrent" if runs > STARTUP_SETTINGS else "")
        )
    search.objective = choose_objective(sample, "sweep.sampler: tpe")
    search.concurrent_runs = concurrent * runs_per_setting
    search.runs_per_setting = runs_per_setting
    return search, sample, warnings


def _check_run_count(settings: int, runs_per_setting: int) -> None:
    if settings * runs_per_setting > MAX_SEARCH_RUNS:
        raise ConfigError(
            f"sweep.runs: {settings:,} settings of {runs_per_setting:,} runs each are more than the "
            f"{MAX_SEARCH_RUNS:,} runs that tpe allows; ask for fewer settings, seeds or points of the grid"
        )


def _check_random_settings(search: SearchState) -> tuple[ExpandedSweep, int, list[str]]:
    """Return (the runs of the first valid settings; the most runs of one; a warning about invalid ones)."""
    draws = itertools.islice(iter_draws(search.space, _CHECKED_SETTINGS, search.seed), _CHECKED_SETTINGS)
    settings = list({repr(setting): setting for setting in draws}.values())
    valid, sizes, problems = [], [], list[str]()
    for setting in settings:
        try:
            sizes.append(len(expand_settings(search, [setting]).runs))
            valid.append(setting)
        except AllExcludedError:
            continue
        except ConfigError as error:
            problems += error.problems[:1]
    sample = expand_settings(search, valid or settings)
    skipped = f"{len(problems)} of {len(settings)} random settings are invalid, and such settings are skipped"
    return sample, max(sizes), [f"{skipped}; the first: {problem}" for problem in problems[:1]]


def _plan_search(search: SearchState, trainings: Trainings) -> tuple[ExpandedSweep, int]:
    """Give a new search the folder's settings and its first own ones, in memory.

    Returns:
        The runs of all its settings, and the number of earlier settings that have ceased to fit the sweep file.

    Raises:
        ConfigError: the folder's state is damaged, or no setting is valid.
    """
    earlier = SearchState.read(search.folder, even_ended=True)
    before = earlier.settings if earlier else []
    parts = list(_carry_over(search, before, trainings))
    dropped = sum(bool(old.runs) and not new.runs for old, new in zip(before, search.settings, strict=True))
    parts += _adopt_random_settings(search, trainings)
    if earlier:
        search.keep_lost_results(earlier, trainings.reselected)
    search.refresh_results({}, trainings.rules)
    halving = HalvingState.read(search.folder) if search.halved else None
    promoted = halving.decide().due if halving else {}
    # The submission restarts cancelled runs.
    for run, result in search.results.items():
        if result.state in {"cancelled", "interrupted"}:
            search.results[run] = Result()
    unfinished = sum(
        state == "open" or (state == "paused" and (run in promoted or not search.halved))
        for run, (state, _, _) in search.results.items()
    )
    while search.undrawn and (search.drawn < STARTUP_SETTINGS or unfinished < search.workers):
        if expanded := draw_setting(search, trainings):
            parts.append(expanded)
            unfinished += len(expanded.runs)
    if not parts:
        raise ConfigError("sweep.random: hardly any of its settings is valid; narrow it")
    runs = {(run.id, run.variant): run for part in parts for run in part.runs}
    repeated, kept = sum(part.repeated for part in parts), any(part.earlier for part in parts)
    return replace(parts[0], runs=tuple(runs.values()), repeated=repeated, earlier=kept), dropped


def _carry_over(search: SearchState, earlier: Sequence[DrawnSetting], trainings: Trainings) -> Iterator[ExpandedSweep]:
    """Add an earlier search's settings, and yield the runs of those that are in the space and still valid."""
    for setting in earlier:
        expanded = _try_expand(search, setting.values, trainings)
        search.settings.append(DrawnSetting(setting.values, expanded.distinct_ids if expanded else []))
        if expanded:
            yield expanded


def _adopt_random_settings(search: SearchState, trainings: Trainings) -> Iterator[ExpandedSweep]:
    """Add the settings that a random search has begun in the folder, and yield their runs."""
    others = trainings.listed.keys() - {run for setting in search.settings for run in setting.runs}
    for values in sample_settings(search.space, search.runs, search.seed) if others else ():
        expanded = _try_expand(search, values, trainings)
        if expanded and not others.isdisjoint(runs := expanded.distinct_ids):
            search.settings.append(DrawnSetting(values, runs))
            others.difference_update(runs)
            yield expanded
        if not others:
            return


def _try_expand(search: SearchState, values: dict[str, Any], trainings: Trainings) -> ExpandedSweep | None:
    with contextlib.suppress(ConfigError):
        if find_parameters(search.space, values) is not None:
            return expand_settings(search, [values], trainings)
    return None
