"""Load a sweep file, validate it, and expand its grid, zip, random search and seeds into runs."""

import difflib
import hashlib
import itertools
import json
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, fields, replace
from functools import partial
from math import prod
from pathlib import Path
from typing import Annotated, Any, Final

from pydantic import Field, TypeAdapter, ValidationError

from structlearn.hpc.config.check import check
from structlearn.hpc.config.explain import OF_SWEEPS, explain
from structlearn.hpc.config.read import identity, put, understood, values_in
from structlearn.hpc.config.root import Config
from structlearn.hpc.config.typed import bare, meant
from structlearn.hpc.errors import ConfigError
from structlearn.jobs.sweep import preset
from structlearn.jobs.sweep.defaults import EARLIER, Defaults
from structlearn.jobs.sweep.halving import Halving, check_count
from structlearn.jobs.sweep.labels import labels
from structlearn.jobs.sweep.resources import Resources
from structlearn.jobs.sweep.space import dotted, drawn, leaves
from structlearn.jobs.sweep.spelling import as_varied, check_distinct, with_sections
from structlearn.methods.options import Count, Natural, Text, section

_Values = dict[Text, Annotated[list[Any], Field(min_length=1)]]
MAX_RUNS: Final = 100_000
"""Maximum number of combinations in a sweep, including the excluded ones."""
_TOLD: Final = 3
"""Number of runs listed in the message for a problem that many runs share."""


@section
class Sweep:
    """Settings that vary. Keys are dotted, as on the command line: optimizer.lr, resources.ranks, pruning.name."""

    grid: _Values = Field(default_factory=dict)
    """Keys with lists of values: every combination is a run. null: the file's own value."""
    zip: _Values = Field(default_factory=dict)
    """Keys with equally long lists: the first values go together, then the second, ... null: the file's own value."""
    random: dict[Text, Any] = Field(default_factory=dict)
    """Keys with a distribution: {log_uniform: [a, b]}, {uniform: [a, b]}, {integer: [a, b]}, {log_integer: [a, b]} or
    {choice: [a, b, ...]}, also within a list or a section. Each setting drawn goes with all of grid, zip and seeds."""
    runs: Annotated[Count, Field(le=MAX_RUNS)] | None = None
    """Number of different settings that are drawn from `random`. A larger number later adds the next ones."""
    seed: Natural | None = None
    """Seed of the draws from `random`, not of the training; null: 0."""
    seeds: Count | list[Natural] | None = None
    """Seeds for every combination: a number N for the seeds 0 to N - 1, or a list of seeds; null: the file's `seed`."""
    exclude: list[dict[Text, Any]] = Field(default_factory=list)
    """Rules for combinations that are left out: those that have all values of one rule."""
    halving: Halving | None = None
    """Rule by which poor runs end early; null: all runs train to their end."""


@section
class File:
    """The two sections that a sweep file has beside a run's configuration."""

    sweep: Sweep = Field(default_factory=Sweep)
    resources: Resources = Field(default_factory=Resources)


@dataclass(frozen=True)
class Run:
    """One run of a sweep.

    Attributes:
        id: twelve hexadecimal digits that hash everything that affects the run's result, including the number of ranks.
            It is the name of the run's folder.
        label: the run's values of the keys that vary, such as "lr=0.1 seed=2".
        config: the resolved configuration, with the run's own run_dir.
        resources: the run's resources.
    """

    id: str
    label: str
    config: Config
    resources: Resources


@dataclass(frozen=True)
class Expanded:
    """The runs of a sweep file.

    Attributes:
        folder: the sweep's folder, which contains one folder per run, named by its id.
        runs: the distinct runs, in the order in which they start: seed by seed.
        repeated: the number of combinations that duplicated an earlier run.
        earlier: whether runs use the defaults of the earlier version with which the sweep began.
        halving: the successive halving rule, if there is one.
    """

    folder: Path
    runs: tuple[Run, ...]
    repeated: int
    earlier: bool = False
    halving: Halving | None = None


def read(path: Path, overrides: Sequence[str] = ()) -> Expanded:
    """Return the runs of a sweep file with ``--KEY.SUBKEY VALUE`` overrides, validated as far as this machine can.

    Raises:
        ConfigError: one message for every problem found, with its key and the affected runs.
    """
    values = meant(with_sections(values_in(path, overrides)))
    own: dict[str, Any] = {key: values.pop(key) for key in OF_SWEEPS if key in values}
    for key in values.keys() - {each.name for each in fields(Config)}:
        if near := difflib.get_close_matches(key, OF_SWEEPS, n=1):
            raise ConfigError(f"{key}: unknown key; did you mean {near[0]}?")
    file = _file(own)
    if "run_dir" not in values:
        raise ConfigError("run_dir: missing; give the folder that the sweep's runs are to lie in, such as runs/rates")
    file = replace(file, sweep=_spelled(file.sweep, values))
    _check_sweep(file.sweep)
    expanded, halving = _as_begun(partial(_expanded, values, own, file)), file.sweep.halving
    if halving and (problems := list(halving.problems([run.config for run in expanded.runs]))):
        raise ConfigError(problems)
    return replace(expanded, halving=halving)


