"""Load a sweep file, validate it, and expand its variants, grid, zip, random search and seeds into runs."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, NamedTuple, Self, cast

from pydantic import Field

from structlearn.hpc.config.default_sets import latest_defaults_version
from structlearn.hpc.config.error_messages import SWEEP_SECTIONS
from structlearn.hpc.config.identity import hash_identity
from structlearn.hpc.config.loading import load_raw_values, validate_section
from structlearn.hpc.config.overrides import check_one_length, set_dotted_key
from structlearn.hpc.config.required_keys import missing_key_problems
from structlearn.hpc.config.user_input import fold_spelling, normalize_input
from structlearn.hpc.runtime.errors import ConfigError, collect_problems
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.sweep.file.code_section import CODE_SECTION, Code, script_has_code_key
from structlearn.jobs.sweep.file.combinations import Combination, list_combinations
from structlearn.jobs.sweep.file.common_samples import choose_common_samples
from structlearn.jobs.sweep.file.data_roots import count_needed_folders
from structlearn.jobs.sweep.file.defaults import load_defaults_version
from structlearn.jobs.sweep.file.exchange_in_label import show_exchange_options
from structlearn.jobs.sweep.file.exclude_rules import expand_exclude_rule
from structlearn.jobs.sweep.file.halving_rule import Halving, check_trial_count
from structlearn.jobs.sweep.file.key_spelling import (
    check_distinct_keys,
    normalize_section_names,
)
from structlearn.jobs.sweep.file.random_search import flatten_space, iter_leaves, sample_settings
from structlearn.jobs.sweep.file.resources import Resources, apply_site_preset
from structlearn.jobs.sweep.file.run_kind import EXPLICIT_NULL, Run, RunKind, variant_name
from structlearn.jobs.sweep.file.script_runs import ScriptKind, has_command
from structlearn.jobs.sweep.file.shared_test import choose_test_seed, with_test_seed
from structlearn.jobs.sweep.file.sweep_section import Sweep, Tuning, check_size, check_sweep
from structlearn.jobs.sweep.file.training_runs import SweepRun, TrainingKind
from structlearn.jobs.sweep.file.variant_links import link_variants
from structlearn.jobs.sweep.file.variant_search import VariantSearch, join_zip, split_variants
from structlearn.jobs.sweep.file.variants import (
    normalize_overrides,
    normalize_variants,
    resolve_variant_rule,
    variant_problems,
)
from structlearn.methods.options import section
from structlearn.migrations.defaults_json import infer_defaults

_MAX_NAMED_RUNS: Final = 3
"""Number of runs listed in the message for a problem that many runs share."""
_MAX_LABEL_LENGTH: Final = 300
"""Characters of a run's label in that message."""


class AllExcludedError(ConfigError):
    """The rules of `sweep.exclude` leave no run."""


@section
class SweepFile:
    """The sections that a sweep file has beside a run's configuration."""

    sweep: Sweep = Field(default_factory=Sweep)
    resources: Resources = Field(default_factory=Resources)
    code: Code = Field(default_factory=Code)


class SweepSource(NamedTuple):
    """A sweep file that is checked, but not yet expanded.

    Attributes:
        kind: what its runs are: trainings or scripts.
        folder: its `run_dir`.
        values: the keys of a run, as typed.
        sections: `sweep`, `resources` and `code`, as typed.
        file: these sections, validated.
        draws: the settings from `sweep.random`.
        searches: the variants' own searches, by their names.
        default_keys: the dotted keys that have been added to the file as defaults.
    """

    kind: RunKind[Any]
    folder: Path
    values: dict[str, Any]
    sections: dict[str, Any]
    file: SweepFile
    draws: Sequence[dict[str, Any]]
    searches: Mapping[str, VariantSearch]
    default_keys: Mapping[str, int] = {}

    def with_kept_draws(self, draws: Mapping[str, Sequence[dict[str, Any]]]) -> Self:
        """Return a copy in which variants, by name, also try these earlier draws."""
        changed = {name: replace(self.searches[name], kept_draws=kept) for name, kept in draws.items()}
        return self._replace(searches={**self.searches, **changed})

    def combinations(self) -> list[Combination]:
        """Return the values of each run. A variant with `tune` has only its trials here, or templates of them."""
        return list_combinations(self.file.sweep, self.draws, self.searches, self.sections.get("sweep"))


