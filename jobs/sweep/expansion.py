"""Load a sweep file, validate it, and expand its variants, grid, zip, random search and seeds into runs."""

import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import partial
from math import prod
from pathlib import Path
from typing import Annotated, Any, Final, Literal, NamedTuple

from pydantic import Field

from structlearn._compat.unnumbered_sweeps import infer_sweep_defaults
from structlearn.hpc.config.default_sets import latest_defaults_version
from structlearn.hpc.config.error_messages import SWEEP_SECTIONS
from structlearn.hpc.config.loading import load_raw_values, validate_section
from structlearn.hpc.config.overrides import set_dotted_key
from structlearn.hpc.config.user_input import fold_spelling, normalize_input
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.defaults import load_defaults_version
from structlearn.jobs.sweep.halving_rule import Halving, check_trial_count
from structlearn.jobs.sweep.key_spelling import (
    check_distinct_keys,
    normalize_exclude_rule,
    normalize_section_names,
    restore_aliases,
)
from structlearn.jobs.sweep.random_search import flatten_space, iter_leaves, longest_draw, sample_settings
from structlearn.jobs.sweep.resources import Resources, apply_site_preset
from structlearn.jobs.sweep.run_kind import EXPLICIT_NULL, Run, RunKind, Variant
from structlearn.jobs.sweep.run_labels import make_labels
from structlearn.jobs.sweep.script_runs import ScriptKind, has_command
from structlearn.jobs.sweep.training_runs import TrainingKind
from structlearn.jobs.sweep.variants import VARIANT_KEY, normalize_variants, resolve_variant_rule, variant_problems
from structlearn.methods.options import Count, Natural, Text, section

_Values = dict[Text, Annotated[list[Any], Field(min_length=1)]]
MAX_RUNS: Final = 100_000
"""Maximum number of combinations in a sweep, including the excluded ones."""
MAX_CHARACTERS: Final = 200_000_000
"""Maximum length of the keys and values of all combinations together: each run has its own copy of a long text."""
MAX_SETTINGS: Final = 1000
"""Maximum of `sweep.runs` for TPE: jobs decide one at a time, and a suggestion takes longer with each setting."""
MAX_SEARCH_RUNS: Final = 10_000
"""Maximum number of runs for TPE, with seeds and grid: each new setting rewrites the list of runs."""
_MAX_NAMED_RUNS: Final = 3
"""Number of runs listed in the message for a problem that many runs share."""
_MAX_LABEL_LENGTH: Final = 300
"""Characters of a run's label in that message."""


class AllExcludedError(ConfigError):
    """The rules of `sweep.exclude` leave no run."""