def _as_begun(expand: Callable[[Defaults], Expanded]) -> Expanded:
    """Return the runs, each with the defaults under which it is in the sweep's folder; new ones as most others are."""
    found = [expand(understood)]
    try:
        there = {path.name for path in found[0].folder.glob("[0-9a-f]" * 12)}
    except OSError:  # a name that no file system takes: submitting says so
        return found[0]
    today = {run.id for run in found[0].runs}
    if there <= today or today <= there:
        return found[0]
    for defaults in EARLIER:
        with suppress(ConfigError):
            found.append(expand(defaults))
    most = max(found, key=lambda each: sum(run.id in there for run in each.runs))
    left = there - {run.id for run in most.runs}
    others = {run.label: run for each in reversed(found) for run in each.runs if run.id in left}
    chosen = (run if run.id in there else others.get(run.label, run) for run in most.runs)
    runs = {run.id: run for run in chosen}
    return replace(most, runs=tuple(runs.values()), earlier=runs.keys() != today)


def resources(path: Path | None, overrides: Sequence[str] = ()) -> tuple[Resources, frozenset[str]]:
    """Return (the `resources` section of a sweep file, the keys that it sets). A `path` of None means no file.

    The site preset supplies the keys that it does not set. Other sections are not checked.

    Raises:
        ConfigError: one message for every problem found.
    """
    own = meant(with_sections(values_in(path, overrides)).get("resources"), Resources)
    return _file({"resources": own}).resources, frozenset(own or ())


def _file(values: Mapping[str, Any]) -> File:
    try:
        given = meant({key: value for key, value in values.items() if value is not None}, File)
        file = TypeAdapter(File).validate_python(given)
    except ValidationError as error:
        raise ConfigError(explain(error, File)) from None
    return replace(file, resources=preset.applied(file.resources, given.get("resources", {})))


def _spelled(sweep: Sweep, values: Mapping[str, Any]) -> Sweep:
    """Return the `sweep` section with the spelling of its keys and values normalized."""
    grid, together, random = map(with_sections, (sweep.grid, sweep.zip, dotted(sweep.random)))
    sweep = replace(sweep, grid=grid, zip=together, random=random)
    settings = _drawn(sweep)
    varied = grid | together | {key: [each.get(key) for each in settings] for key in random}
    check_distinct(varied, values)
    inner = {bare(leaf): key for each in settings for key in each for leaf, _ in leaves(key, each[key]) if leaf != key}
    if twice := next((key for key in varied if bare(key) in inner), None):
        raise ConfigError(f"sweep: {twice} varies, and is also drawn with {inner[bare(twice)]}; leave one of them")
    return replace(sweep, exclude=[as_varied(rule, varied) for rule in sweep.exclude])


def _drawn(sweep: Sweep) -> list[dict[str, Any]]:
    return drawn(sweep.random, sweep.runs, sweep.seed or 0) if sweep.random and sweep.runs else [{}]


def _of_random(sweep: Sweep) -> Iterator[str]:
    """Yield the conflicts between a random search and the other keys of the `sweep` section."""
    if sweep.random and sweep.runs is None:
        yield "sweep.runs: missing; say how many settings are drawn from sweep.random"
    for key in ("runs", "seed"):
        if getattr(sweep, key) is not None and not sweep.random:
            yield f"sweep.{key}: it is for sweep.random, which is empty; to repeat each run, give sweep.seeds"
    for key in sweep.random:
        if key in sweep.grid or key in sweep.zip:
            yield f"sweep: {key} stands in random and in {'grid' if key in sweep.grid else 'zip'}; leave one of them"


def _check_sweep(sweep: Sweep) -> None:
    """Raise ConfigError for mistakes in the section `sweep`."""
    problems = list(_of_random(sweep))
    lengths = {key: len(column) for key, column in sweep.zip.items()}
    if len(set(lengths.values())) > 1:
        told = ", ".join(f"{key} has {length}" for key, length in lengths.items())
        problems.append(f"sweep.zip: its lists go together, so they are equally long, but {told}")
    twice = [key for key in sweep.grid if key in sweep.zip]
    problems += [f"sweep: {key} stands in grid and in zip; leave one of them" for key in twice]
    varied = [*sweep.grid, *sweep.zip, *sweep.random]
    for key in varied:
        where = "random" if key in sweep.random else "grid or zip"
        if key in {"run_dir", "sweep", "resources"} or key.startswith("sweep."):
            problems.append(f"sweep: {key} cannot vary over the runs of a sweep; leave it out of {where}")
        if key == "seed" and sweep.seeds is not None:
            problems.append(f"sweep: seed stands in {where}, and there is sweep.seeds; leave one of them")
    for rule in sweep.exclude:
        unknown = [key for key in rule if key not in varied and not (key == "seed" and sweep.seeds is not None)]
        problems += [f"sweep.exclude: {key} does not vary in this sweep; name keys of grid or zip" for key in unknown]
        if not rule:
            problems.append("sweep.exclude: an empty rule leaves every run out; give it keys, or leave it out")
    seeds = 1 if sweep.seeds is None else sweep.seeds if isinstance(sweep.seeds, int) else len(sweep.seeds)
    runs = seeds * (sweep.runs or 1) * prod(map(len, sweep.grid.values())) * max(lengths.values(), default=1)
    if runs > MAX_RUNS:
        problems.append(f"sweep: it has {runs:,} combinations, and {MAX_RUNS:,} are allowed; make several sweeps of it")
    if problems:
        raise ConfigError(problems)