@dataclass(frozen=True)
class ExpandedSweep:
    """The runs of a sweep file.

    Attributes:
        folder: the sweep's folder, which contains one folder per run, named by its id.
        runs: the runs in the order in which they start: seed by seed. One that variants share is there for each.
        repeated: the number of combinations that duplicated an earlier run.
        earlier: whether runs use the defaults of the earlier version with which the sweep began.
        halving: the successive halving rule, if there is one.
        defaults_version: the set of defaults for the folder to store; None if no single set explains its runs.
        kind: what the runs are: trainings or scripts.
        templates: the ids of the runs that never train. They stand for those that only results can tell.
        combination_runs: the run that each of the source's combinations makes.
    """

    folder: Path
    runs: tuple[Run, ...]
    repeated: int
    earlier: bool = False
    halving: Halving | None = None
    defaults_version: int | None = None
    kind: RunKind[Any] = field(default_factory=TrainingKind, compare=False, repr=False)
    templates: frozenset[str] = field(default=frozenset(), compare=False, repr=False)
    combination_runs: tuple[Run, ...] = field(default=(), compare=False, repr=False)

    @property
    def run_ids(self) -> set[str]:
        """The names of the runs' folders."""
        return {run.id for run in self.runs}

    @property
    def distinct_ids(self) -> list[str]:
        """These names in the order of the runs."""
        return list(dict.fromkeys(run.id for run in self.runs))


def load_sweep(path: Path, overrides: Sequence[str] = ()) -> ExpandedSweep:
    """Return the runs of a sweep file with ``--KEY.SUBKEY VALUE`` overrides, validated as far as this machine can.

    Raises:
        ConfigError: one message for every problem found, with its key and the affected runs.
    """
    return expand_sweep(load_sweep_source(path, overrides))


def load_sweep_source(path: Path, overrides: Sequence[str] = (), *, defer_inputs: bool = False) -> SweepSource:
    """Load and check a sweep file with its overrides, but not yet its runs. Raises ConfigError."""
    kind: RunKind[Any] = ScriptKind() if has_command(path, overrides) else TrainingKind(defer_inputs=defer_inputs)
    source = parse_sweep(kind, *kind.load_values(path, overrides))
    if not isinstance(kind, TrainingKind):
        return source
    return _with_common_samples(_with_shared_test(_with_distinct_roots(source)))


def _with_distinct_roots(source: SweepSource) -> SweepSource:
    """Set ``data.root_folders`` if runs on different data of one name would have one id."""
    typed, folders = source.values | source.sections, 0
    sweep_text = str(source.sections.get("sweep"))
    if "root" not in sweep_text or "root_folders" in str(typed):
        return source
    with suppress(ConfigError):  # the expansion reports it, with the runs that it concerns
        unchecked = parse_sweep(TrainingKind(defer_inputs=True), source.folder, typed)
        built = (build_run(unchecked, each, latest_defaults_version()) for each in unchecked.combinations())
        runs = [(run.id, run.config.data) for run in cast("Iterable[SweepRun]", built)]
        if all(hasattr(data, "root_folders") for _, data in runs):
            folders = count_needed_folders(runs)
    if not folders:
        return source
    set_dotted_key(typed, "data.root_folders", folders)
    return parse_sweep(source.kind, source.folder, typed)


def _with_defaults(source: SweepSource, kind: RunKind[Any], keys: Mapping[str, int]) -> SweepSource:
    """Return a file to which these dotted keys are added."""
    typed = source.values | source.sections
    for key, number in keys.items():
        set_dotted_key(typed, key, number)
    return parse_sweep(kind, source.folder, typed)._replace(default_keys={**source.default_keys, **keys})


