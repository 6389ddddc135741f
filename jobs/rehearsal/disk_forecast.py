"""Forecast the bytes and files of a sweep's folder from those of its short runs: at the end, and at their peak.

A finished run counts with `checkpoint.keep` checkpoints, that of a shared beginning, and half a copy of its best model.
A run in training has one more checkpoint while it writes the next. As many train at once as the resources allow, but of
a climb only one round. Folders count as files, and sizes are not rounded up to blocks. ``tests/stress/quota`` compares
the forecast with a measured peak.
"""

import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from structlearn.hpc.config.rehearsal_log import LaunchCosts, read_launch_costs
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.shared_beginning import find_length_dependence, last_shared_step
from structlearn.hpc.files.model_files import DiskUsage, list_model_files, measure_paths
from structlearn.hpc.files.record_layout import TABLES
from structlearn.hpc.run_folder import RECORD_FILE, REHEARSAL_LOG, complete_checkpoints
from structlearn.jobs.rehearsal.estimate import count_checkpoints, count_steps, training_seconds, with_measured_steps
from structlearn.jobs.rehearsal.short_runs import Kind
from structlearn.jobs.sweep.file.expansion import ExpandedSweep, SweepSource
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.file.sweep_section import Tuning
from structlearn.jobs.sweep.search.tuning.cell import Cell
from structlearn.jobs.sweep.search.tuning.file_cells import sample_finals, sample_run, trials_key
from structlearn.jobs.sweep.state.sweep_folder import RUNS_FILE, SUBMISSIONS_FILE, SweepFolder

_LOG_BYTES_PER_EPOCH: Final = 120
"""The line that a run prints."""
_MAX_PACKED_BYTES: Final = 1 << 20
"""Up to this many bytes of numbers, a record holds them twice (``hpc/files/record_packed_copy.py``)."""


class RunSize(NamedTuple):
    """The folder of one run: while it writes a checkpoint, once it has finished, and as a trial without a model."""

    training: DiskUsage
    finished: DiskUsage
    without_model: DiskUsage


class _Group(NamedTuple):
    """Runs of one size. At most `width` of them can train at once; `cell` is empty if they belong to none."""

    run: str
    expected: int
    limit: int
    width: int
    cell: str = ""
    is_trial: bool = False


def typical_trials(keys: int) -> int:
    """Return how many trials a climb is assumed to take.

    In ``benchmarks/``, one key took 8 trials from a good start, two took 18, three 34 and four 54. Two keys took 28
    from a start that was 100 times off. The limit is far above these, and so says little about what a study will leave.
    """
    return max(1, math.ceil(keys * (7 + 1.5 * keys)))


def estimate_run_size(
    run_dir: Path, config: Config, launches: Sequence[LaunchCosts], *, shares: bool = True
) -> RunSize:
    """Scale the folder of a finished short run to a run of full length with this `config`."""
    checkpoints, counted = sorted(complete_checkpoints(run_dir)), set[int]()
    newest = measure_paths(checkpoints[-1:], counted)
    shared = newest - measure_paths(checkpoints[-1:], counted)  # frozen weights, which all checkpoints link
    rest = measure_paths([run_dir]) - measure_paths([run_dir / REHEARSAL_LOG])
    small_files = rest - measure_paths(list_model_files(run_dir))
    rest -= measure_paths(checkpoints)

    rows = _count_record_bytes(config, launches)
    added_to_record = rows * (2 if rows <= _MAX_PACKED_BYTES else 1)
    growth = DiskUsage(added_to_record + config.total_epochs * _LOG_BYTES_PER_EPOCH)
    record = measure_paths([run_dir / RECORD_FILE]) + DiskUsage(added_to_record)

    last, own = launches[-1], newest - shared
    best_model = DiskUsage(last.weight_bytes[1] if last.selects_best and config.total_epochs > 1 else 0)
    if last.selects_best and not last.is_last_best:
        own -= DiskUsage(last.weight_bytes[1])
    unpruned = DiskUsage(round(own.bytes * launches[0].weight_bytes[0] / max(1, last.weight_bytes[1])), own.files)
    largest = max(unpruned, own + best_model + DiskUsage(rows), key=lambda usage: usage.bytes)
    # Whether the last epochs are the best ones cannot be known, so a finished run counts with half of that copy.
    typical = own + best_model * 0.5 + DiskUsage(rows)

    written, keep = count_checkpoints(config, launches), config.checkpoint.keep
    if config.checkpoint.is_timed:
        timed = training_seconds(config, launches) // config.checkpoint.min_interval_s
        written = min(config.total_epochs, written + int(timed))
    steps = count_steps(config, launches)
    if shares and last_shared_step(config, steps) < steps and not any(find_length_dependence(config)):
        written, keep = written + 1, keep + 1  # its beginning
    return RunSize(
        training=rest + growth + shared + record + largest * min(written, keep + 1),  # the oldest one goes afterwards
        finished=rest + growth + shared + typical * min(written, keep),
        without_model=small_files + growth,
    )