@section
class Sweep:
    """Settings that vary. Keys are dotted, as on the command line: optimizer.lr, resources.ranks, pruning.name.

    A sweep has at most 100,000 runs, whose keys and values have at most 200 million characters together. A *setting* is
    a set of runs that differ only in their seeds.

    **Variants.** A variant's keys, nested or dotted, act like overrides on the command line: they are merged into the
    file's sections, another `name` starts its section afresh, and null sets a key to null. They may set `resources`.
    A key that `grid`, `zip`, `random` or `seeds` varies is refused, as are two variants that make the same run.
    Names are no part of a run's identity: submitting with other names, or in another order, only relabels the runs.
    The runs of a variant that was edited or removed keep their name, and reports show the keys in which they differ.

    **Random search.** `log_uniform` and `log_integer` draw each order of magnitude equally often. Integer bounds are
    included, and all bounds lie within ±10^15. Numbers are rounded to four digits, or more in a narrow interval. The
    sequence depends only on the keys, their distributions and `sweep.seed`. Distributions may stand inside lists and
    choices, and a chosen section replaces the file's whole section:

    ```yaml
    random:
      model.widths: [{log_integer: [16, 512]}, {integer: [16, 64]}]
      optimizer:
        choice:
          - {name: sgd, lr: {log_uniform: [0.01, 1]}}
          - {name: adam, lr: {log_uniform: [0.0001, 0.01]}}
    ```

    A last width that equals the number of classes is the output layer, so keep its interval above that number.

    **TPE** (Bergstra et al. 2011) needs Optuna wherever jobs run, and takes up to 1,000 settings and 10,000 runs.
    Settings are random until ten have a score. The objective is the metric of `halving`, else `monitor`, else
    `valid_accuracy` (`valid_loss` for a regression or a script). A run counts with its selected model, a script with
    the value that `monitor.answer` names, and a setting with the mean over its seeds, variants and grid.

    - A setting that is still training counts as poor, so that concurrent settings differ. One that halving has paused
      is a pruned trial.
    - A setting with a run that diverged, failed or has no score ranks last. A cancelled run is left out. Both count
      toward `runs`.
    - An invalid, excluded or repeated suggestion is skipped. After ten in a row, the next setting is random. If no
      valid setting is left, the search ends early.
    - Resubmitting with more `runs` continues from all results, also those of a random search with the same space and
      `sweep.seed`. With other bounds it keeps the settings inside the new space; adding or removing a key keeps none.
      Any other change trains the settings drawn so far in their new form. `sampler: random` suspends the search.
    - With `resources.parallel: 1` or `--cluster debug` the search is reproducible for one version of Optuna, even if it
      is interrupted. Otherwise it depends on the order in which runs end.
    - There is no daemon. A job that ends a run draws the next setting from `sweep/search.json`, so jobs keep their
      cores until the search ends. Where compute nodes may not submit, a run that needs other resources waits for a free
      job or for `retry`.
    """

    variants: dict[Any, dict[Text, Any] | None] = Field(default_factory=dict)
    """Named settings, as {NAME: {KEY: VALUE, ...}}; {} is the file itself. Each is combined with all that follows."""
    grid: _Values = Field(default_factory=dict)
    """Keys with lists of values: every combination is a run. null: the file's own value."""
    zip: _Values = Field(default_factory=dict)
    """Keys with equally long lists: the first values go together, then the second, ... null: the file's own value."""
    random: dict[Text, Any] = Field(default_factory=dict)
    """Keys with a distribution: {log_uniform: [a, b]}, {uniform: [a, b]}, {integer: [a, b]}, {log_integer: [a, b]} or
    {choice: [a, b, ...]}, also within a list or a section. Each drawn setting is combined with grid, zip and seeds."""
    runs: Annotated[Count, Field(le=MAX_RUNS)] | None = None
    """Number of different settings that are drawn from `random`. A larger number later adds the next ones."""
    seed: Natural | None = None
    """Seed of the draws from `random`, not of the training; null: 0."""
    sampler: Literal["random", "tpe"] = "random"
    """How settings are drawn from `random`. random: all at once; tpe: by Optuna's tree-structured Parzen estimator as
    runs end, near those that have done well.
    """
    concurrent: Count | None = None
    """For `sampler: tpe`, the number of settings that train at the same time after the first ten. Fewer learn more from
    each other, and take longer. null: a tenth of `runs`."""
    seeds: Count | list[Natural] | None = None
    """Seeds for every combination: a number N for the seeds 0 to N - 1, or a list of seeds; null: the file's `seed`."""
    exclude: list[dict[Text, Any]] = Field(default_factory=list)
    """Rules that exclude combinations: a combination is skipped if it matches all values of one rule. The key
    `variant` names a variant."""
    halving: Halving | None = None
    """Asynchronous successive halving (Li et al. 2020), which stops poor runs early; null: all train to their end."""


@section
class SweepFile:
    """The two sections that a sweep file has beside a run's configuration."""

    sweep: Sweep = Field(default_factory=Sweep)
    resources: Resources = Field(default_factory=Resources)


class SweepSource(NamedTuple):
    """A sweep file that is checked, but not yet expanded.

    Attributes:
        kind: what its runs are: trainings or scripts.
        folder: its `run_dir`.
        values: the keys of a run, as typed.
        sections: `sweep` and `resources`, as typed.
        file: these two sections, validated.
        draws: the settings from `sweep.random`.
    """

    kind: RunKind[Any]
    folder: Path
    values: dict[str, Any]
    sections: dict[str, Any]
    file: SweepFile
    draws: Sequence[dict[str, Any]]


