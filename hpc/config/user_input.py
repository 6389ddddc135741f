"""Normalize what users type to the spelling and types that the sections expect.

Letter case, hyphens and underscores in names do not matter, and the aliases in ``structlearn.arguments.spellings``
become the released spellings. An unquoted word such as 042, yes or 1:30 is interpreted by the type of its key. ``~``
and ``$HOME`` are expanded in paths. A run's frozen configuration is not normalized.
"""

import json
import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cache
from types import NoneType
from typing import Any, Literal, get_args, get_origin

from pydantic import Discriminator

from structlearn.arguments.spellings import ValueAlias, key_aliases, value_aliases
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.named_unions import (
    field_types,
    section_names,
    section_types,
    tagged_members,
    union_members,
)
from structlearn.hpc.config.shared_keys import move_keys_to_options
from structlearn.hpc.config.yaml_io import UnquotedWord
from structlearn.hpc.config.yaml_limits import decimal_comma_advice
from structlearn.methods.options import PATH_MARKER

_BOOLEANS = {"yes": True, "on": True, "no": False, "off": False}


@dataclass(frozen=True)
class RejectedValue:
    """A placeholder for an invalid value, with advice. It fails validation, which reports it together with its key."""

    given: str
    advice: str


def normalize_input(values: Any, hint: Any = Config, key: str = "") -> Any:
    """Return user input in canonical form. Invalid values are left for validation to report.

    Args:
        values: the content of the YAML file or the command line.
        hint: type of the section or key that the values are for.
        key: its dotted key; empty for a whole file.
    """
    if isinstance(values, Mapping):
        return _normalize_section(dict(values), hint, key)
    if isinstance(values, list | tuple):
        kinds = [get_args(kind) for _, kind in union_members(hint) if get_origin(kind) in {tuple, list}]
        items = [kind for kind in kinds[0] if kind is not Ellipsis] if kinds else [hint]
        return [normalize_input(each, items[min(index, len(items) - 1)], key) for index, each in enumerate(values)]
    if not isinstance(values, str) or hint is Any:
        return values
    alias = None if hint is _OPTIONS else find_value_alias(key, values)
    return _normalize_text(values, hint) if alias is None else alias.released


def match_spelling(word: str, known: Iterable[str]) -> str | None:
    """Return the only known word that equals ``word`` up to letter case, hyphens, underscores and spaces, or None."""
    known = list(known)
    if word in known:
        return word
    found = [each for each in known if fold_spelling(each) == fold_spelling(word)]
    return found[0] if len(found) == 1 else None


@cache  # a sweep asks for the same few words in each of its runs
def fold_spelling(word: str) -> str:
    """Return a word in lower case, without hyphens, underscores and spaces."""
    return re.sub(r"[-_ ]", "", word).lower()


def find_value_alias(key: str, value: Any) -> ValueAlias | None:
    """Return the alias that a dotted key's value is, in any letter case; None if it is none."""
    aliases = value_aliases(key)
    return aliases.get(match_spelling(value, aliases) or "") if isinstance(value, str) else None


def resolve_key_alias(section: str, key: str) -> str:
    """Return the released spelling of a key of a built-in section. A key that is no alias is returned unchanged."""
    aliases = key_aliases(section)
    return aliases.get(match_spelling(key, aliases) or "", key)


def _normalize_section(values: dict[Any, Any], hint: Any, section: str) -> Any:
    name = next((value for key, value in values.items() if str(key).lower() == "name"), None)
    alias = find_value_alias(f"{section}.name", name)
    kind = _select_section(values, hint, alias)
    if kind is None:
        inner = next((get_args(each)[1] for _, each in union_members(hint) if get_origin(each) is dict), hint)
        return {key: normalize_input(each, inner, f"{section}.{key}") for key, each in values.items()}
    hints, values = _input_types(kind), move_keys_to_options(kind, values)
    custom = "options" in hints
    found: dict[Any, Any] = {}
    for key, value in values.items():
        field = key
        if isinstance(key, str) and key not in hints:  # the options of a custom function keep their spelling
            released = key.replace("-", "_") if custom else match_spelling(resolve_key_alias(section, key), hints)
            if not custom and released != match_spelling(key, hints) and (released in values or released in found):
                found[key] = RejectedValue(str(value), f"it is another spelling of {released}, also given; keep one")
                continue
            field = released if released in hints and released not in values else key
        dotted = f"{section}.{field}" if section else str(field)
        found[field] = normalize_input(value, hints.get(field, _OPTIONS if custom else Any), dotted)
    return found if alias is None else _with_implied_keys(found, alias)


