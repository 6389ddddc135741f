"""Parse and validate the options of a report, from arguments and a YAML file. `run_selection.py` applies them."""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from difflib import get_close_matches
from pathlib import Path
from typing import Any, Final

import yaml

from structlearn.analysis.exports import KINDS
from structlearn.analysis.records.column_table import axis_costs
from structlearn.arguments.figure_table import FIGURE_NAMES, PANEL_NAMES
from structlearn.arguments.user_paths import expand_user_path

OptionValues = str | Sequence[str] | Mapping[str, Any]
"""One or more command-line values. `{KEY: VALUE}` stands for `KEY=VALUE`, and `{KEY: [A, B]}` for `KEY=A,B`."""

_MAX_FILE_BYTES: Final = 64_000
_MAX_YAML_DEPTH: Final = 5
_WIDTH_RANGE_CM: Final = (8, 30)
_SINGLE_WORDS: Final = {"metric": "valid_f1", "columns": "model", "answer": "last"}  # each with an example
_BOOLEAN_WORDS: Final = {"true": True, "yes": True, "false": False, "no": False}


class OptionError(ValueError):
    """An invalid report option. The message says what was given and what is allowed."""


@dataclass(frozen=True)
class ReportOptions:
    """The options of `report`, each under the name of its flag."""

    only: Sequence[str] = ()
    label: Sequence[str] = ()
    order: Sequence[str] = ()
    baseline: Sequence[str] = ()
    figure: Sequence[str] = ()
    panel: Sequence[str] = ()
    export: Sequence[str] = ()
    width: float | None = None
    with_failed: bool = False
    strict: bool = False
    metric: str = ""
    x: str = ""
    reach: Sequence[str] = ()
    rows: Sequence[str] = ()
    columns: str = ""
    score: Sequence[str] = ()
    answer: str = ""


def read_options(file: Path | str | None = None, **given: Any) -> ReportOptions:
    """Return the file's options, overridden by the keyword arguments; labels are combined. Raises OptionError."""
    found: dict[str, Any] = {}
    if file is not None:
        try:
            found = {
                name: _validate_option(name, value)
                for name, value in _read_options_file(expand_user_path(file)).items()
            }
        except OptionError as error:
            raise OptionError(f"{file}: {error}") from None
    for name, value in given.items():
        if value is not None and (checked := _validate_option(name, value, prefix="--")):
            found[name] = [*found.get(name, ()), *checked] if name == "label" else checked
    options = ReportOptions(**found)
    if options.panel and options.figure and "learning_curves" not in options.figure:
        raise OptionError("--panel: chooses panels of learning_curves, which --figure leaves out; add it there")
    return options


def unknown_value_error(what: str, got: str, allowed: Iterable[str], others: Iterable[str] = ()) -> OptionError:
    """Return the error for a value that is not allowed. `others` are also allowed, but are not listed."""
    words = list(dict.fromkeys(allowed))
    near = get_close_matches(got[:100], [*words, *others], n=1)
    listed = ", ".join(words[:12]) + (", ..." if len(words) > 12 or others else "")
    return OptionError(f"{what}: got {got[:100]!r}; allowed: {listed}" + (f"; did you mean {near[0]}?" if near else ""))


def split_words(given: str | Sequence[str], *, distinct: bool = True) -> list[str]:
    """Return the items of an option that may be repeated, or list them with commas."""
    text = given if isinstance(given, str) else ",".join(given)
    words = [word.strip() for word in text.split(",") if word.strip()]
    return list(dict.fromkeys(words)) if distinct else words


def _validate_option(name: str, value: Any, prefix: str = "") -> Any:
    """Validate an option, and return its value as `ReportOptions` stores it. In errors, a flag has the `prefix`."""
    if name not in (names := [each.name for each in fields(ReportOptions)]):
        raise unknown_value_error("no such option", name, names)
    if name == "width":
        return _parse_width(value, prefix)
    if name in _SINGLE_WORDS:
        if not isinstance(value, str):
            raise OptionError(f"{prefix}{name}: got {value}; give one name, such as {_SINGLE_WORDS[name]}")
        return value.strip()
    if name == "x":
        value = "bytes_sent" if value == "bytes" else value
        if value not in ("", *axis_costs()):
            raise unknown_value_error(f"{prefix}x", str(value), axis_costs())
        return value
    if name in ("with_failed", "strict"):
        if isinstance(value, str | list | dict) and str(value).lower() not in _BOOLEAN_WORDS:
            raise unknown_value_error(name, str(value), ["true", "false"])
        return _BOOLEAN_WORDS.get(str(value).lower(), bool(value))
    return _parse_words(name, value, prefix)


