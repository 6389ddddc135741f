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
from structlearn.jobs.sweep.climb import trial_limit
from structlearn.jobs.sweep.file.random_search import (
    check_space,
    draw_distinct,
    flatten_space,
    has_distribution,
    iter_leaves,
    longest_draw,
    sample_settings,
)
from structlearn.jobs.sweep.file.run_kind import RunKind
from structlearn.jobs.sweep.file.variants import normalize_name

_PARTS: Final = ("grid", "zip", "random", "tune")
CLIMB: Final = "climb"
"""In `tune`, a key without a range has the value {CLIMB: its options}."""
_CLIMB_OPTIONS: Final = ("start", "factor", "min", "max")


def is_climb(space: Any) -> bool:
    """Return whether a key's entry in `tune` is a search without a range."""
    return isinstance(space, Mapping) and space.keys() == {CLIMB}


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
        tune: a list of values, a distribution or a climb for each key that validation chooses.
        runs: the number of draws from `random`.
        trials: the number of draws from the distributions of `tune`.
        seed: the seed of both.
        kept_draws: draws for `tune` from earlier bounds, which lie within the present ones.
        extends: the variant whose settings it takes; empty if there is none.
        inherited: the keys that get their values from that variant's winner, each with a value that stands in until
            then, or None.
        starts_from: the variant whose trained models it starts from; empty if there is none.
        refinements: the fixed and derived keys that also apply inside a section which varies as a whole.
        joins_zip: whether its `zip` goes row by row with the sweep's, instead of multiplying it.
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
    extends: str = ""
    inherited: dict[str, Any] = field(default_factory=dict)
    starts_from: str = ""
    refinements: frozenset[str] = frozenset()
    joins_zip: bool = False

    @property
    def has_cells(self) -> bool:
        """Whether its runs follow from the results of other runs."""
        return bool(self.tune or self.inherited or self.starts_from)

    @property
    def has_templates(self) -> bool:
        """Whether not even its first runs are known from the file, whose combinations then only stand for them."""
        return bool(self.climbed or self.inherited or self.starts_from)

    @cached_property
    def climbed(self) -> dict[str, dict[str, Any]]:
        """The options of each key of `tune` that has no range."""
        return {key: space[CLIMB] for key, space in self.tune.items() if is_climb(space)}

    @property
    def stand_in_values(self) -> dict[str, Any]:
        """The values with which its settings are checked, of the keys that results decide."""
        starts = {key: options["start"] for key, options in self.climbed.items() if "start" in options}
        return {key: value for key, value in self.inherited.items() if value is not None} | starts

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
        return {key: value for key, value in self.tune.items() if key not in self.tuned_distributions | self.climbed}

    @cached_property
    def points(self) -> list[dict[str, Any]]:
        """The settings of `grid`, `zip` and `random`. Raises ConfigError if `random` has too few."""
        draws = sample_settings(self.random, self.runs, self.seed, where=self.where) if self.random else [{}]
        parts = itertools.product(draws, grid_points(self.grid), zip_rows(self.zip))
        return [point | row | draw for draw, point, row in parts]

    @cached_property
    def candidates(self) -> list[dict[str, Any]]:
        """The values of each trial. Without `tune`, that is one empty setting. Climbs are left out."""
        draws = draw_distinct(self.tuned_distributions, self.trials, self.seed) if self.tuned_distributions else [{}]
        draws += [draw for draw in self.kept_draws if draw not in draws]
        return [point | draw for draw, point in itertools.product(draws, grid_points(self.tuned_lists))]

    def columns(self) -> dict[str, list[Any]]:
        """Return the values that each key takes."""
        settings = [*self.points, *self.candidates]
        return {key: [setting[key] for setting in settings if key in setting] for key in self.varied_keys}

    def count_points(self) -> int:
        """Return the number of `points` that go with each point of the sweep."""
        rows = 1 if self.joins_zip else max(map(len, self.zip.values()), default=1)
        return prod(map(len, self.grid.values())) * rows * (self.runs if self.random else 1)

    def count_trials(self) -> int:
        """Return the most trials that a cell can have."""
        if not self.tune:
            return 0
        listed = prod(map(len, self.tuned_lists.values())) * (self.trials if self.tuned_distributions else 1)
        return trial_limit(len(self.climbed), listed)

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
        if search.varied_keys or search.extends:
            # The fixed values say which sections are custom code, whose keys have no other spellings.
            parts = [search.grid, search.zip, search.random, search.tune, fixed[name]]
            grid, together, random, tune, _ = kind.spell_keys(parts, [], values)
            searches[name] = replace(search, grid=grid, zip=together, random=random, tune=tune)
            _check_search(searches[name])
    return fixed, searches