def _with_shared_test(source: SweepSource) -> SweepSource:
    """Give all runs of a sweep that chooses by results one test split."""
    typed = source.values | source.sections
    keys = choose_test_seed(typed, source.file.sweep, source.searches, source.folder, source.combinations)
    return _with_defaults(source, source.kind, keys) if keys else source


def _with_common_samples(source: SweepSource) -> SweepSource:
    """Give all runs of a sweep on text one default of ``evaluation.samples``."""

    def build_runs(keys: Mapping[str, int], version: int) -> tuple[list[SweepRun], list[SweepRun]]:
        unchecked = _with_defaults(source, TrainingKind(defer_inputs=True), keys)
        listed = unchecked.combinations()
        finals = [build_run(unchecked, combination._replace(proxy={}), version) for combination in listed]
        trials = [build_run(unchecked, combination, version) for combination in listed if combination.proxy]
        return cast("list[SweepRun]", finals), cast("list[SweepRun]", trials)

    keys = choose_common_samples(source.values, source.sections, source.folder, build_runs)
    return _with_defaults(source, source.kind, keys) if keys else source


def parse_sweep(
    kind: RunKind[Any], folder: Path | None, typed: Mapping[str, Any], draws: Sequence[dict[str, Any]] | None = None
) -> SweepSource:
    """Check what `kind.load_values` has returned. `draws` replace the random settings. Raises ConfigError."""
    own_keys = SWEEP_SECTIONS if script_has_code_key(typed) else (*SWEEP_SECTIONS, CODE_SECTION)
    sections = {key: typed[key] for key in own_keys if key in typed}
    common = {key: value for key, value in typed.items() if key not in own_keys}
    file = _validate_sections(sections)
    if folder is None:
        raise ConfigError("run_dir: missing; give the folder for the sweep's runs, such as runs/rates")
    sweep = file.sweep
    draws_of_variants = VariantSearch(
        runs=sweep.runs or 0, trials=(sweep.tuning or Tuning()).trials, seed=sweep.seed or 0
    )
    variants, searches = split_variants(sweep.variants, draws_of_variants, typed, kind)
    variants, searches = link_variants(
        normalize_variants(variants, common, kind), searches, common, is_script=isinstance(kind, ScriptKind)
    )
    sweep = replace(sweep, variants=dict(variants))
    if sweep.tuning and sweep.tuning.proxy:
        proxy = normalize_overrides(sweep.tuning.proxy, "sweep.tuning.proxy", common, kind)
        sweep = replace(sweep, tuning=replace(sweep.tuning, proxy=proxy))
    if sweep.zip and searches:
        _, shared_zip = kind.spell_keys([sweep.grid, sweep.zip], [], common)
        searches = {name: join_zip(search, shared_zip) for name, search in searches.items()}
    check_size(sweep, searches, common)
    sweep, draws = _normalize_and_draw(sweep, searches, common, kind, draws)
    check_sweep(sweep, searches, common)
    return SweepSource(kind, folder, common, sections, replace(file, sweep=sweep), draws, searches)


def expand_sweep(source: SweepSource) -> ExpandedSweep:
    """Return the runs of a sweep file. Raises ConfigError."""
    sweep = source.file.sweep
    expanded = _expand_as_begun(partial(_expand_runs, source, source.combinations()), source.folder)
    _check_required_keys(source, expanded.runs)
    if sweep.halving is None:
        return expanded
    halving, runs = source.kind.apply_halving(sweep.halving, expanded.runs)
    return replace(expanded, halving=halving, runs=tuple(runs))


def _check_required_keys(source: SweepSource, runs: Sequence[Run]) -> None:
    """Raise ConfigError if runs leave out a key that the sweep's set of defaults requires, unless one has begun so."""
    lacking: dict[str, list[Run]] = {}
    for run in runs:
        if isinstance(run, SweepRun):
            search = source.searches.get(variant_name(run), VariantSearch())
            for problem in missing_key_problems(run.config, run.values, [*search.climbed, *search.inherited]):
                lacking.setdefault(problem, []).append(run)
    problems = {
        problem: [run.label for run in members]
        for problem, members in lacking.items()
        if not any(path_exists(source.folder / run.id) for run in members)
    }
    if problems:
        raise ConfigError(list(_format_problems(problems, source.file.sweep)))