def _parse_words(name: str, value: Any, prefix: str) -> list[str]:
    """Return the values of an option that may be repeated."""
    if name == "rows":
        return split_words(_as_arguments(value))
    allowed = {"figure": FIGURE_NAMES, "panel": PANEL_NAMES, "export": tuple(KINDS)}.get(name)
    if allowed is None:
        return _as_arguments(value)
    words = [part.strip() for word in _as_arguments(value) for part in word.split(",")]
    for word in words:
        if word not in allowed and name != "panel":  # metrics and logged names are known once the runs are loaded
            raise unknown_value_error(f"{prefix}{name}", word, allowed)
    return list(dict.fromkeys(words))


def _parse_width(value: Any, prefix: str) -> float:
    least, most = _WIDTH_RANGE_CM
    try:
        if least <= float(value) <= most:
            return float(value)
    except TypeError, ValueError:
        pass
    raise OptionError(f"{prefix}width: got {value}; give centimetres from {least} to {most}, such as 8.5 for a column")


def _as_arguments(value: Any) -> list[str]:
    """Convert `OptionValues` to command-line values."""
    if isinstance(value, Mapping):
        return [f"{key}={_value_as_text(each)}" for key, each in value.items()]
    return [word for each in value for word in _as_arguments(each)] if isinstance(value, list | tuple) else [str(value)]


def _value_as_text(value: Any) -> str:
    if isinstance(value, Mapping):
        raise OptionError(f"got {value} as a value; write keys with dots, such as optimizer.lr: 0.01")
    if isinstance(value, list | tuple):
        return ",".join(
            f"[{_value_as_text(each)}]" if isinstance(each, list | tuple) else _value_as_text(each) for each in value
        )
    return "null" if value is None else str(value)


class _TextOnlyLoader(yaml.BaseLoader):
    """YAML loader that keeps all values as text, as on a command line, and rejects duplicate keys."""

    def construct_mapping(self, node: Any, deep: bool = False) -> Any:
        """Return the mapping of a node."""
        mapping = super().construct_mapping(node, deep)
        if len(mapping) < len(node.value):
            keys = [key.value for key, _ in node.value]
            raise OptionError(f"{max(keys, key=keys.count)} is given twice; give it once, with a list if need be")
        return mapping


def _read_options_file(file: Path) -> dict[str, Any]:
    """Read the mapping in a YAML file of options."""
    if not file.is_file():
        raise OptionError("no such file; give --options a YAML file with options of the report")
    try:
        with file.open("rb") as stream:
            content = stream.read(_MAX_FILE_BYTES + 1)
        if len(content) > _MAX_FILE_BYTES:
            raise OptionError(f"larger than {_MAX_FILE_BYTES // 1000} kB; give a file with options of the report")
        text, depth = content.decode(json.detect_encoding(content)), 0
        for event in yaml.parse(text, _TextOnlyLoader):
            depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
            if depth > _MAX_YAML_DEPTH or isinstance(event, yaml.AliasEvent):
                raise OptionError(f"has an alias (*) or more than {_MAX_YAML_DEPTH} levels; write the values out")
        found = yaml.load(text, _TextOnlyLoader) or {}  # noqa: S506 - makes only texts, lists and mappings
    except (OSError, UnicodeDecodeError, yaml.YAMLError) as error:
        mark = getattr(error, "problem_mark", None)
        reason = f"line {mark.line + 1}: {getattr(error, 'problem', '')}" if mark else " ".join(str(error).split())
        raise OptionError(f"cannot be read ({reason}); give a YAML file in UTF-8") from None
    if not isinstance(found, dict):
        raise OptionError("holds no options; write lines such as 'only: optimizer.name=sgd'")
    return {name.replace("-", "_"): value for name, value in found.items()}
