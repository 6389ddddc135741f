"""Let three kinds stand for the many that a random search makes by drawing sizes, such as a width for each run."""

from collections.abc import Collection, Sequence
from math import prod
from typing import Any, Final

from structlearn.hpc.config.identity import hash_identity
from structlearn.jobs.rehearsal.short_runs import Kind
from structlearn.jobs.sweep.file.expansion import SweepSource
from structlearn.jobs.sweep.file.random_search import has_distribution, parse_distribution
from structlearn.jobs.sweep.file.run_labels import make_labels

_SAMPLES: Final = 3


def keys_drawn_from_ranges(source: SweepSource) -> set[str]:
    """Return the keys that the sweep or one of its variants draws, except by a `choice`."""
    spaces = [source.file.sweep.random]
    for search in source.searches.values():
        spaces += [search.random, search.tuned_distributions]
    keys = set()
    for space in spaces:
        for key, value in space.items():
            distribution = parse_distribution(value)
            if has_distribution(value) and (distribution is None or distribution[0] != "choice"):
                keys.add(key)
    return keys


def sample_drawn_kinds(kinds: Sequence[Kind], drawn: Collection[str]) -> list[Kind]:
    """Keep the smallest, the median and the largest of a variant's kinds that differ only in drawn numbers.

    They are ordered by the product of those numbers, and the runs of the others go to the nearest in that order. The
    two ends then weigh a quarter each, as in the trapezoidal rule, and the largest shows the need for memory.
    """
    families: dict[str, list[Kind]] = {}
    for kind in kinds:
        variant = kind.runs[0].variant
        others = kind.cost_keys | dict.fromkeys(_drawn_sizes(kind, drawn))
        families.setdefault(hash_identity(others | {"variant": variant.name if variant else ""}), []).append(kind)
    replacements: dict[str, list[Kind]] = {}
    for family in families.values():
        if len(family) > _SAMPLES:
            replacements |= {kind.short_run.id: [] for kind in family}
            replacements[family[0].short_run.id] = _sample_family(family, drawn)
    return [kept for kind in kinds for kept in replacements.get(kind.short_run.id, [kind])]


def _sample_family(family: Sequence[Kind], drawn: Collection[str]) -> list[Kind]:
    def size(kind: Kind) -> float:
        return prod(number for value in _drawn_sizes(kind, drawn).values() for number in _numbers(value))

    ordered = sorted(family, key=size)
    quarter = round(len(ordered) / 4)
    samples = ordered[0], ordered[len(ordered) // 2], ordered[-1]
    parts = ordered[:quarter], ordered[quarter:-quarter], ordered[-quarter:]
    labels = make_labels([_drawn_sizes(kind, drawn) for kind in samples], complete=False)
    return [
        sample._replace(runs=[run for kind in part for run in kind.runs], near=label)
        for sample, part, label in zip(samples, parts, labels, strict=True)
    ]


def _drawn_sizes(kind: Kind, drawn: Collection[str]) -> dict[str, Any]:
    """Return a kind's drawn numbers that may change its cost. Its resources are no part of them."""
    return {
        key: value
        for key, value in kind.cost_keys.items()
        if key in drawn and _numbers(value) and not key.startswith("resources.")
    }


def _numbers(value: Any) -> list[float]:
    """Return a number, or the items of a list of numbers; nothing for any other value."""
    items = list(value) if isinstance(value, list | tuple) else [value]
    return items if all(type(item) in {int, float} for item in items) else []
