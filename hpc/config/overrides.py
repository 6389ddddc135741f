"""Command-line overrides of the form ``--KEY.SUBKEY VALUE``. Sweeps set the keys that vary in the same way."""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.run_config import LENGTH_KEYS
from structlearn.hpc.config.sections.loggers import names_as_list
from structlearn.hpc.config.sections.named_unions import name_to_section
from structlearn.hpc.config.user_input import find_value_alias, match_spelling, resolve_key_alias
from structlearn.hpc.config.yaml_limits import verify_keys
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError

_INDEX: Final = re.compile(r"-?[0-9]+")
_SEARCHES: Final = ("grid", "zip", "random", "tune")
_GROUP_SELECTORS: Final = ("match", "ndim", "decay")
"""The keys of a parameter group that say which parameters are meant, whatever their optimizer."""


def parse_overrides(arguments: Sequence[str]) -> list[tuple[str, Any]]:
    """Parse ``["--data.name", "digits", "--seed=3"]`` into pairs of dotted key and value. Values are read as YAML."""
    pairs: list[tuple[str, Any]] = []
    rest = list(arguments)
    while rest:
        word = rest.pop(0)
        key, equals, value = word[2:].partition("=")
        if not word.startswith("--") or not all(key.split(".")):
            raise ConfigError(f"{word}: not understood; overrides have the form --KEY.SUBKEY VALUE")
        if not equals:
            if not rest or (rest[0].startswith("--")):
                raise ConfigError(f"--{key}: no value follows; overrides have the form --KEY.SUBKEY VALUE")
            value = rest.pop(0)
        pairs.append((key, yaml_io.parse_yaml(value, f"--{key}")))
    verify_keys([{key: value} for key, value in pairs])
    return pairs


def check_one_length(keys: Iterable[str], where: str = "") -> None:
    """Raise ConfigError if keys of equal rank have `tokens` and another length, so that one would replace the other."""
    lengths = [key for key in keys if key.partition(".")[0] in LENGTH_KEYS]
    if len(lengths) > 1 and any(key.partition(".")[0] == "tokens" for key in lengths):
        raise ConfigError(f"{where}got {' and '.join(lengths)}, but a run has one length; leave one out")


def set_dotted_key(values: dict[str, Any], dotted: str, value: Any, *, literal: bool = False) -> None:
    """Set a dotted key, in any spelling. A number selects an item of a list that the values have.

    A new ``name`` clears its section, whose keys belong to the old choice. The keys of the length replace each other.
    Sections and lists on the key's path are copied: a YAML alias, or another run of a sweep, may hold the same ones.

    Args:
        values: nested values, which are changed.
        dotted: the key, such as ``regularizers.0.strength`` or ``sweep.grid.optimizer.lr``.
        value: its new value.
        literal: whether the keys are a script's, which have one spelling and do not affect each other.

    Raises:
        ConfigError: the key leads to an item that does not exist, or below a plain value.
    """
    verify_keys({dotted: None})
    first = dotted.lower().partition(".")[0]
    if first in LENGTH_KEYS and value is not None and not literal:
        for key in LENGTH_KEYS:
            if key != first or dotted.lower().startswith("tokens."):  # that also replaces a number of tokens
                values.pop(_existing_key(values, key), None)
    _set_in_section(values, [], dotted.split("."), value, literal)


def items_last(chosen: Mapping[str, Any]) -> dict[str, Any]:
    """Order dotted keys so that a list is set before its items, and an item's name before its other keys."""

    def position(key: str) -> tuple[int, bool]:
        words = key.lower().split(".")
        return (len(words), words[-1] != "name") if _has_index(words[1:]) else (0, False)

    return {key: chosen[key] for key in sorted(chosen, key=position)}


def _with_value(node: Any, path: list[str], words: list[str], value: Any, literal: bool) -> Any:
    """Return a copy of the node at `path`, with the value at the remaining `words` of the key."""
    if not words:
        return value
    where, dotted = ".".join(path), ".".join(path + words)
    if where.lower() == "loggers":  # structlearn's own key, also in the file of a script
        node, literal = names_as_list(node), False
    if isinstance(node, list | tuple):
        items, index = list(node), _item_index(len(node), path, words)
        item = name_to_section(items[index]) if len(path) == 1 and not literal else items[index]
        items[index] = _with_value(item, [*path, words[0]], words[1:], value, literal)
        return items
    if node is None and _has_index(words[:1]) and not literal:
        example = "[{...}]" if words[1:] else "[...]"
        raise ConfigError(
            f"{dotted}: no list {where} is given, so it has no item {words[0]}; give the whole list first, as in "
            f"{where}: {example}"
        )
    if node is None or isinstance(node, Mapping):
        section = dict(node or {})
        _set_in_section(section, path, words, value, literal)
        return section
    if literal:
        raise ConfigError(f"{dotted}: {where} is {node!r}, which has no keys below it; remove one of them")
    if words == ["0"]:  # one value may stand for a list, as in `freeze: features.*`
        return value
    raise ConfigError(f"--{dotted}: {where} is {node!r} in the file, which has no keys below it")