@dataclass(frozen=True)
class ExpandedSweep:
    """The runs of a sweep file.

    Attributes:
        folder: the sweep's folder, which contains one folder per run, named by its id.
        runs: the distinct runs, in the order in which they start: seed by seed.
        repeated: the number of combinations that duplicated an earlier run.
        earlier: whether runs use the defaults of the earlier version with which the sweep began.
        halving: the successive halving rule, if there is one.
        defaults_version: the set of defaults for the folder to store; None if no single set explains its runs.
        kind: what the runs are: trainings or scripts.
    """

    folder: Path
    runs: tuple[Run, ...]
    repeated: int
    earlier: bool = False
    halving: Halving | None = None
    defaults_version: int | None = None
    kind: RunKind[Any] = field(default_factory=TrainingKind, compare=False, repr=False)

    @property
    def run_ids(self) -> set[str]:
        """The names of the runs' folders."""
        return {run.id for run in self.runs}


def load_sweep(path: Path, overrides: Sequence[str] = ()) -> ExpandedSweep:
    """Return the runs of a sweep file with ``--KEY.SUBKEY VALUE`` overrides, validated as far as this machine can.

    Raises:
        ConfigError: one message for every problem found, with its key and the affected runs.
    """
    return expand_sweep(load_sweep_source(path, overrides))


def load_sweep_source(path: Path, overrides: Sequence[str] = ()) -> SweepSource:
    """Load and check a sweep file with its overrides, but not yet its runs. Raises ConfigError."""
    kind: RunKind[Any] = ScriptKind() if has_command(path, overrides) else TrainingKind()
    return parse_sweep(kind, *kind.load_values(path, overrides))


def parse_sweep(
    kind: RunKind[Any], folder: Path | None, typed: Mapping[str, Any], draws: Sequence[dict[str, Any]] | None = None
) -> SweepSource:
    """Check what `kind.load_values` has returned. `draws` replace the random settings. Raises ConfigError."""
    sections = {key: typed[key] for key in SWEEP_SECTIONS if key in typed}
    common = {key: value for key, value in typed.items() if key not in SWEEP_SECTIONS}
    file = _validate_sections(sections)
    if folder is None:
        raise ConfigError("run_dir: missing; give the folder for the sweep's runs, such as runs/rates")
    _check_size(file.sweep, common)
    sweep, draws = _normalize_and_draw(file.sweep, common, kind, draws)
    _check_sweep(sweep)
    return SweepSource(kind, folder, common, sections, replace(file, sweep=sweep), draws)


def expand_sweep(source: SweepSource) -> ExpandedSweep:
    """Return the runs of a sweep file. Raises ConfigError."""
    sweep = source.file.sweep
    combinations = list(iter_combinations(sweep, source.draws))
    expanded = _expand_as_begun(partial(_expand_runs, source, combinations), source.folder)
    if sweep.halving is None:
        return expanded
    halving, runs = source.kind.apply_halving(sweep.halving, expanded.runs)
    return replace(expanded, halving=halving, runs=tuple(runs))


def _expand_as_begun(expand: Callable[[int], ExpandedSweep], folder: Path) -> ExpandedSweep:
    """Expand a sweep with the set of defaults that it began with. `expand` takes the number of a set."""
    latest, stored = latest_defaults_version(), load_defaults_version(folder)
    if stored is None:
        return infer_sweep_defaults(expand, latest)
    expanded = expand(stored)
    with suppress(ConfigError):
        return replace(expanded, earlier=stored != latest and expanded.run_ids != expand(latest).run_ids)
    return replace(expanded, earlier=True)


def load_resources(path: Path | None, overrides: Sequence[str] = ()) -> tuple[Resources, frozenset[str]]:
    """Return (the `resources` section of a sweep file, the keys that it sets). A `path` of None means no file.

    The site preset supplies the keys that it does not set. Other sections are not checked.

    Raises:
        ConfigError: one message for every problem found.
    """
    sections = normalize_input(normalize_section_names(load_raw_values(path, overrides)).get("resources"), Resources)
    return _validate_sections({"resources": sections}).resources, frozenset(sections or ())


