"""A sweep file as it is submitted, checked as far as that is possible without the results on disk."""

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.expansion import ExpandedSweep, SweepSource, expand_sweep
from structlearn.jobs.sweep.file.halving_rule import LOSSES_DIFFER
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.file.run_filter import RunFilter
from structlearn.jobs.sweep.file.run_kind import Run
from structlearn.jobs.sweep.file.training_runs import SweepRun, TrainingKind
from structlearn.jobs.sweep.search.halving.state import HalvingState
from structlearn.jobs.sweep.search.interface import Room
from structlearn.jobs.sweep.search.results import check_objective
from structlearn.jobs.sweep.search.tpe.planning import new_search
from structlearn.jobs.sweep.search.tpe.state import SearchState
from structlearn.jobs.sweep.search.tuning.file_cells import (
    FindDefaults,
    find_starts,
    keep_earlier_draws,
    make_cells,
    sample_finals,
    sample_run,
)
from structlearn.jobs.sweep.search.tuning.planning import Submitted
from structlearn.jobs.sweep.search.tuning.prerequisites import add_prerequisites
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


@dataclass(frozen=True)
class Site:
    """What a sweep needs to know of the cluster and of the machine that submits it.

    Attributes:
        room: how many runs the cluster trains at a time.
        place: returns resources as the cluster gets them.
        prepare: checks runs for the cluster, and returns them with those resources.
        find_defaults: asks custom code for its defaults.
    """

    room: Room
    place: Callable[[Resources], Resources]
    prepare: Callable[[ExpandedSweep], ExpandedSweep]
    find_defaults: FindDefaults


class Proposal:
    """A checked sweep file. It prints its warnings.

    Args:
        source: the file.
        path: its path.
        only: the conditions of ``--only``.
        site: where it is submitted.

    Attributes:
        whole: all that the file itself tells of its runs. That includes templates, and with TPE it is only a sample.
        finals: a run like the final ones for each cell of the file, by its key.
        part: the runs and cells that meet the conditions.
        samples: those runs, and runs like the ones that these cells will get.

    Raises:
        ConfigError: the file is invalid, or its runs cannot be compared.
    """

    def __init__(self, source: SweepSource, path: Path, only: Sequence[str], site: Site) -> None:
        self.source, self.folder, self.site = keep_earlier_draws(source), SweepFolder(source.folder), site
        self.tpe: SearchState | None = None
        warnings: list[str] = []
        if source.file.sweep.sampler == "random":
            expanded = expand_sweep(self.source)
        else:
            self.tpe, expanded, warnings = new_search(self.source, site.place(source.file.resources))
            self.tpe.fit_workers(site.room)
        for warning in [*warnings, *self._check_objective(expanded)]:
            print_notice(warning)
        self.whole = site.prepare(expanded)
        if expanded.halving and expanded.kind.loss_columns(expanded.runs):
            print_notice(LOSSES_DIFFER)
        runs = [run for run in self.whole.runs if run.id not in self.whole.templates]
        self.part = Submitted(self.source, os.path.relpath(path), runs, make_cells(self.source, self.whole))
        self.finals = sample_finals(self.source, self.whole, self.part.cells)
        if only:
            self.part = self._select_part(only)
            if isinstance(source.kind, TrainingKind):
                source.kind.check_inputs([run for run in self._sample_runs() if isinstance(run, SweepRun)])
        for assumption in find_starts(self.source, self.whole, self.part.cells, site.find_defaults):
            print_notice(assumption)
        self.samples = self._sample_runs()

    @property
    def continues_sampling(self) -> bool:
        """Whether TPE has begun in the folder, so that the samples may never train."""
        return self.tpe is not None and self.folder.search_file.exists()

    def _check_objective(self, expanded: ExpandedSweep) -> list[str]:
        if expanded.halving:
            halving = HalvingState.read(self.folder)
            begun_with = str(halving.rule.metric) if halving else ""
            return check_objective(str(expanded.halving.metric), "sweep.halving", begun_with=begun_with)
        if self.tpe:
            earlier = SearchState.read(self.folder)
            begun_with = earlier.objective.name if earlier else ""
            return check_objective(self.tpe.objective.name, "sweep.sampler: tpe", begun_with=begun_with)
        return []

    def _sample_runs(self) -> list[Run]:
        runs, cells = {run.id: run for run in self.whole.runs}, self.part.cells
        templates = [sample_run(cell, self.whole, runs) for cell in cells]
        finals = sample_finals(self.source, self.whole, cells).values()
        return list({run.id: run for run in (*self.part.runs, *templates, *finals)}.values())

    def _select_part(self, only: Sequence[str]) -> Submitted:
        """Return the runs that meet the conditions. A cell is selected with all its trials. Raises ConfigError."""
        sweep, everything = self.source.file.sweep, self.part
        if sweep.sampler != "random":
            raise ConfigError("--only: the runs of tpe follow from each other's results, so none can be left out")
        conditions = RunFilter(only, [*self.whole.runs, *self.finals.values()], sweep.seed_values)
        trials = {run for cell in everything.cells for run in cell.trial_runs}
        selected = {run.id for run in everything.runs if run.id not in trials and conditions.accepts(run)}
        seeds = [seed for seed in sweep.seed_values if conditions.accepts_seed(seed)]
        keys = set()
        for cell in everything.cells:
            chosen = [*cell.space, *self.source.searches[cell.variant].inherited]
            if seeds and conditions.accepts(self.finals[cell.key], ignored=["seed", *chosen]):
                if tuned := [key for key in conditions.keys if key in chosen]:
                    raise ConfigError(f"--only: tuning chooses {tuned[0]} for {cell.variant}; select by another key")
                if seeds != sweep.seed_values:
                    cell.only_seeds, cell.seeds = seeds, min(cell.seeds, len(seeds))
                keys.add(cell.key)
        if not selected and not keys:
            raise ConfigError(f"--only: no run of this file has {' and '.join(only)}; loosen a condition")
        keys, selected = add_prerequisites(everything, keys, selected)
        cells = [cell for cell in everything.cells if cell.key in keys]
        selected.update(run for cell in cells for run in cell.trial_runs)
        return everything._replace(
            runs=[run for run in everything.runs if run.id in selected],
            cells=cells,
            other_runs=frozenset(run.id for run in everything.runs if run.id not in selected),
            other_cells=[cell for cell in everything.cells if cell.key not in keys],
            is_partial=True,
        )
