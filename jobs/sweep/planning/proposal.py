"""A sweep file as it is submitted, checked as far as that is possible without the results on disk."""

import os
from collections.abc import Sequence
from pathlib import Path

from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.expansion import SweepSource, expand_sweep
from structlearn.jobs.sweep.file.run_filter import RunFilter
from structlearn.jobs.sweep.file.run_kind import variant_name
from structlearn.jobs.sweep.file.training_runs import SweepRun, TrainingKind
from structlearn.jobs.sweep.search.proposed import Site, Submitted
from structlearn.jobs.sweep.search.stored import propose_searches


class Proposal:
    """A checked sweep file. It prints its warnings.

    Args:
        source: the file.
        path: its path.
        only: the conditions of ``--only``.
        site: where it is submitted.

    Attributes:
        file: the file, and the part that meets the conditions.
        searches: each kind of search.
        samples: the part's runs, and runs like the ones that will follow from them.

    Raises:
        ConfigError: the file is invalid, or its runs cannot be compared.
    """

    def __init__(self, source: SweepSource, path: Path, only: Sequence[str], site: Site) -> None:
        file = self.file = Submitted(source, os.path.relpath(path), site, is_partial=bool(only))
        self.searches = propose_searches(file)
        file.whole = site.prepare(file.sample or expand_sweep(file.source))
        file.select(lambda _: True)
        for search in self.searches:
            search.check()
        _warn_of_equal_variants(file)
        if only:
            conditions = RunFilter(only, [*file.whole.runs, *file.finals], source.file.sweep.seed_values)
            file.select(conditions.accepts)
            for search in self.searches:
                search.select(conditions)
        later = [run for search in self.searches for run in search.samples()]
        self.samples = list({run.id: run for run in (*file.runs, *later)}.values())
        if not self.samples:
            raise ConfigError(f"--only: no run of this file has {' and '.join(only)}; loosen a condition")
        if only and isinstance(source.kind, TrainingKind):
            source.kind.check_inputs([run for run in self.samples if isinstance(run, SweepRun)])
        for search in self.searches:
            search.prepare()


def _warn_of_equal_variants(file: Submitted) -> None:
    by_variant: dict[str, set[object]] = {variant_name(run): set() for run in file.runs}
    for run in (*file.runs, *file.finals):
        if variant_name(run) in by_variant:
            by_variant[variant_name(run)].add((run.id, run.training.rule))
    first_names: dict[frozenset[object], str] = {}
    for name, made in by_variant.items():
        first = first_names.setdefault(frozenset(made), name)
        if first != name:
            print_notice(f"sweep.variants: {first} and {name} make the same runs, so their rows will be equal")
