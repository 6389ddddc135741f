"""Combine the parts of the section `sweep` into the values and the label of each run."""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from structlearn.jobs.sweep.file.key_spelling import restore_aliases
from structlearn.jobs.sweep.file.run_kind import Variant
from structlearn.jobs.sweep.file.run_labels import find_ambiguous_names, make_labels
from structlearn.jobs.sweep.file.sweep_section import Sweep, Tuning
from structlearn.jobs.sweep.file.variant_search import VariantSearch, grid_points, zip_rows
from structlearn.jobs.sweep.file.variants import VARIANT_KEY


class Combination(NamedTuple):
    """The values of one run.

    Attributes:
        chosen: its values of the keys that vary, and the name of its variant under `VARIANT_KEY`.
        values: what it sets in the file, in this order, with the keys of its variant. None keeps the file's value.
        label: the name of its variant, and then the other values that vary. The seed comes last.
        variant: its variant and stage.
        proxy: what a trial sets after its values.
        is_template: whether it only stands for runs that results decide.
        tuned: the keys whose values tuning chooses, here or in the variant that it extends.
    """

    chosen: dict[str, Any]
    values: dict[str, Any]
    label: str
    variant: Variant | None
    proxy: Mapping[str, Any] = {}
    is_template: bool = False
    tuned: tuple[str, ...] = ()

    @property
    def shown(self) -> dict[str, Any]:
        """The values that its label shows: those that vary, and those that it inherits."""
        values = {key: self.values.get(key) for key in self.tuned} | self.chosen
        return {key: value for key, value in values.items() if key != VARIANT_KEY and value is not None}

    def values_with_proxy(self) -> dict[str, Any]:
        """Return all that it sets in the file, in order."""
        # Another name in the proxy starts its section afresh, so the tuned keys of that section come after it.
        named = tuple(f"{key.rpartition('.')[0]}." for key in self.proxy if _is_name(key))
        last = {key: value for key, value in self.values.items() if key in self.tuned and key.startswith(named)}
        first = {key: value for key, value in self.values.items() if key not in self.proxy and key not in last}
        return first | _sections_first(self.proxy) | last


def iter_combinations(
    sweep: Sweep, draws: Sequence[dict[str, Any]] = ({},), searches: Mapping[str, VariantSearch] | None = None
) -> Iterator[dict[str, Any]]:
    """Yield the values of each run, trials first.

    Seeds vary slowest, then draws, variants, the grid (last key fastest), zip, and a variant's own search.
    """
    tuned: list[tuple[dict[str, str], VariantSearch]] = []
    others: list[tuple[dict[str, str], VariantSearch]] = [] if sweep.variants else [({}, VariantSearch())]
    for name in sweep.variants:
        search = (searches or {}).get(name, VariantSearch())
        (tuned if search.tune else others).append(({VARIANT_KEY: name}, search))
    rows = zip_rows(sweep.zip)
    points = [(number, point | row) for point in grid_points(sweep.grid) for number, row in enumerate(rows)]
    for seeds, variants in (((sweep.tuning or Tuning()).trial_seeds, tuned), (sweep.seed_values, others)):
        for seed, setting, (variant, search), (number, point) in itertools.product(seeds, draws, variants, points):
            # Among a variant's points, the rows of its zip vary fastest.
            own_points = search.points[number :: len(rows)] if search.joins_zip else search.points
            for own_point, candidate in itertools.product(own_points, search.candidates):
                chosen = _sections_first(point | setting) if setting else point
                chosen = chosen | own_point | candidate | ({} if seed is None else {"seed": seed}) | variant
                if not is_excluded(chosen, sweep):
                    yield {key: value for key, value in chosen.items() if value is not None}


def list_combinations(
    sweep: Sweep, draws: Sequence[dict[str, Any]], searches: Mapping[str, VariantSearch], typed_sweep: Any
) -> list[Combination]:
    """Return the combinations of a checked sweep. Labels use the spellings of `typed_sweep`."""
    choices = list(iter_combinations(sweep, draws, searches))
    labels = restore_aliases(_label_choices(choices, sweep, searches), typed_sweep)
    is_study = any(search.has_cells for search in searches.values())
    variants = {}
    for position, name in enumerate(sweep.variants):
        is_tuned = name in searches and bool(searches[name].tune)
        variants[name] = Variant(name, position, "tuning" if is_tuned else "final" if is_study else "")
    combinations = []
    for chosen, label in zip(choices, labels, strict=True):
        variant = variants.get(chosen.get(VARIANT_KEY))
        if variant is None:
            combinations.append(combine(sweep, VariantSearch(), chosen, None, label))
            continue
        search = searches.get(variant.name, VariantSearch())
        named = f"{variant.name} {label}" if len(chosen) > 1 else variant.name
        combination = combine(sweep, search, chosen, variant, named, search.stand_in_values)
        combinations.append(combination._replace(is_template=search.has_templates))
    return combinations