def _validate_sections(values: Mapping[str, Any]) -> SweepFile:
    given = normalize_input({key: value for key, value in values.items() if value is not None}, SweepFile)
    file = validate_section(given, SweepFile)
    return replace(file, resources=apply_site_preset(file.resources, given.get("resources", {})))


def _normalize_and_draw(
    sweep: Sweep, values: Mapping[str, Any], kind: RunKind[Any], settings: Sequence[dict[str, Any]] | None
) -> tuple[Sweep, Sequence[dict[str, Any]]]:
    """Return (the `sweep` section with the spelling of its keys and values normalized, its random settings)."""
    parts = (sweep.grid, sweep.zip, flatten_space(sweep.random))
    grid, together, random, *rules = kind.spell_keys(parts, sweep.exclude, values)
    sweep = replace(sweep, grid=grid, zip=together, random=random)
    if settings is None:
        settings = sample_settings(random, sweep.runs, sweep.seed or 0) if random and sweep.runs else [{}]
    varied = grid | together | {key: [each.get(key) for each in settings] for key in random}
    check_distinct_keys(varied, values)
    inner = {
        fold_spelling(leaf): key
        for each in settings
        for key in each
        for leaf, _ in iter_leaves(key, each[key])
        if leaf != key
    }
    if twice := next((key for key in varied if fold_spelling(key) in inner), None):
        raise ConfigError(
            f"sweep: {twice} varies, and is also drawn with {inner[fold_spelling(twice)]}; remove one of them"
        )
    variants = normalize_variants(sweep.variants, values, kind)
    with_seeds = varied if sweep.seeds is None else varied | {"seed": []}
    problems = [problem for name in variants for problem in variant_problems(name, variants[name], with_seeds)]
    if problems:
        raise ConfigError(problems)
    if variants and "variant" not in varied:  # a script may have a key of that name
        rules = [resolve_variant_rule(rule, list(variants)) for rule in rules]
    exclude = [normalize_exclude_rule(rule, varied | {VARIANT_KEY: list(variants)}) for rule in rules]
    return replace(sweep, variants=dict(variants), exclude=exclude), settings


def _random_search_problems(sweep: Sweep) -> Iterator[str]:
    """Yield the conflicts between a random search and the other keys of the `sweep` section."""
    if sweep.random and sweep.runs is None:
        yield "sweep.runs: missing; give the number of settings to draw from sweep.random"
    for key in ("runs", "seed"):
        if getattr(sweep, key) is not None and not sweep.random:
            yield f"sweep.{key}: it is for sweep.random, which is empty; to repeat each run, give sweep.seeds"
    if sweep.sampler != "random" and not sweep.random:
        yield "sweep.sampler: it is for sweep.random, which is empty; give that the distributions to draw from"
    if sweep.concurrent is not None and sweep.sampler != "tpe":
        yield "sweep.concurrent: it is for sweep.sampler: tpe; to limit the jobs of any sweep, give resources.parallel"
    for key in sweep.random:
        if key in sweep.grid or key in sweep.zip:
            yield f"sweep: {key} is both in random and in {'grid' if key in sweep.grid else 'zip'}; remove one of them"


def _check_sweep(sweep: Sweep) -> None:
    """Raise ConfigError for mistakes in the section `sweep`."""
    problems = list(_random_search_problems(sweep))
    lengths = {key: len(column) for key, column in sweep.zip.items()}
    if len(set(lengths.values())) > 1:
        listing = ", ".join(f"{key} has {length}" for key, length in lengths.items())
        problems.append(f"sweep.zip: its lists must have equal lengths, but {listing}")
    twice = [key for key in sweep.grid if key in sweep.zip]
    problems += [f"sweep: {key} is both in grid and in zip; remove one of them" for key in twice]
    varied = [*sweep.grid, *sweep.zip, *sweep.random]
    for key in varied:
        where = "random" if key in sweep.random else "grid or zip"
        if key in {"run_dir", "sweep", "resources"} or key.startswith("sweep."):
            problems.append(f"sweep: {key} cannot vary over the runs of a sweep; leave it out of {where}")
        if key == "seed" and sweep.seeds is not None:
            problems.append(f"sweep: seed is in {where}, and sweep.seeds is set; remove one of them")
    if sweep.variants:
        varied.append(VARIANT_KEY)
    for rule in sweep.exclude:
        unknown = [key for key in rule if key not in varied and not (key == "seed" and sweep.seeds is not None)]
        problems += [f"sweep.exclude: {key} does not vary in this sweep; name keys of grid or zip" for key in unknown]
        if not rule:
            problems.append("sweep.exclude: an empty rule excludes every run; give it keys, or leave it out")
    if problems:
        raise ConfigError(problems)