def join_zip(search: VariantSearch, shared: Mapping[str, list[Any]]) -> VariantSearch:
    """Return a search whose `zip` is joined to `shared`, the sweep's, if they have a common key. Raises ConfigError."""
    common = [key for key in search.zip if key in shared]
    for key in common:
        if len(search.zip[key]) != len(shared[key]):
            raise ConfigError(
                f"{search.where}.zip: it goes row by row with sweep.zip, which also varies {key}; give each list "
                f"{len(shared[key])} values, not {len(search.zip[key])}"
            )
    return replace(search, joins_zip=True) if common else search


def _take_search(
    given: Mapping[str, Any], search: VariantSearch, placeholders: list[str]
) -> tuple[dict[str, Any], VariantSearch]:
    """Return a variant's fixed values, and `search` with the variant's parts and `runs`."""
    fixed, runs = {}, None
    parts: dict[str, Any] = {part: {} for part in _PARTS}
    for key, value in given.items():
        first, _, rest = key.partition(".")
        word = None if first in placeholders else match_spelling(first, (*_PARTS, "runs", "extends"))
        if word is None:
            fixed[key] = value
        elif word == "extends":
            search = replace(search, extends=_read_parent(key, value, search.where))
        elif word == "runs":
            runs = normalize_input(value, int)
        elif value is not None:
            part = {rest: value} if rest else _name_climbs(value, search.where) if word == "tune" else value
            for dotted, column in _dotted_part(word, part, search.where):
                if dotted in parts[word]:
                    raise ConfigError(f"{search.where}.{word}: {dotted} is given twice; keep one")
                parts[word][dotted] = column
    parts["tune"] = _group_climbs(parts["tune"], search.where)
    if runs is not None and (type(runs) is not int or runs < 1 or not parts["random"]):
        raise ConfigError(
            f"{search.where}.runs: got {runs!s:.80}; it is the number of draws from the variant's random, 1 or more. "
            f"For the draws from tune, give sweep.tuning.trials"
        )
    return fixed, replace(search, **parts, runs=runs or search.runs)


def _read_parent(key: str, value: Any, where: str) -> str:
    if value is None and "." not in key:
        return ""
    if "." in key or isinstance(value, Mapping | list):
        raise ConfigError(f"{where}.extends: got {value!s:.80}; give the name of one other variant")
    return normalize_name(value)


def _name_climbs(part: Any, where: str) -> Any:
    """Return `tune` as a mapping, if it only names one key or a list of keys."""
    keys = [part] if isinstance(part, str) else part
    if not isinstance(keys, list):
        return part
    if not keys or not all(isinstance(key, str) and key for key in keys) or len(set(keys)) < len(keys):
        raise ConfigError(f"{where}.tune: got {part!s:.80}; name each key once, as in tune: [optimizer.lr]")
    return {key: {} for key in keys}


def _group_climbs(leaves: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Return `tune` with the options of each climb under its key. A list below such an option is another key's."""
    tune: dict[str, Any] = {}
    for dotted, value in leaves.items():
        key, _, option = dotted.rpartition(".")
        if value == {}:
            tune.setdefault(dotted, {CLIMB: {}})
        elif key and option in _CLIMB_OPTIONS and not isinstance(value, Mapping | list):
            if key in leaves and leaves[key] != {}:
                raise ConfigError(f"{where}.tune: {key} has both values and {option}; keep one")
            options = tune.setdefault(key, {CLIMB: {}})[CLIMB]
            if value is not None:
                options[option] = _read_number(value)
        else:
            tune[dotted] = value
    return tune


def _read_number(value: Any) -> Any:
    """Return a number in any spelling as a number, and anything else as it is."""
    whole = normalize_input(value, int) if isinstance(value, str) else value
    return normalize_input(whole, float) if isinstance(whole, str) else whole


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
            wanted += ", a distribution such as {log_uniform: [0.01, 1]}, or any of start, factor, min and max"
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
