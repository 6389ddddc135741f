"""A sweep file: one configuration, the settings that vary over its runs, and the runs' resources."""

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
from structlearn.hpc.config.typed import meant
from structlearn.hpc.errors import ConfigError
from structlearn.jobs.sweep import preset
from structlearn.jobs.sweep.defaults import EARLIER, Defaults
from structlearn.jobs.sweep.resources import Resources
from structlearn.jobs.sweep.spelling import as_varied, check_distinct, with_sections
from structlearn.methods.options import Count, Natural, Text, section

_Values = dict[Text, Annotated[list[Any], Field(min_length=1)]]
MAX_RUNS: Final = 100_000
"""Largest number of combinations that a sweep may have, those that it excludes included."""
_TOLD: Final = 3
"""Number of runs that are named in a problem that many runs have."""


@section
class Sweep:
    """Settings that vary. Keys are dotted, as on the command line: optimizer.lr, resources.ranks, pruning.name."""

    grid: _Values = Field(default_factory=dict)
    """Keys with lists of values: every combination is a run. null: the file's own value."""
    zip: _Values = Field(default_factory=dict)
    """Keys with equally long lists: the first values go together, then the second, ... null: the file's own value."""
    seeds: Count | list[Natural] | None = None
    """Seeds for every combination: a number N for the seeds 0 to N - 1, or a list of seeds; null: the file's `seed`."""
    exclude: list[dict[Text, Any]] = Field(default_factory=list)
    """Rules for combinations that are left out: those that have all values of one rule."""


@section
class File:
    """The two sections that a sweep file has beside a run's configuration."""

    sweep: Sweep = Field(default_factory=Sweep)
    resources: Resources = Field(default_factory=Resources)


@dataclass(frozen=True)
class Run:
    """One run of a sweep.

    Attributes:
        id: twelve hexadecimal digits: a hash of all that decides the run's result, the number of ranks included. It is
            the name of the run's folder.
        label: the settings that vary, such as "lr=0.1 seed=2".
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
        folder: the sweep's folder. Each run has a folder in it that is named by its id.
        runs: each run once, in the order in which they start: seed by seed.
        repeated: number of combinations that gave a run again.
        earlier: whether runs have the defaults of an earlier version, with which the sweep began.
    """

    folder: Path
    runs: tuple[Run, ...]
    repeated: int
    earlier: bool = False


def read(path: Path, overrides: Sequence[str] = ()) -> Expanded:
    """Return the runs of a sweep file with ``--KEY.SUBKEY VALUE`` overrides, checked as far as this machine can tell.

    Raises:
        ConfigError: one message for every problem found, with its key and the runs that have it.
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
    return _as_begun(partial(_expanded, values, own, file))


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
    """Return (the section `resources` of a sweep file, the keys that it gives). A `path` of None means no file.

    The site's preset fills in what it does not give. Other sections are not checked.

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
    """Return the section `sweep` with one spelling for each key and value."""
    grid, together = with_sections(sweep.grid), with_sections(sweep.zip)
    varied = grid | together
    check_distinct(varied, values)
    return replace(sweep, grid=grid, zip=together, exclude=[as_varied(rule, varied) for rule in sweep.exclude])


def _check_sweep(sweep: Sweep) -> None:
    """Raise ConfigError for mistakes in the section `sweep`."""
    problems = []
    lengths = {key: len(column) for key, column in sweep.zip.items()}
    if len(set(lengths.values())) > 1:
        told = ", ".join(f"{key} has {length}" for key, length in lengths.items())
        problems.append(f"sweep.zip: its lists go together, so they are equally long, but {told}")
    twice = [key for key in sweep.grid if key in sweep.zip]
    problems += [f"sweep: {key} stands in grid and in zip; leave one of them" for key in twice]
    varied = [*sweep.grid, *sweep.zip]
    for key in varied:
        if key in {"run_dir", "sweep", "resources"} or key.startswith("sweep."):
            problems.append(f"sweep: {key} cannot vary over the runs of a sweep; leave it out of grid and zip")
        if key == "seed" and sweep.seeds is not None:
            problems.append("sweep: seed stands in grid or zip, and there is sweep.seeds; leave one of them")
    for rule in sweep.exclude:
        unknown = [key for key in rule if key not in varied and not (key == "seed" and sweep.seeds is not None)]
        problems += [f"sweep.exclude: {key} does not vary in this sweep; name keys of grid or zip" for key in unknown]
        if not rule:
            problems.append("sweep.exclude: an empty rule leaves every run out; give it keys, or leave it out")
    seeds = 1 if sweep.seeds is None else sweep.seeds if isinstance(sweep.seeds, int) else len(sweep.seeds)
    if (runs := seeds * prod(map(len, sweep.grid.values())) * max(lengths.values(), default=1)) > MAX_RUNS:
        problems.append(f"sweep: it has {runs:,} combinations, and {MAX_RUNS:,} are allowed; make several sweeps of it")
    if problems:
        raise ConfigError(problems)