def _check_size(sweep: Sweep, values: Mapping[str, Any]) -> None:
    """Raise ConfigError if a sweep is too large. This only counts, so it comes before anything is drawn or expanded."""
    settings = sweep.runs or 1
    seeds = len(sweep.seeds) if isinstance(sweep.seeds, list) else sweep.seeds or 1
    rows = max(map(len, sweep.zip.values()), default=1)
    runs = settings * seeds * rows * prod(map(len, sweep.grid.values())) * (len(sweep.variants) or 1)
    if runs > MAX_RUNS:
        count = f"{runs:,}" if runs <= 10**18 else "more than 10^18"  # Python refuses to print thousands of digits
        raise ConfigError(
            f"sweep: it has {count} combinations, and {MAX_RUNS:,} are allowed; split it into several sweeps"
        )
    if sweep.sampler == "tpe" and settings > MAX_SETTINGS:
        raise ConfigError(
            f"sweep.runs: got {settings:,}, and tpe allows {MAX_SETTINGS:,}; ask for fewer, or use random"
        )
    if sweep.halving and sweep.sampler != "tpe" and not sweep.exclude:  # only the expansion knows what is excluded
        check_trial_count(runs)
    per_run = len(repr(values)) + longest_draw(sweep.random)
    for column in (*sweep.grid.values(), *sweep.zip.values(), list(sweep.variants.values())):
        per_run += len(repr(column)) // (len(column) or 1)
    if runs * per_run > MAX_CHARACTERS:
        raise ConfigError(
            f"sweep: it has {runs:,} combinations of about {per_run:,} characters each, and {MAX_CHARACTERS:,} "
            f"characters are allowed in all; put long texts into files, or split it into several sweeps"
        )


def iter_combinations(sweep: Sweep, draws: Sequence[dict[str, Any]] = ({},)) -> Iterator[dict[str, Any]]:
    """Yield the values of each run. Seeds vary slowest, then draws, variants, the grid (last key fastest), and zip."""
    seeds = range(sweep.seeds) if isinstance(sweep.seeds, int) else sweep.seeds
    chosen_seeds = [{}] if seeds is None else [{"seed": seed} for seed in seeds]
    rows = [dict(zip(sweep.zip, row, strict=True)) for row in zip(*sweep.zip.values(), strict=True)] or [{}]
    points = itertools.product(*sweep.grid.values())
    variants = [{VARIANT_KEY: name} for name in sweep.variants] or [{}]
    for seed, setting, variant, point, row in itertools.product(chosen_seeds, draws, variants, points, rows):
        chosen = dict(zip(sweep.grid, point, strict=True)) | row | setting
        if setting:  # a section, or its name, replaces all keys below it that were set before
            chosen = {key: chosen[key] for key in sorted(chosen, key=_depth_key)}
        chosen |= seed | variant
        if not any(all(chosen[key] == value for key, value in rule.items()) for rule in sweep.exclude):
            yield {key: value for key, value in chosen.items() if value is not None}


def _depth_key(key: str) -> tuple[int, bool]:
    return key.count("."), not key.lower().endswith(".name")


