"""Draw the next settings of a search and create their runs: what a job does between two runs, under the sweep's lock.

The jobs of a search form a pool of `workers`. A run is *open* while it needs training, and *waiting* while it is open
and has no job. Settings are drawn while fewer runs are open than there are workers; a job that then finds no waiting
run ends. So the pool shrinks after its random start, and grows again if it has lost a job.

A setting is saved before its runs are created. If the job dies in between, the next one creates them.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache
from typing import Any, Final

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.expansion import ExpandedSweep, expand_sweep
from structlearn.jobs.sweep.file.run_kind import variant_name
from structlearn.jobs.sweep.search.halving.state import HalvingState
from structlearn.jobs.sweep.search.results import Result
from structlearn.jobs.sweep.search.tpe.sampler import suggest_setting
from structlearn.jobs.sweep.search.tpe.state import DrawnSetting, SearchState
from structlearn.jobs.sweep.state.run_states import newest_jobs
from structlearn.jobs.sweep.state.submitted_code import creating_runs
from structlearn.jobs.sweep.state.sweep_folder import list_runs
from structlearn.jobs.sweep.state.trainings import Trainings

RETURN_TIMEOUT_S: Final = 120.0
"""Seconds for which a job whose run has ended is expected back. Until then, no other job is submitted in its place."""


def expand_settings(
    search: SearchState, settings: Sequence[dict[str, Any]], trainings: Trainings | None = None
) -> ExpandedSweep:
    """Return the runs of settings, in their folders if `trainings` are given.

    Raises:
        ConfigError: a setting is invalid, or `exclude` leaves no run.
    """
    with search.stored_file.in_directory():
        source = search.stored_file.parse(search.folder.path.absolute(), settings)
        expanded = expand_sweep(source)
        runs = [trainings.find(run, source) for run in expanded.runs] if trainings else expanded.runs
    return replace(expanded, runs=tuple(run.with_resources(replace(run.resources, site=search.site)) for run in runs))


def draw_setting(search: SearchState, trainings: Trainings) -> ExpandedSweep | None:
    """Add the next setting to a search in memory, and return its runs; None if the space has no further valid one.

    Raises:
        ConfigError: settings that were valid no longer are; the data may be gone, for example.
    """
    known = {run for setting in search.settings for run in setting.runs}

    def expand_if_new(setting: dict[str, Any]) -> ExpandedSweep | None:
        try:
            expanded = expand_settings(search, [setting], trainings)
        except ConfigError:
            if known:  # an earlier setting raises too, unless the new one is at fault
                expand_settings(search, [next(each.values for each in search.settings if each.runs)])
            return None
        return None if known.issuperset(run.id for run in expanded.runs) else expanded

    found = suggest_setting(search.space, search.history(), expand_if_new, seed=search.seed, runs=search.runs)
    search.exhausted = found is None
    if found is None:
        return None
    values, expanded = found
    search.settings.append(DrawnSetting(values, expanded.distinct_ids))
    return expanded


def open_runs(search: SearchState, halving: HalvingState | None) -> dict[str, bool]:
    """Return the runs that need training, most urgent first, and for each whether it is waiting for a job."""
    if search.halved and halving:
        return {run: not halving.trials[run].until for run in halving.decide().due}
    jobs = newest_jobs(search.folder.submissions())
    runs = (run for setting in search.settings for run in setting.runs)
    return {run: run not in jobs for run in runs if search.results.get(run, Result()).state in {"open", "paused"}}


def advance_search(
    search: SearchState,
    halving: HalvingState | None,
    ended: str | None = None,
    stopping: Callable[[], bool] = lambda: False,
) -> list[str]:
    """Read new results, draw settings until all workers have a run, and save; return the ids of the new runs.

    `ended` is the run that the calling job has trained last; None for a command, which waits for no job.
    An invalid sweep does not end the job, which may have other runs to train. `status` shows the error.
    """
    created: list[str] = []
    search.error = ""

    @cache
    def trainings() -> Trainings:
        return Trainings(search.folder, lambda: expand_settings(search, [dict(search.history()[0][0])]).runs)

    try:
        if search.unwritten:
            with creating_runs(search.folder) as give_code:
                unwritten = expand_settings(search, [search.settings[-1].values], trainings())
            created += _create_runs(search, unwritten, halving, give_code, trainings())
        _read_results(search, halving, ended)
        while search.undrawn and not search.folder.is_halted:
            runs = open_runs(search, halving)
            expected = len(search.unreported) if any(runs.values()) else 0  # these jobs draw for themselves
            if len(runs) + expected >= search.workers or (created and stopping()):
                break
            with creating_runs(search.folder) as give_code:
                expanded = draw_setting(search, trainings())
            if expanded:
                search.unwritten = 1
                search.save()
                created += _create_runs(search, expanded, halving, give_code, trainings())
    except ConfigError as error:
        search.error = error.problems[0]
    if halving:
        halving.growing = search.halved and bool(search.remaining)
        halving.save()
    search.save()
    return created


def _read_results(search: SearchState, halving: HalvingState | None, ended: str | None) -> None:
    """Refresh the results, and note the runs whose jobs are about to come for their next one."""
    before, now = open_runs(search, halving).keys(), time.time()
    search.refresh_results(halving.trials if halving else {}, new_rules={})
    seen = dict.fromkeys(before - open_runs(search, halving).keys(), now) | search.unreported
    recent = {run: at for run, at in seen.items() if run != ended and abs(now - at) < RETURN_TIMEOUT_S}
    search.unreported = {} if ended is None else recent


def _create_runs(
    search: SearchState,
    expanded: ExpandedSweep,
    halving: HalvingState | None,
    give_code: Callable[[list[str]], None],
    trainings: Trainings,
) -> list[str]:
    """Create the runs of the last setting, unless they exist; return their ids."""
    trainings.request_rules(expanded.run_ids)
    with search.stored_file.in_directory():
        for run in expanded.runs:
            run.freeze()
    give_code(expanded.distinct_ids)
    file, names = search.stored_file.save(search.folder), {variant_name(run) for run in expanded.runs}
    trainings.listed, _ = list_runs(trainings.listed, expanded.runs, names, file)
    trainings.save(trainings.listed, expanded.run_ids)
    if halving and expanded.halving:
        halving.add_trials(expanded.runs, expanded.kind.loss_columns(expanded.runs))
        halving.save()
    search.unwritten = 0
    return expanded.distinct_ids


def runs_needing_workers(search: SearchState, halving: HalvingState | None) -> list[str]:
    """Return the waiting runs that get new jobs, because the pool has fewer than `workers`."""
    runs = open_runs(search, halving)
    waiting = [run for run, waits in runs.items() if waits]
    busy = len(runs) - len(waiting)
    room = max(search.workers - busy - len(search.unreported), 0 if busy else 1)
    return [] if search.folder.is_halted else waiting[:room]