def _expand_as_begun(expand: Callable[[int], ExpandedSweep], folder: Path) -> ExpandedSweep:
    """Expand a sweep with the set of defaults that it began with. `expand` takes the number of a set."""
    latest, stored = latest_defaults_version(), load_defaults_version(folder)
    if stored is None:
        return _expand_as_folders_tell(cache(expand), latest)
    expanded = expand(stored)
    with suppress(ConfigError):
        return replace(expanded, earlier=stored != latest and expanded.run_ids != expand(latest).run_ids)
    return replace(expanded, earlier=True)


def _expand_as_folders_tell(expand: Callable[[int], ExpandedSweep], latest: int) -> ExpandedSweep:
    """Expand a sweep whose folder stores no set of defaults. Each run gets the one under which it has a folder."""
    newest = expand(latest)
    try:
        folders = {path.name for path in newest.folder.glob("[0-9a-f]" * 12)}
    except OSError:  # a name that no file system accepts: submitting reports it
        return newest
    if folders <= newest.run_ids or newest.defaults_version is None:
        return newest

    def list_runs(number: int) -> list[tuple[str, str]]:
        with suppress(ConfigError):
            return [(run.id, run.label) for run in expand(number).runs]
        return []

    inferred = infer_defaults(list_runs, folders, latest)
    best, chosen = expand(inferred.best), [expand(number).runs[position] for number, position in inferred.runs]
    runs = {(run.id, variant_name(run)): run for run in chosen}  # variants may share a run
    return replace(
        best,
        runs=tuple(runs.values()),
        earlier={run.id for run in chosen} != newest.run_ids,
        defaults_version=best.defaults_version if inferred.explains_all else None,
    )


def load_resources(path: Path | None, overrides: Sequence[str] = ()) -> tuple[Resources, frozenset[str]]:
    """Return (the `resources` section of a sweep file, the keys that it sets). A `path` of None means no file.

    The site preset and `sweep.fallback_resources` supply the keys that it does not set. Nothing else is checked.

    Raises:
        ConfigError: one message for every problem found.
    """
    values = normalize_section_names(load_raw_values(path, overrides))
    given, sweep = normalize_input(values.get("resources"), Resources), normalize_input(values.get("sweep"), Sweep)
    fallback = sweep.get("fallback_resources") if isinstance(sweep, dict) else None
    file = _validate_sections({"resources": given, "sweep": {"fallback_resources": fallback}})
    return file.resources, frozenset(given or ())


def _validate_sections(values: Mapping[str, Any]) -> SweepFile:
    given = normalize_input({key: value for key, value in values.items() if value is not None}, SweepFile)
    file = validate_section(given, SweepFile)
    resources = apply_site_preset(file.resources, given.get("resources", {}), file.sweep.fallback_resources)
    return replace(file, resources=resources)