def _with_implied_keys(values: dict[Any, Any], alias: ValueAlias) -> dict[Any, Any]:
    """Add the keys that a section's name implies, and reject values that contradict them."""
    for key, implied in alias.implies.items():
        if values.setdefault(key, implied) != implied:
            given, needed = (json.dumps(value, default=str).strip('"') for value in (values[key], implied))
            advice = f"{alias.alias} is {alias.released} with {key}: {needed}; leave it out"
            values[key] = RejectedValue(given, f"{advice}, or take {alias.released}")
    return values


def _select_section(values: dict[Any, Any], hint: Any, alias: ValueAlias | None) -> Any:
    """Return the section type that the values select, or None. Their ``name`` is normalized in place."""
    kinds = section_types(hint)
    chooser = next((each for each in _annotation_metadata(hint) if isinstance(each, Discriminator)), None)
    if chooser is None or not kinds:
        return kinds[0] if kinds else None
    if "name" not in values and (key := next((key for key in values if str(key).lower() == "name"), None)):
        values["name"] = values.pop(key)
    if isinstance(name := values.get("name"), str):
        values["name"] = alias.released if alias else match_spelling(name, section_names(hint)) or str(name)
    chosen: Any = chooser.discriminator
    return dict(tagged_members(hint)).get(chosen(values))


_OPTIONS: Any = "options"
"""Stands for the type of values that are passed to a custom function."""


def _input_types(kind: Any) -> dict[str, Any]:
    return {key: _OPTIONS if key == "options" else hint for key, hint in field_types(kind).items()}


def _normalize_text(value: str, hint: Any) -> Any:
    kinds = [kind for _, kind in union_members(hint)]
    allowed = [word for kind in kinds if get_origin(kind) is Literal for word in get_args(kind)]
    if (released := match_spelling(value, [word for word in allowed if isinstance(word, str)])) is not None:
        return released
    if value.lower() == "none" and NoneType in kinds and str not in kinds:
        return RejectedValue(value, "write null")
    if isinstance(value, UnquotedWord) and Any not in kinds:
        value = _interpret_unquoted(value, kinds)
    return _expand_path(value) if isinstance(value, str) and PATH_MARKER in _annotation_metadata(hint) else value


def _interpret_unquoted(word: UnquotedWord, kinds: list[Any]) -> Any:
    """Interpret an unquoted word for a key that accepts the given types."""
    options, text = _OPTIONS in kinds, str in kinds
    if word == "None" and (options or text):
        null = "write null, or " if options or NoneType in kinds else "write "
        return RejectedValue(word, f"{null}'None' in quotes for the text")
    if word.lower() in _BOOLEANS and (not text or bool in kinds):
        return _BOOLEANS[word.lower()]
    if not text and re.fullmatch(r"[-+]?[0-9_]+", word):
        return int(word.replace("_", ""))
    if options:  # a function of the user's own would get a text for a number
        return RejectedValue(
            word, f"write {decimal_comma_advice(word) if ',' in word else 'a number'}, or quotes for a text"
        )
    return str(word)


def _annotation_metadata(hint: Any) -> list[Any]:
    inner = [
        each
        for argument in get_args(hint)
        if get_origin(hint) is not Literal
        for each in _annotation_metadata(argument)
    ]
    return [*getattr(hint, "__metadata__", ()), *inner]


def _expand_path(path: str) -> Any:
    """Expand ``~`` and environment variables in a path."""
    unset = [name for name in re.findall(r"\$\{?(\w+)", path) if name not in os.environ]
    if unset and not os.path.exists(path):  # noqa: PTH110 - a name may be too long
        return RejectedValue(repr(str(path)), f"the variable {unset[0]} is not set here; set it, or write the path out")
    found = os.path.expanduser(os.path.expandvars(path))  # noqa: PTH111 - the rest stays as it was typed
    first = found.partition("/")[0]
    if first.startswith("~") and not os.path.exists(first):  # noqa: PTH110
        return RejectedValue(repr(str(path)), f"{first} is no user's home here; write ~/{found[1:]}, or ./{found}")
    return found
