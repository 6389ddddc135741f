"""Read and check the named variants of a sweep. Names are no part of a run's identity, so they may change."""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from structlearn.hpc.config.run_config import LENGTH_KEYS
from structlearn.hpc.config.user_input import fold_spelling
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.run_kind import EXPLICIT_NULL, RunKind

VARIANT_KEY: Final = "sweep.variants"
"""The key under which a combination has the name of its variant. No run has such a key."""
MAX_NAME_LENGTH: Final = 60


def normalize_variants(
    variants: Mapping[Any, Mapping[str, Any] | None], values: Mapping[str, Any], kind: RunKind[Any]
) -> dict[str, dict[str, Any]]:
    """Return each variant's overrides by dotted key, spelled like those of a grid. Raises ConfigError."""
    return {
        name: normalize_overrides(given or {}, f"sweep.variants.{name}", values, kind)
        for name, given in variants.items()
    }


def normalize_overrides(
    given: Mapping[str, Any], where: str, values: Mapping[str, Any], kind: RunKind[Any]
) -> dict[str, Any]:
    """Return nested or dotted overrides by dotted key, spelled like those of a grid. Raises ConfigError."""
    overrides = {}
    for key, value in _dotted_items(given):
        if key in overrides:
            raise ConfigError(f"{where}: {key} is given for the second time; keep one")
        overrides[key] = EXPLICIT_NULL if value is None else value
    return kind.spell_keys([overrides], [], values)[0]


def variant_problems(
    name: str, overrides: Mapping[str, Any], varied: Mapping[str, Sequence[Any]], *, is_script: bool
) -> Iterator[str]:
    """Yield a message for each key that a variant must not set. `varied` has the values of the sweep's other parts."""
    spell = partial(comparable_key, is_script=is_script)
    taken = {spell(key): key for key in varied}
    for key, column in varied.items():
        for value in column:
            taken |= {spell(inner): key for inner, _ in _dotted_items({key: value})}
    for key in overrides:
        if key == "resources":
            yield f"sweep.variants.{name}: resources needs keys, as in resources: {{ranks: 2}}"
        elif key.partition(".")[0] in {"run_dir", "sweep"}:
            yield f"sweep.variants.{name}: {key} cannot vary over the runs of a sweep; leave it out"
        elif spell(key) in taken:
            yield (
                f"sweep.variants.{name}: it sets {key}, but the sweep also varies {taken[spell(key)]} for all "
                f"variants; remove one of them"
            )


def resolve_variant_rule(rule: Mapping[str, Any], names: Sequence[str]) -> dict[str, Any]:
    """Return a rule of `exclude` whose `variant: NAME` matches combinations. Raises ConfigError for an unknown name."""
    resolved = dict(rule)
    if "variant" in resolved:
        name = str(resolved.pop("variant"))
        if name not in names:
            raise ConfigError(f"sweep.exclude: no variant is named {name}; allowed: {', '.join(names)}")
        resolved[VARIANT_KEY] = name
    return resolved


def normalize_name(given: Any) -> str:
    """Return a variant's name as text on one line. Raises ConfigError."""
    if not isinstance(given, str) and type(given) is not int:
        raise ConfigError(f"sweep.variants: YAML reads a name as the value {given}; put that name in quotes")
    name = " ".join(str(given).split())
    if not name or len(name) > MAX_NAME_LENGTH or not name.isprintable():
        raise ConfigError(
            f"sweep.variants: got the name {name[:100]!r}; give 1 to {MAX_NAME_LENGTH} printable characters"
        )
    return name


def _dotted_items(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the leaves of nested sections. A mapping with numbers as keys is a value, not a section."""
    for key, value in values.items():
        if (
            isinstance(value, Mapping)
            and value
            and all(isinstance(inner, str) and not inner.isdigit() for inner in value)
        ):
            yield from _dotted_items(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


def comparable_key(key: str, *, is_script: bool = False) -> str:
    """Return one spelling for keys that replace each other. A script's `tokens` is a key like any other."""
    is_length = key == "steps" if is_script else key.partition(".")[0] in LENGTH_KEYS
    return "epochs" if is_length else fold_spelling(key)