def _normalize_and_draw(
    sweep: Sweep,
    searches: Mapping[str, VariantSearch],
    values: Mapping[str, Any],
    kind: RunKind[Any],
    settings: Sequence[dict[str, Any]] | None,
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
    variants = {name: given or {} for name, given in sweep.variants.items()}
    if not isinstance(kind, ScriptKind):
        _check_lengths(varied, "sweep")
        for name, fixed in variants.items():
            _check_lengths({key: [value] for key, value in fixed.items()}, f"sweep.variants.{name}")
        for name, search in searches.items():
            _check_lengths(search.columns(), f"sweep.variants.{name}")
    with_seeds = varied if sweep.seeds is None else varied | {"seed": []}
    find_problems = partial(variant_problems, is_script=isinstance(kind, ScriptKind))
    problems = [problem for name in variants for problem in find_problems(name, variants[name], with_seeds)]
    columns = dict(varied)
    for name, search in searches.items():
        own_columns = search.columns()
        check_distinct_keys(own_columns, {**values, **variants[name]})
        joined = search.zip.keys() & together.keys()
        others = {key: column for key, column in with_seeds.items() if key not in joined}
        problems += find_problems(name, own_columns, others)
        for key, column in own_columns.items():
            columns[key] = [*columns.get(key, ()), *column]
    if problems:
        raise ConfigError(problems)
    if variants and "variant" not in columns:  # a script may have a key of that name
        rules = [resolve_variant_rule(rule, list(variants)) for rule in rules]
    exclude = [found for rule in rules for found in expand_exclude_rule(rule, columns, variants, random)]
    return replace(sweep, variants=dict(variants), exclude=exclude), settings


def _check_lengths(columns: Mapping[str, Sequence[Any]], where: str) -> None:
    """Raise ConfigError if these keys give each of their runs two lengths. In a zip, nulls may let them take turns."""
    always = [key for key, column in columns.items() if None not in column and EXPLICIT_NULL not in column]
    check_one_length(always, f"{where}: ")


def build_run(source: SweepSource, combination: Combination, defaults_version: int) -> Run:
    """Return the run of one combination, with the id that it gets if it is new. Raises ConfigError."""
    try:
        return _build_run(source, combination, defaults_version)
    except ConfigError as error:
        if not combination.proxy:
            raise
        whole = combination._replace(proxy={})
        others = list(collect_problems(partial(_build_run, source, whole, defaults_version)))
        raise ConfigError(
            [text if text in others else f"{text} (with the values of sweep.tuning.proxy)" for text in error.problems]
        ) from None


def _build_run(source: SweepSource, combination: Combination, defaults_version: int) -> Run:
    chosen = combination.values_with_proxy()
    resources = _run_resources(source.sections, source.file, chosen)
    own = {key: value for key, value in chosen.items() if not key.startswith("resources.")}
    own = with_test_seed(source.values, own, source.file.sweep.test_seed)
    run = source.kind.build_run(source.values, own, combination.label, resources, defaults_version)
    if combination.is_template:  # it must not be taken for a run that trains
        run = run.in_folder(hash_identity({"template": run.id}), run.training)
    in_variant = cast("Run", replace(run, variant=combination.variant, shown=combination.shown))
    return show_exchange_options(in_variant, combination.proxy)


def _expand_runs(source: SweepSource, combinations: Sequence[Combination], defaults_version: int) -> ExpandedSweep:
    kind, file = source.kind, source.file
    runs: dict[tuple[str, str], Run] = {}
    first_by_id: dict[str, Run] = {}
    problems: dict[str, list[str]] = {}
    made = []
    if file.sweep.halving:
        check_trial_count(len(combinations))
    for combination in combinations:
        try:
            run = build_run(source, combination, defaults_version)
            kind.check_duplicate(run, first_by_id.setdefault(run.id, run))
        except ConfigError as error:
            for problem in error.problems:
                problems.setdefault(problem, []).append(combination.label)
            continue
        made.append(runs.setdefault((run.id, variant_name(run)), run))
    if problems:
        raise ConfigError(list(_format_problems(problems, file.sweep)))
    if not runs:
        raise AllExcludedError("sweep.exclude: it excludes every run; remove a rule")
    version = kind.defaults_version(list(runs.values()), defaults_version)
    return ExpandedSweep(
        source.folder,
        tuple(runs.values()),
        len(made) - len(runs),
        defaults_version=version,
        kind=kind,
        templates=frozenset(run.id for run, each in zip(made, combinations, strict=True) if each.is_template),
        combination_runs=tuple(made),
    )


def _run_resources(sections: Mapping[str, Any], file: SweepFile, chosen: Mapping[str, Any]) -> Resources:
    """Return the file's resources with those that a run sets. Raises ConfigError."""
    resources = file.resources
    if varied := [key for key in chosen if key.startswith("resources.") and chosen[key] is not None]:
        values = deepcopy(sections.get("resources") or {})
        for key in varied:
            set_dotted_key(
                values, key.removeprefix("resources."), None if chosen[key] is EXPLICIT_NULL else chosen[key]
            )
        sweep = {"fallback_resources": file.sweep.fallback_resources}
        resources = _validate_sections({"resources": values, "sweep": sweep}).resources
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
