"""Rewrite the rules of `exclude` that name a key inside a varied section, or one that variants set.

A run's combination holds whole sections and its variant's name. So such a rule becomes one rule for each section or
variant that has the value.
"""

import itertools
from collections.abc import Mapping, Sequence
from typing import Any, Final

from structlearn.hpc.config.dotted_keys import iter_dotted_items
from structlearn.hpc.config.user_input import match_spelling
from structlearn.jobs.sweep.file.key_spelling import canonical_value, normalize_exclude_rule
from structlearn.jobs.sweep.file.random_search import parse_distribution
from structlearn.jobs.sweep.file.variants import VARIANT_KEY

_MISSING: Final = object()


def expand_exclude_rule(
    rule: Mapping[str, Any],
    columns: Mapping[str, Sequence[Any]],
    variants: Mapping[str, Mapping[str, Any]],
    random: Mapping[str, Any],
) -> list[dict[str, Any]]:
    """Return rules in the keys of the combinations. A key that nothing has stays, for the check of the sweep.

    Args:
        rule: a rule as the file spells it.
        columns: the values of each key that varies.
        variants: the fixed values of each variant.
        random: `sweep.random`, whose sections may not have been drawn yet.
    """
    columns = {**columns, VARIANT_KEY: list(variants)}
    alternatives = []
    for key, value in normalize_exclude_rule(_flatten_rule(rule, columns), columns).items():
        owners = [] if key in columns else _find_owners(key, columns, variants)
        if owners or (key not in columns and any(_can_draw({name: random[name]}, key) for name in random)):
            alternatives.append([(name, whole) for name, whole, inner in owners if canonical_value(inner) == value])
        else:
            alternatives.append([(key, value)])
    rules = []
    for conditions in itertools.product(*alternatives):
        merged = dict(conditions)
        if all(merged[key] == value for key, value in conditions):  # two keys may lie in one section
            rules.append(merged)
    return rules


def _flatten_rule(rule: Mapping[str, Any], columns: Mapping[str, Sequence[Any]]) -> dict[str, Any]:
    """Return a rule with dotted keys. A section that varies as a whole stays one."""
    flat: dict[str, Any] = {}
    for key, value in rule.items():
        if isinstance(value, Mapping) and value and not match_spelling(key, columns):
            flat |= _flatten_rule({f"{key}.{name}": inner for name, inner in value.items()}, columns)
        else:
            flat[key] = value
    return flat


def _find_owners(
    key: str, columns: Mapping[str, Sequence[Any]], variants: Mapping[str, Mapping[str, Any]]
) -> list[tuple[str, Any, Any]]:
    """Return (varied key, its value, the value of `key` in that) for the sections, or else the variants, with a key."""
    owners = {}
    for name, column in columns.items():
        if canonical_value(key).startswith(f"{canonical_value(name)}."):
            for whole in column:
                owners[name, repr(whole)] = (name, whole, _look_up({name: whole}, key))
    found = [owner for owner in owners.values() if owner[2] is not _MISSING]
    if found:
        return found
    by_variant = [(VARIANT_KEY, name, _look_up(fixed, key)) for name, fixed in variants.items()]
    return [owner for owner in by_variant if owner[2] is not _MISSING]


def _look_up(values: Mapping[str, Any], key: str) -> Any:
    """Return the value of a dotted key, in any spelling, among nested and dotted ones; or `_MISSING`."""
    flat = dict(iter_dotted_items(values, into_lists=True))
    spelled = match_spelling(key, flat)
    return flat[spelled] if spelled else _MISSING


def _can_draw(space: Mapping[str, Any], key: str) -> bool:
    """Return whether a section in a `choice` has a key."""
    for name, value in iter_dotted_items(space, is_leaf=parse_distribution):
        kind, options = parse_distribution(value) or ("", ())
        if match_spelling(key, [name]) or (kind == "choice" and any(_can_draw({name: each}, key) for each in options)):
            return True
    return False
