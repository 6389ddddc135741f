"""A variant's own `grid`, `zip`, `random` and `tune`: take them out of it, check them, and list their values."""

import itertools
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import prod
from typing import Any, Final

from structlearn.hpc.config.user_input import match_spelling, normalize_input
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.random_search import (
    check_space,
    draw_distinct,
    flatten_space,
    has_distribution,
    iter_leaves,
    longest_draw,
    sample_settings,
)
from structlearn.jobs.sweep.run_kind import RunKind
from structlearn.jobs.sweep.variants import normalize_name

_PARTS: Final = ("grid", "zip", "random", "tune")


def grid_points(grid: Mapping[str, list[Any]]) -> list[dict[str, Any]]:
    """Return every combination of a grid's values. The last key varies fastest."""
    return [dict(zip(grid, point, strict=True)) for point in itertools.product(*grid.values())]


def zip_rows(columns: Mapping[str, list[Any]]) -> list[dict[str, Any]]:
    """Return the first values of equally long lists, then the second ones, and so on."""
    return [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)] or [{}]


@dataclass(frozen=True)
class VariantSearch:
    """What varies within one variant. Nothing is drawn until it is needed, so that the size can be checked first.

    Attributes:
        where: the variant's key in the file, for messages.
        grid, zip, random: as in the section `sweep`.
        tune: a list of values or a distribution for each key that validation chooses.
        runs: the number of draws from `random`.
        trials: the number of draws from the distributions of `tune`.
        seed: the seed of both.
        kept_draws: draws for `tune` from earlier bounds, which lie within the present ones.
    """

    where: str = ""
    grid: dict[str, list[Any]] = field(default_factory=dict)
    zip: dict[str, list[Any]] = field(default_factory=dict)
    random: dict[str, Any] = field(default_factory=dict)
    tune: dict[str, Any] = field(default_factory=dict)
    runs: int = 0
    trials: int = 0
    seed: int = 0
    kept_draws: Sequence[dict[str, Any]] = ()

    @property
    def varied_keys(self) -> list[str]:
        """The keys of all four parts."""
        return [*self.grid, *self.zip, *self.random, *self.tune]

    @cached_property
    def tuned_distributions(self) -> dict[str, Any]:
        """The part of `tune` that is drawn."""
        return {key: value for key, value in self.tune.items() if has_distribution(value)}

    @cached_property
    def tuned_lists(self) -> dict[str, list[Any]]:
        """The part of `tune` that is tried whole."""
        return {key: value for key, value in self.tune.items() if key not in self.tuned_distributions}

    @cached_property
    def points(self) -> list[dict[str, Any]]:
        """The settings of `grid`, `zip` and `random`. Raises ConfigError if `random` has too few."""
        draws = sample_settings(self.random, self.runs, self.seed, where=self.where) if self.random else [{}]
        parts = itertools.product(draws, grid_points(self.grid), zip_rows(self.zip))
        return [point | row | draw for draw, point, row in parts]

    @cached_property
    def candidates(self) -> list[dict[str, Any]]:
        """The values of each trial. Without `tune`, that is one empty setting."""
        draws = draw_distinct(self.tuned_distributions, self.trials, self.seed) if self.tuned_distributions else [{}]
        draws += [draw for draw in self.kept_draws if draw not in draws]
        return [point | draw for draw, point in itertools.product(draws, grid_points(self.tuned_lists))]

    def columns(self) -> dict[str, list[Any]]:
        """Return the values that each key takes."""
        settings = [*self.points, *self.candidates]
        return {key: [setting[key] for setting in settings if key in setting] for key in self.varied_keys}

    def count_points(self) -> int:
        """Return the length of `points`."""
        rows = max(map(len, self.zip.values()), default=1)
        return prod(map(len, self.grid.values())) * rows * (self.runs if self.random else 1)

    def count_trials(self) -> int:
        """Return the most trials that a cell can have."""
        if not self.tune:
            return 0
        return prod(map(len, self.tuned_lists.values())) * (self.trials if self.tuned_distributions else 1)

    def count_characters(self) -> int:
        """Return about how many characters its values add to a run."""
        lists = self.grid | self.zip | self.tuned_lists
        listed = sum(len(repr(column)) // len(column) for column in lists.values())
        return listed + longest_draw(self.random) + longest_draw(self.tuned_distributions)


def split_variants(
    variants: Mapping[Any, Mapping[str, Any] | None],
    defaults: VariantSearch,
    typed: Mapping[str, Any],
    kind: RunKind[Any],
) -> tuple[dict[str, Any], dict[str, VariantSearch]]:
    """Return each variant's fixed values, and the searches of those that have one.

    Args:
        variants: `sweep.variants`, as typed.
        defaults: an empty search with the sweep's numbers of draws, and its seed.
        typed: the whole file.
        kind: what its runs are.

    Raises:
        ConfigError: a name or a search is invalid.
    """
    placeholders = re.findall(r"\{(?:--)?(\w+)[.}]", repr(typed))  # a script may have a key named grid
    values = {key: value for key, value in typed.items() if key != "sweep"}
    fixed: dict[str, Any] = {}
    searches = {}
    for given_name, given in variants.items():
        name = normalize_name(given_name)
        if name in fixed:
            raise ConfigError(f"sweep.variants: two variants are named {name}; rename one")
        search = replace(defaults, where=f"sweep.variants.{name}")
        fixed[name], search = _take_search(given or {}, search, placeholders)
        if search.varied_keys:
            # The fixed values say which sections are custom code, whose keys have no other spellings.
            parts = [search.grid, search.zip, search.random, search.tune, fixed[name]]
            grid, together, random, tune, _ = kind.spell_keys(parts, [], values)
            searches[name] = replace(search, grid=grid, zip=together, random=random, tune=tune)
            _check_search(searches[name])
    return fixed, searches


def _take_search(
    given: Mapping[str, Any], search: VariantSearch, placeholders: list[str]
) -> tuple[dict[str, Any], VariantSearch]:
    """Return a variant's fixed values, and `search` with the variant's parts and `runs`."""
    fixed, runs = {}, None
    parts: dict[str, Any] = {part: {} for part in _PARTS}
    for key, value in given.items():
        first, _, rest = key.partition(".")
        word = None if first in placeholders else match_spelling(first, (*_PARTS, "runs"))
        if word is None:
            fixed[key] = value
        elif word == "runs":
            runs = normalize_input(value, int)
        elif value is not None:
            for dotted, column in _dotted_part(word, {rest: value} if rest else value, search.where):
                if dotted in parts[word]:
                    raise ConfigError(f"{search.where}.{word}: {dotted} is given twice; keep one")
                parts[word][dotted] = column
    if runs is not None and (type(runs) is not int or runs < 1 or not parts["random"]):
        raise ConfigError(
            f"{search.where}.runs: got {runs!s:.80}; it is the number of draws from the variant's random, 1 or more. "
            f"For the draws from tune, give sweep.tuning.trials"
        )
    return fixed, replace(search, **parts, runs=runs or search.runs)


def _dotted_part(word: str, part: Any, where: str) -> Iterator[tuple[str, Any]]:
    """Yield the lists and distributions of one part by their dotted keys. A null takes its key out."""
    if not isinstance(part, Mapping):
        example = "{log_uniform: [0.01, 1]}" if word == "random" else "[0.01, 0.1]"
        raise ConfigError(f"{where}.{word}: got {part!s:.80}; give keys, as in {word}: {{optimizer.lr: {example}}}")
    for key, value in part.items():
        if value is not None:
            yield from flatten_space({str(key): value}).items() if word == "random" else iter_leaves(str(key), value)


def _check_search(search: VariantSearch) -> None:
    """Raise ConfigError for mistakes within one search."""
    where, problems = search.where, []
    for word, part in (("grid", search.grid), ("zip", search.zip), ("tune", search.tuned_lists)):
        wanted = "a list of one value or more"
        if word == "tune":
            wanted += ", or a distribution such as {log_uniform: [0.01, 1]}"
        for key, column in part.items():
            if not isinstance(column, list) or not column:
                problems.append(f"{where}.{word}: {key}: got {column!s:.80}; give {wanted}")
    if not problems and len(set(map(len, search.zip.values()))) > 1:
        listing = ", ".join(f"{key} has {len(column)}" for key, column in search.zip.items())
        problems.append(f"{where}.zip: its lists must have equal lengths, but {listing}")
    if search.random and not search.runs:
        problems.append(f"{where}.runs: missing; give the number of settings to draw from the variant's random")
    for key, count in Counter(search.varied_keys).items():
        if count > 1:
            problems.append(f"{where}: {key} is in more than one of grid, zip, random and tune; keep one")
    if problems:
        raise ConfigError(problems)
    check_space(search.tuned_distributions, f"{where}.tune")