def _expand_runs(source: SweepSource, combinations: Sequence[dict[str, Any]], defaults_version: int) -> ExpandedSweep:
    kind, folder, values, sections, file, _ = source
    runs: dict[str, Run] = {}
    problems: dict[str, list[str]] = {}
    repeated = 0
    if file.sweep.halving:
        check_trial_count(len(combinations))
    varied = [*file.sweep.grid, *file.sweep.zip, *file.sweep.random]
    variants = {name: Variant(name, position) for position, name in enumerate(file.sweep.variants)}
    for named, label in zip(combinations, _label_combinations(source, combinations), strict=True):
        combination = _apply_variant(named, file.sweep)
        chosen = combination | {key: None for key in varied if key not in combination}
        own = {key: value for key, value in chosen.items() if not key.startswith("resources.")}
        try:
            run = kind.build_run(values, own, label, _run_resources(sections, file, combination), defaults_version)
            run = replace(run, variant=variants.get(named.get(VARIANT_KEY)))
            first = runs.setdefault(run.id, run)
            kind.check_duplicate(run, first)
            _check_same_variant(run, first)
        except ConfigError as error:
            for problem in error.problems:
                problems.setdefault(problem, []).append(label)
            continue
        repeated += first is not run
    if problems:
        raise ConfigError(list(_format_problems(problems, file.sweep)))
    if not runs:
        raise AllExcludedError("sweep.exclude: it excludes every run; remove a rule")
    version = kind.defaults_version(list(runs.values()), defaults_version)
    return ExpandedSweep(folder, tuple(runs.values()), repeated, defaults_version=version, kind=kind)


def _label_combinations(source: SweepSource, combinations: Sequence[dict[str, Any]]) -> list[str]:
    """Return the label of each run: the name of its variant, and then the other values that vary."""
    others = [{key: value for key, value in chosen.items() if key != VARIANT_KEY} for chosen in combinations]
    labels = make_labels(others, complete=source.file.sweep.sampler == "random")
    labels = restore_aliases(labels, source.sections.get("sweep"))
    if not source.file.sweep.variants:
        return labels
    return [
        f"{chosen[VARIANT_KEY]} {label}" if len(chosen) > 1 else chosen[VARIANT_KEY]
        for chosen, label in zip(combinations, labels, strict=True)
    ]


def _apply_variant(combination: dict[str, Any], sweep: Sweep) -> dict[str, Any]:
    """Replace the name of a combination's variant by its keys. A section and its name come before the keys below."""
    if VARIANT_KEY not in combination:
        return combination
    chosen = combination | (sweep.variants[combination[VARIANT_KEY]] or {})
    return {key: chosen[key] for key in sorted(chosen, key=_depth_key) if key != VARIANT_KEY}


def _check_same_variant(run: Run, earlier: Run) -> None:
    """Raise ConfigError if runs with one id belong to two variants, of which a table could show only one."""
    if run.variant and earlier.variant and run.variant != earlier.variant:
        raise ConfigError(
            f"sweep.variants: {earlier.variant.name} and {run.variant.name} make the same run; change or remove one"
        )


def _run_resources(sections: Mapping[str, Any], file: SweepFile, chosen: Mapping[str, Any]) -> Resources:
    """Return the file's resources with those that a run sets. Raises ConfigError."""
    resources = file.resources
    if varied := [key for key in chosen if key.startswith("resources.")]:
        values = deepcopy(sections.get("resources") or {})
        for key in varied:
            set_dotted_key(
                values, key.removeprefix("resources."), None if chosen[key] is EXPLICIT_NULL else chosen[key]
            )
        resources = _validate_sections({"resources": values}).resources
    if problems := resources.problems():
        raise ConfigError(problems)
    return resources


def _format_problems(problems: Mapping[str, Sequence[str]], sweep: Sweep) -> Iterator[str]:
    """Yield each problem with its runs. In a random search every draw has its own message, so only a few per key."""
    often = Counter[str]()
    for problem, whose in problems.items():
        key = problem.partition(":")[0]
        often[key] += 1
        if not sweep.random or often[key] <= _MAX_NAMED_RUNS:
            yield f"{problem}{_affected_runs(whose, sweep)}"


def _affected_runs(labels: Sequence[str], sweep: Sweep) -> str:
    if not (sweep.variants or sweep.grid or sweep.zip or sweep.random):
        return ""
    more = f", and {len(labels) - _MAX_NAMED_RUNS} more" if len(labels) > _MAX_NAMED_RUNS else ""
    named = [
        label if len(label) <= _MAX_LABEL_LENGTH else f"{label[:_MAX_LABEL_LENGTH]}..."
        for label in labels[:_MAX_NAMED_RUNS]
    ]
    return f" (in {'; '.join(named)}{more})"