def _item_index(length: int, path: list[str], words: list[str]) -> int:
    """Return the index that the first word is. Each item has one spelling, so that two keys cannot mean the same."""
    if words[0] in map(str, range(length)):
        return int(words[0])
    where, dotted = ".".join(path), ".".join(path + words)
    if not length:
        raise ConfigError(f"{dotted}: {where} is an empty list; give the whole list with its items")
    if not _has_index(words[:1]):
        example = ".".join([*path, "0", *words])
        raise ConfigError(f"{dotted}: {where} is a list; name its item by a number, as in {example}")
    allowed = "0" if length == 1 else f"0 to {length - 1}"
    raise ConfigError(
        f"{dotted}: {where} has {format_count(length, 'item')}, and no item {words[0]}; allowed: {allowed}. To add an "
        f"item, give the whole list"
    )


def _set_in_section(node: dict[Any, Any], path: list[str], words: list[str], value: Any, literal: bool) -> None:
    key, length = _next_key(node, path, words, literal)
    if len(words) == 1 and str(key).lower() == "name" and key in node and not literal:
        _drop_old_choice(node, ".".join(path).lower(), node[key], value)
    node[key] = _with_value(node.get(key), [*path, ".".join(words[:length])], words[length:], value, literal)


def _next_key(node: Mapping[Any, Any], path: list[str], words: list[str], literal: bool) -> tuple[Any, int]:
    """Return (the section's key with which the words begin, its number of words). A sweep's keys contain dots."""
    place = [word.lower() for word in path]
    in_variant = place[:2] == ["sweep", "variants"] and len(place) > 2
    part = place[3:] if in_variant else place[1:]
    in_search = place[:1] == ["sweep"] and bool(part) and part[0] in _SEARCHES
    keys = {str(key): key for key in node}  # YAML reads some keys as numbers

    def spell(length: int) -> str:
        word = ".".join(words[:length])
        return word if literal or word in keys else _existing_key(node, word, ".".join(place))

    for length in range(len(words), 0, -1):
        key = spell(length)
        if key in keys and not (in_search and _is_varied_whole(node[keys[key]], words[length:])):
            return keys[key], length
    if in_search:  # sections in sweep.random may have constants beside their distributions
        is_dotted = place[1] != "random" or _has_index(words) or spell(1) in keys
    elif in_variant:  # the list may be the file's, and not the variant's
        is_dotted = _has_index(words) and (bool(part) or words[0].lower() not in _SEARCHES)
    else:
        is_dotted = False
    length = len(words) if is_dotted else 1
    return spell(length), length


def _is_varied_whole(entry: Any, below: list[str]) -> bool:
    """Return whether an entry of a search lists alternatives, so that a key below it needs an entry of its own."""
    if not below:
        return False
    return not isinstance(entry, Mapping) or ("choice" in entry and below[0] != "choice")


def _has_index(words: Sequence[str]) -> bool:
    return any(_INDEX.fullmatch(word) for word in words)


def _drop_old_choice(node: dict[Any, Any], section: str, old_name: Any, new_name: Any) -> None:
    """Remove the keys of a section that do not apply under its new name."""
    if re.search(r"(^|\.)optimizer\.groups\.[0-9]+$", section):
        if old_name is not None and not _is_same_choice(old_name, new_name, "optimizer"):
            for key in node.keys() - _GROUP_SELECTORS:
                del node[key]
    elif not _is_same_choice(old_name, new_name, section):
        node.clear()
    elif alias := find_value_alias(f"{section}.name", new_name):
        for implied in alias.implies:  # `adamw` overrides the file's `decoupled: false`
            node.pop(_existing_key(node, implied), None)


def _is_same_choice(name: Any, other: Any, section: str) -> bool:
    """Return whether two names select the same section. Names of custom functions are case-sensitive."""
    name, other = (getattr(find_value_alias(f"{section}.name", each), "released", each) for each in (name, other))
    return name == other or (":" not in str(other) and match_spelling(str(other), [str(name)]) is not None)


def _existing_key(node: Mapping[str, Any], word: str, section: str = "") -> str:
    """Return the spelling under which a section holds a key. Options of custom functions are case-sensitive."""
    if word in node:
        return word
    known = {} if ":" in str(node.get("name")) else {resolve_key_alias(section, key): key for key in map(str, node)}
    return known.get(match_spelling(resolve_key_alias(section, word), known) or "") or word.replace("-", "_")
