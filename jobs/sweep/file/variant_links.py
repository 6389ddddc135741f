"""Variants that build on others: `extends: NAME`, and `model.weights: {variant: NAME}`."""

import difflib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from graphlib import CycleError, TopologicalSorter
from typing import Any, Final

from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.run_config import LENGTH_KEYS
from structlearn.hpc.config.user_input import fold_spelling
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.run_kind import EXPLICIT_NULL
from structlearn.jobs.sweep.file.variant_search import VariantSearch
from structlearn.jobs.sweep.file.variants import normalize_name

WEIGHTS_KEY: Final = "model.weights"
_SOURCE_KEY: Final = f"{WEIGHTS_KEY}.variant"


def link_variants(
    variants: Mapping[str, Mapping[str, Any]],
    searches: Mapping[str, VariantSearch],
    values: Mapping[str, Any],
    *,
    is_script: bool,
) -> tuple[dict[str, dict[str, Any]], dict[str, VariantSearch]]:
    """Return each variant's fixed values and search, with what it takes from the variant that it extends.

    Args:
        variants: each variant's own fixed values, by dotted key.
        searches: the searches of those that have one, or that extend another.
        values: the file's keys of a run.
        is_script: whether the keys are a script's, which do not affect each other.

    Raises:
        ConfigError: a variant names an unknown one, or variants form a cycle.
    """
    fixed = {name: dict(given) for name, given in variants.items()}
    linked = {name: searches.get(name, VariantSearch(f"sweep.variants.{name}")) for name in variants}
    for name, given in fixed.items():
        if _SOURCE_KEY in given and not is_script:
            if given[_SOURCE_KEY] is EXPLICIT_NULL:
                raise ConfigError(f"sweep.variants.{name}.{_SOURCE_KEY}: got null; give the name of another variant")
            linked[name] = replace(linked[name], starts_from=normalize_name(given.pop(_SOURCE_KEY)))
    for name in order_variants(linked):
        parent = linked[name].extends
        if parent:
            replaces = _Replacements(fixed[name], flatten_keys(values) | fixed[parent], is_script=is_script)
            linked[name] = _extend_search(linked[name], fixed[name], linked[parent], replaces)
            fixed[name] = {key: value for key, value in fixed[parent].items() if key not in replaces} | fixed[name]
        if linked[name].starts_from:
            linked[name] = replace(linked[name], refinements=linked[name].refinements | {WEIGHTS_KEY})
    return fixed, {name: search for name, search in linked.items() if search.varied_keys or search.has_cells}


def order_variants(searches: Mapping[str, VariantSearch]) -> list[str]:
    """Return the names so that each comes after those that it builds on. Raises ConfigError."""
    needs = {}
    for name, search in searches.items():
        needs[name] = [other for other in (search.extends, search.starts_from) if other]
        for key, other in (("extends", search.extends), (_SOURCE_KEY, search.starts_from)):
            if other and other not in searches:
                near = difflib.get_close_matches(other, list(searches), n=1)
                advice = f"did you mean {near[0]}?" if near else f"allowed: {', '.join(searches)}"
                raise ConfigError(f"sweep.variants.{name}.{key}: no variant is named {other}; {advice}")
    try:
        return list(TopologicalSorter(needs).static_order())
    except CycleError as error:
        cycle = " -> ".join(reversed(error.args[1]))
        raise ConfigError(f"sweep.variants: these wait for each other: {cycle}; let one of them stand alone") from None


class _Replacements:
    """The dotted keys that a variant's fixed values replace, as overrides on the command line would."""

    def __init__(self, own: Mapping[str, Any], before: Mapping[str, Any], *, is_script: bool) -> None:
        self._keys, self._is_script = set(own), is_script
        self._custom = {key.partition(".")[0] for key, value in before.items() if _names_code(key, value)}
        if is_script:
            return
        for key, value in own.items():
            section, _, word = key.rpartition(".")
            if word == "name" and fold_spelling(str(before.get(key, value))) != fold_spelling(str(value)):
                self._keys.add(section)  # another name starts its section afresh
            if key.partition(".")[0] in LENGTH_KEYS:
                self._keys.update(LENGTH_KEYS)

    def __contains__(self, key: str) -> bool:
        return _lies_in(self._spell(key), map(self._spell, self._keys))

    def _spell(self, key: str) -> str:
        """Return one spelling of a key. The options of custom code are case-sensitive."""
        if self._is_script:
            return key
        return key.replace("-", "_") if key.partition(".")[0] in self._custom else fold_spelling(key)


def _names_code(key: str, value: Any) -> bool:
    return key.endswith(".name") and ":" in str(value)


def _lies_in(key: str, sections: Iterable[str]) -> bool:
    """Return whether a dotted key is one of these, or lies below one."""
    return any(f"{key}.".startswith(f"{section}.") for section in sections)


def _extend_search(
    own: VariantSearch, own_fixed: Collection[str], parent: VariantSearch, replaces: _Replacements
) -> VariantSearch:
    """Return a variant's search with the rows of the variant that it extends, and with the keys of its winner."""

    def inherit(part: Mapping[str, Any], taken: Collection[str]) -> dict[str, Any]:
        return {key: value for key, value in part.items() if key not in replaces and key not in taken}

    if parent.zip and own.zip and inherit(parent.zip, own.varied_keys):
        raise ConfigError(f"{own.where}.zip: {own.extends}, which it extends, has a zip too; move one into a grid")
    random = inherit(parent.random, own.varied_keys)
    if random and (own.random or random != parent.random):
        raise ConfigError(f"{own.where}: it would draw other settings than {own.extends}; leave its random as it is")
    stand_ins = parent.stand_in_values | parent.candidates[0]
    chosen = {key: stand_ins.get(key) for key in (*parent.inherited, *parent.tune)}
    # A key that climbs on starts from the winner. One with a list or a start of its own does not need it.
    own_values = [key for key in own.varied_keys if key not in own.climbed or "start" in own.climbed[key]]
    # Nor does one in a section that the variant replaces in all its rows.
    sections = [key for key in own_values if None not in (own.grid | own.zip).get(key, ())]
    own_values += [key for key in chosen if _lies_in(key, sections)]
    refinements = {*parent.refinements, *parent.tune, *own_fixed}
    return replace(
        own,
        grid=inherit(parent.grid, own.varied_keys) | own.grid,
        zip=inherit(parent.zip, own.varied_keys) | own.zip,
        random=random or own.random,
        runs=parent.runs if random else own.runs,
        inherited=inherit(chosen, own_values),
        starts_from=own.starts_from or ("" if WEIGHTS_KEY in replaces else parent.starts_from),
        refinements=frozenset(key for key in refinements if not _lies_in(key, own.varied_keys)),
    )