def combine(
    sweep: Sweep,
    search: VariantSearch,
    chosen: dict[str, Any],
    variant: Variant | None,
    label: str,
    derived: Mapping[str, Any] | None = None,
) -> Combination:
    """Return the combination with the `chosen` values. The `derived` ones come from other variants' results."""
    values = {key: value for key, value in chosen.items() if key != VARIANT_KEY}
    if variant:
        values = _apply_variant(values, sweep.variants[variant.name] or {}, derived or {}, search)
    values |= {key: None for key in (*sweep.grid, *sweep.zip, *sweep.random, *search.inherited) if key not in values}
    is_trial = variant is not None and variant.stage == "tuning"
    proxy = sweep.tuning.proxy if is_trial and sweep.tuning else {}
    return Combination(chosen, values, label, variant, proxy, tuned=(*search.tune, *search.inherited))


def final_combinations(trial: Combination, sweep: Sweep) -> list[Combination]:
    """Return the combinations that a trial gets if it wins: one for each of `sweep.seeds`, without the proxy."""
    assert trial.variant
    variant = trial.variant._replace(stage="final")
    label = trial.label.rpartition(" ")[0] if "seed" in trial.chosen else trial.label
    finals = []
    for seed in sweep.seed_values:
        chosen, values = trial.chosen | {"seed": seed}, trial.values | {"seed": seed}
        if not is_excluded(chosen, sweep):
            finals.append(Combination(chosen, values, label if seed is None else f"{label} seed={seed}", variant))
    return finals


def is_excluded(chosen: Mapping[str, Any], sweep: Sweep) -> bool:
    """Return whether a rule of `sweep.exclude` matches these values."""
    return any(all(key in chosen and chosen[key] == value for key, value in rule.items()) for rule in sweep.exclude)


def _apply_variant(
    chosen: dict[str, Any], fixed: Mapping[str, Any], derived: Mapping[str, Any], search: VariantSearch
) -> dict[str, Any]:
    """Add a variant's fixed and derived values, except those that its search or an inherited section replaces."""
    own, kept = search.varied_keys, {*search.refinements, *search.climbed}
    inherited = tuple(f"{key}." for key in search.inherited if key in derived)
    replaced = tuple(f"{key}." for key in own if key in chosen)
    values = {key: value for key, value in chosen.items() if key not in own}
    given = {**fixed, **derived}
    dropped = {key for key in given if f"{key}.".startswith(replaced) or key.startswith(inherited)} - kept
    values |= {key: value for key, value in given.items() if key not in dropped}
    values |= chosen  # its own keys come last, so they also replace those in another spelling
    return _sections_first(values) | {key: None for key in own if key not in values}


def _sections_first(values: Mapping[str, Any]) -> dict[str, Any]:
    """Order keys so that a section and its name come before the keys below them, which they would replace."""
    return {key: values[key] for key in sorted(values, key=lambda key: (key.count("."), not _is_name(key)))}


def _is_name(key: str) -> bool:
    return key.lower().endswith(".name")


def _label_choices(choices: Sequence[dict[str, Any]], sweep: Sweep, searches: Mapping[str, VariantSearch]) -> list[str]:
    """Return labels without the variants' names. A variant with its own search shortens its keys by itself."""
    groups: dict[str, dict[int, dict[str, Any]]] = {}
    for index, chosen in enumerate(choices):
        values = dict(chosen)
        name = values.pop(VARIANT_KEY, "")
        groups.setdefault(name if name in searches else "", {})[index] = values
    ambiguous = find_ambiguous_names(value for chosen in choices for value in chosen.values())
    labels: dict[int, str] = {}
    for group in groups.values():
        texts = make_labels(list(group.values()), complete=sweep.sampler == "random", ambiguous=ambiguous)
        labels.update(zip(group, texts, strict=True))
    return [labels[index] for index in range(len(choices))]