def combinations(sweep: Sweep) -> Iterator[dict[str, Any]]:
    """Yield the values that each run sets. Seeds vary slowest, then the grid (last key fastest), and zip fastest."""
    seeds = range(sweep.seeds) if isinstance(sweep.seeds, int) else sweep.seeds
    chosen_seeds = [{}] if seeds is None else [{"seed": seed} for seed in seeds]
    rows = [dict(zip(sweep.zip, row, strict=True)) for row in zip(*sweep.zip.values(), strict=True)] or [{}]
    for seed in chosen_seeds:
        for point in itertools.product(*sweep.grid.values()):
            for row in rows:
                chosen = dict(zip(sweep.grid, point, strict=True)) | row | seed
                if not any(all(chosen[key] == value for key, value in rule.items()) for rule in sweep.exclude):
                    yield {key: value for key, value in chosen.items() if value is not None}


def _expanded(values: dict[str, Any], own: dict[str, Any], file: File, defaults: Defaults) -> Expanded:
    folder = Path(str(values["run_dir"]))
    runs: dict[str, Run] = {}
    problems: dict[str, list[str]] = {}
    repeated = 0
    every = list(combinations(file.sweep))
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
        raise ConfigError([f"{problem}{_whose(labels, file.sweep)}" for problem, labels in problems.items()])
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


def labels(every: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return a label for each combination, with the values that it sets: "lr=0.1 seed=2"."""
    short = _short(list(dict.fromkeys(key for chosen in every for key in chosen)))
    texts = {key: _texts([chosen.get(key) for chosen in every]) for key in short}
    return [
        " ".join(f"{short[key]}={texts[key][number]}" for key in chosen) or "the only run"
        for number, chosen in enumerate(every)
    ]


def _short(keys: Sequence[str]) -> dict[str, str]:
    """Return a short name for each key: its last word, or the whole key if others have that word, too.

    A key that ends in `.name` is named by its section.
    """
    found = {}
    for key in keys:
        words = key.split(".")
        if words[-1] == "name" and len(words) > 1:
            words = words[:-1]
        found[key] = words[-1]
    often = Counter(found.values())
    return {key: word if often[word] == 1 else key for key, word in found.items()}


def _texts(values: Sequence[Any]) -> list[str]:
    """Return a key's values as texts: a section by its name, with its keys if other values have that name, too."""
    named: dict[str, set[str]] = {}
    for value in values:
        if isinstance(value, Mapping):
            named.setdefault(str(value.get("name")), set()).add(_text(value))
    alone = {name for name, texts in named.items() if len(texts) == 1}
    return [
        str(value["name"]) if isinstance(value, Mapping) and "name" in value and str(value["name"]) in alone
        else _text(value)
        for value in values
    ]  # fmt: skip


def _text(value: Any) -> str:
    """Return a value as a short text without spaces."""
    if isinstance(value, float):
        return f"{value:g}"
    if isinstance(value, Mapping):
        rest = ",".join(f"{key}={_text(each)}" for key, each in value.items() if key != "name")
        return f"{value.get('name', '')}({rest})" if rest else str(value.get("name", ""))
    return (",".join(map(_text, value)) or "none") if isinstance(value, list) else str(value)


def _whose(labels: Sequence[str], sweep: Sweep) -> str:
    if not (sweep.grid or sweep.zip):
        return ""
    more = f", and {len(labels) - _TOLD} more" if len(labels) > _TOLD else ""
    return f" (in {'; '.join(labels[:_TOLD])}{more})"