def combinations(sweep: Sweep) -> Iterator[dict[str, Any]]:
    """Yield the values that each run sets. Seeds vary slowest, then draws, the grid (last key fastest), and zip."""
    seeds = range(sweep.seeds) if isinstance(sweep.seeds, int) else sweep.seeds
    chosen_seeds = [{}] if seeds is None else [{"seed": seed} for seed in seeds]
    rows = [dict(zip(sweep.zip, row, strict=True)) for row in zip(*sweep.zip.values(), strict=True)] or [{}]
    points = itertools.product(*sweep.grid.values())
    for seed, setting, point, row in itertools.product(chosen_seeds, _drawn(sweep), points, rows):
        chosen = dict(zip(sweep.grid, point, strict=True)) | row | setting
        if setting:  # a section, or its name, replaces all keys below it that were set before
            chosen = {key: chosen[key] for key in sorted(chosen, key=_depth)}
        chosen |= seed
        if not any(all(chosen[key] == value for key, value in rule.items()) for rule in sweep.exclude):
            yield {key: value for key, value in chosen.items() if value is not None}


def _depth(key: str) -> tuple[int, bool]:
    return key.count("."), not key.lower().endswith(".name")


def _expanded(values: dict[str, Any], own: dict[str, Any], file: File, defaults: Defaults) -> Expanded:
    folder = Path(str(values["run_dir"]))
    runs: dict[str, Run] = {}
    problems: dict[str, list[str]] = {}
    repeated = 0
    every = list(combinations(file.sweep))
    if file.sweep.halving:
        check_count(len(every))
    for chosen, label in zip(every, labels(every), strict=True):
        try:
            run = _run(values, own, file.resources, chosen, label, defaults=defaults)
        except ConfigError as error:
            for problem in error.problems:
                problems.setdefault(problem, []).append(label)
            continue
        first = runs.setdefault(run.id, run)
        if (mine := _root(run)) != (other := _root(first)):
            problems.setdefault(
                f"data.root: {other} and {mine} are taken for copies of the same data, and their runs for one; make a "
                f"sweep with a run_dir of its own for each",
                [],
            ).append(label)
        repeated += first is not run
    if problems:
        raise ConfigError(list(_told(problems, file.sweep)))
    if not runs:
        raise ConfigError("sweep.exclude: it leaves no run; take a rule away")
    return Expanded(folder, tuple(runs.values()), repeated)


def _root(run: Run) -> str | None:
    root: str | None = getattr(run.config.data, "root", None)
    return root


def _run(
    values: dict[str, Any],
    own: dict[str, Any],
    common: Resources,
    chosen: dict[str, Any],
    label: str,
    *,
    defaults: Defaults,
) -> Run:
    mine, needs = deepcopy(values), None
    for key, value in chosen.items():
        if key.startswith("resources."):
            needs = deepcopy(own.get("resources") or {}) if needs is None else needs
            put(needs, key.removeprefix("resources."), value)
        else:
            put(mine, key, value)
    resources = common if needs is None else _file({"resources": needs}).resources
    if problems := resources.problems():
        raise ConfigError(problems)
    config = defaults(mine)
    identifier = _identifier(config, resources.ranks)
    config = replace(config, run_dir=str(Path(config.run_dir) / identifier))
    check(config, None, resources.ranks)
    return Run(identifier, label, config, resources)


def _identifier(config: Config, ranks: int) -> str:
    """Return :func:`structlearn.hpc.config.read.run_id`, but with the number of ranks, which changes the result."""
    canonical = json.dumps(identity(config) | {"ranks": ranks}, sort_keys=True, separators=(",", ":"))
    return hashlib.blake2b(canonical.encode(), digest_size=6).hexdigest()


def _told(problems: Mapping[str, Sequence[str]], sweep: Sweep) -> Iterator[str]:
    """Yield each problem with its runs. In a random search every draw has its own message, so only a few per key."""
    often = Counter[str]()
    for problem, whose in problems.items():
        key = problem.partition(":")[0]
        often[key] += 1
        if not sweep.random or often[key] <= _TOLD:
            yield f"{problem}{_whose(whose, sweep)}"


def _whose(labels: Sequence[str], sweep: Sweep) -> str:
    if not (sweep.grid or sweep.zip or sweep.random):
        return ""
    more = f", and {len(labels) - _TOLD} more" if len(labels) > _TOLD else ""
    return f" (in {'; '.join(labels[:_TOLD])}{more})"