def _count_record_bytes(config: Config, launches: Sequence[LaunchCosts]) -> int:
    """Return the bytes of the tables that grow with a run's length. Its checkpoints hold them, too."""
    rows = dict.fromkeys(("epochs", "marks", "profile"), config.total_epochs)
    consensus_every = None if config.exchange.is_replicated else config.consensus_every
    intervals = {"steps": config.record.every_steps, "consensus": consensus_every}
    rows |= {table: count_steps(config, launches) // every for table, every in intervals.items() if every}
    return sum(8 * len(TABLES[table].fields) * count for table, count in rows.items())


class DiskForecast:
    """The room that the runs of a sweep file will take.

    Args:
        scratch: the folder of the finished rehearsal.
        kinds: its kinds.
        source: the file.
        sweep: its runs.
        cells: its cells.
    """

    def __init__(
        self,
        scratch: SweepFolder,
        kinds: Sequence[Kind],
        source: SweepSource,
        sweep: ExpandedSweep,
        cells: Sequence[Cell],
    ) -> None:
        self._groups = _list_groups(source, sweep, cells)
        self._keeps_models = (source.file.sweep.tuning or Tuning()).keep_models
        shares = source.file.sweep.share_beginnings
        self._sizes, self._resources = dict[str, RunSize](), dict[str, Resources]()
        for kind in kinds:
            run_dir, by_length = scratch.run_dir(kind.short_run.id), dict[object, RunSize]()
            launches = read_launch_costs(run_dir)
            for run in kind.runs:
                config = with_measured_steps(run, launches)
                length = config.total_epochs, config.steps, config.checkpoint
                if length not in by_length:
                    by_length[length] = estimate_run_size(run_dir, config, launches, shares=shares)
                self._sizes[run.id], self._resources[run.id] = by_length[length], run.resources
        # The sweep's lists and its jobs' logs grow with the number of runs; the copy of the code does not.
        lists = measure_paths([scratch.metadata / RUNS_FILE, scratch.metadata / SUBMISSIONS_FILE])
        growing = DiskUsage(lists.bytes) + measure_paths(scratch.logs.iterdir())
        self._fixed = measure_paths([scratch.metadata]) - growing
        self._per_run = growing * (1 / len(scratch.runs()))

    def bytes_of(self, kind: Kind) -> int:
        """Return what the runs of a kind leave, on average, times their number."""
        ids = {run.id for run in kind.runs}
        groups = [group for group in self._groups if group.run in ids]
        total = sum(self._left_by(group).bytes * group.limit for group in groups)
        return round(total * len(kind.runs) / max(1, sum(group.limit for group in groups)))

    def summarize(self, at_a_time: Callable[[Resources], int]) -> dict[str, Any]:
        """Return the totals for the report, if that many runs with the same resources can train at once."""
        left, peak = self._total(self._groups), self._peak(self._groups, at_a_time)
        totals = {
            "disk_bytes": left.bytes,
            "disk_files": left.files,
            "peak_bytes": peak.bytes,
            "peak_files": peak.files,
        }
        if any(group.limit > group.expected for group in self._groups):
            at_limit = self._peak([group._replace(expected=group.limit) for group in self._groups], at_a_time)
            totals |= {"limit_bytes": at_limit.bytes, "limit_files": at_limit.files}
        if trials := [group for group in self._groups if group.is_trial]:
            totals["expected_trial_runs"] = sum(group.expected for group in trials)
            models = sum(
                (self._left_by(group) - self._sizes[group.run].without_model).bytes * group.expected for group in trials
            )
            totals["trial_model_bytes"] = models
        return totals

    def _left_by(self, group: _Group) -> DiskUsage:
        size = self._sizes[group.run]
        return size.without_model if group.is_trial and not self._keeps_models else size.finished

    def _total(self, groups: Sequence[_Group]) -> DiskUsage:
        return sum(((self._left_by(group) + self._per_run) * group.expected for group in groups), self._fixed)

    def _peak(self, groups: Sequence[_Group], at_a_time: Callable[[Resources], int]) -> DiskUsage:
        """Return the most that the folder holds: while the last final runs train, or while the last trials do.

        A cell whose trials train has no final runs yet. Any other cell may have finished.
        """
        finals = [group for group in groups if not group.is_trial]
        moments = [self._total(groups) + self._in_training(finals, at_a_time)[0]]
        extra, cells = self._in_training([group for group in groups if group.is_trial], at_a_time)
        begun = [group for group in groups if group.is_trial or group.cell not in cells]
        moments.append(self._total(begun) + extra)
        return DiskUsage(max(usage.bytes for usage in moments), max(usage.files for usage in moments))

    def _in_training(
        self, groups: Sequence[_Group], at_a_time: Callable[[Resources], int]
    ) -> tuple[DiskUsage, set[str]]:
        """Return what the largest runs that can train together hold beyond what they leave, and their cells."""
        extras = {group: self._sizes[group.run].training - self._left_by(group) for group in groups}
        total, cells, room = DiskUsage(), set[str](), dict[str, int]()
        for group in sorted(groups, key=lambda group: -extras[group].bytes):
            resources = self._resources[group.run]
            array = repr(resources)  # each set of resources has a job array, with its own limit
            if array not in room:
                room[array] = at_a_time(resources)
            if count := min(group.width, room[array]):
                room[array] -= count
                total += extras[group] * count
                cells.add(group.cell)
        return total, cells


def _list_groups(source: SweepSource, sweep: ExpandedSweep, cells: Sequence[Cell]) -> list[_Group]:
    """Return the runs that the file lists, the trials that its climbs will add, and the final runs of its cells."""
    runs = [run for run in sweep.combination_runs if run.id not in sweep.templates]
    results = {run.id for run in runs if not (run.variant and run.variant.stage == "tuning")}
    groups = {run: _Group(run, 1, 1, 1) for run in results}
    added, finals = [], sample_finals(source, sweep, cells)
    seeds = (source.file.sweep.tuning or Tuning()).seeds
    counted = set[tuple[str, str]]()
    for cell in cells:
        for run in cell.trial_runs:
            groups.setdefault(run, _Group(run, 1, 1, 1, cell.key, is_trial=True))
        if cell.trial_limit and trials_key(cell, sweep) not in counted:
            counted.add(trials_key(cell, sweep))
            search = source.searches[cell.variant]
            climbs, keys = seeds * len(search.candidates), len(search.climbed)
            width = climbs * (3 + 2 * keys if keys else 1)  # the widest round of a typical climb
            count, limit = climbs * typical_trials(keys), seeds * cell.trial_limit
            added.append(_Group(sample_run(cell, sweep).id, count, limit, width, cell.key, is_trial=True))
        added.append(_Group(finals[cell.key].id, cell.runs_to_come, cell.runs_to_come, cell.runs_to_come, cell.key))
    return [*groups.values(), *added]
