"""Turn pydantic's validation errors into messages: the dotted key, what was given, what is allowed, what to try."""

import difflib
import re
from dataclasses import fields, is_dataclass
from typing import Any, Final, get_args, get_origin, get_type_hints

from pydantic import ValidationError

from structlearn.hpc.config import yamls
from structlearn.hpc.config.layout import comma
from structlearn.hpc.config.root import Config
from structlearn.hpc.config.typed import Refused
from structlearn.hpc.config.types import OWN, members, names_of, sections_of, tags_of

OF_SWEEPS: Final = ("sweep", "resources")
"""Sections that a sweep file has in addition to those of a run."""

_NUMBERS: Final = re.compile(r"\d+(:\d+)+|[-+]?[\d.]+,\d+(e[-+]?\d+)?", re.IGNORECASE)
"""Times, and numbers with a comma."""


def explain(error: ValidationError, root: Any = Config) -> list[str]:
    """Return one line for each problem, in the order of the keys of `root`.

    Where a key takes one of several types, pydantic reports an error for each type. Only the error of the type that
    matched furthest is returned. Line breaks and control characters in a key are escaped.
    """
    told: dict[str, str] = {}
    for problem in error.errors(include_url=False):
        key, owner, leaf = _resolve(problem["loc"], root)
        if any(other.startswith(f"{key}.") for other in told):
            continue
        for shorter in [other for other in told if key.startswith(f"{other}.")]:
            del told[shorter]
        told.setdefault(key, _line(problem, key, owner, leaf))
    return ["".join(each if each.isprintable() else repr(each)[1:-1] for each in line) for line in told.values()]


def _line(problem: Any, key: str, owner: Any, leaf: str) -> str:
    given = _short(problem["input"])
    known = [field.name for field in fields(owner)] if is_dataclass(owner) else []
    match problem["type"]:
        case _ if isinstance(refused := problem["input"], Refused):
            says = f"got {refused.given}; {refused.advice}"
        case "int_type" | "float_type" if _NUMBERS.fullmatch(str(problem["input"])):
            says = f"got {problem['input']}{_number(str(problem['input']))}"
        case "unexpected_keyword_argument" | "extra_forbidden":
            of_sweep = owner is Config and leaf in OF_SWEEPS
            hint = "; it belongs to a sweep, which structlearn submit takes" if of_sweep else _suggest(leaf, known)
            says = f"unknown key{hint}"
        case "union_tag_invalid":
            return _bad_choice(key, owner, problem["input"])
        case "literal_error":
            allowed = [word.strip("' ") for word in problem["ctx"]["expected"].replace(" or ", ", ").split(",")]
            or_each = ", or {LAYER: factor, ...}" if leaf == "factors" and key.startswith("penalties") else ""
            says = f"got {given}{_suggest(str(problem['input']), allowed)}{or_each}"
        case "missing" | "missing_argument":
            says = f"missing, and it has no default{_needed_by(owner)}; give it a value"
        case "dataclass_type" | "tuple_type" if (form := _unfolded(problem, key, known)) is not None:
            says = f"got {given}, but it is {form}"
        case "string_type" if isinstance(problem["input"], bool | int | float):
            says = f"got {given}, but this is text; put it in quotes"
        case "string_pattern_mismatch" if leaf == "name":
            kind = {"model.name": "a model", "data.name": "data", "loss.name": "a loss"}.get(key, "a method")
            says = (
                f"got {given}; {kind} of your own {'are' if kind == 'data' else 'is'} written package.module:function"
            )
        case _:
            says = f"got {given}; {problem['msg'][0].lower()}{problem['msg'][1:]}"
            says = says.replace("valid tuple", "list").replace("tuple", "list").replace(" after validation", "")
            says = says.replace("valid dictionary", "mapping of keys to values")
    return f"{key}: {says}"


def _number(given: str) -> str:
    """Return advice for a time or a number with a decimal comma that was given for a numeric key."""
    if ":" in given:
        return ", which is a time; give a number"
    return f"; a number has a point and no comma: write {comma(given)}"


def _unfolded(problem: Any, key: str, known: list[str]) -> str | None:
    """Describe the section or list of sections expected in place of a simpler value; None if there is no hint."""
    given = problem["input"]
    if problem["type"] == "tuple_type":
        of_sections = isinstance(given, dict) and "name" in given
        return f"a list of sections; write {key}: [{{name: {given['name']}, ...}}]" if of_sections else None
    if "name" not in known or not isinstance(given, str):
        return f"a section with the keys {', '.join(known)}"
    in_list = key.rpartition(".")[2].isdigit()
    return f"a section; write {'' if in_list else f'{key}: '}{{name: {given}}}"


def _bad_choice(key: str, owner: Any, given: Any) -> str:
    """Return the message for a value that is not a section, or whose ``name`` is not one of the choices."""
    if not isinstance(given, dict):
        return f"{key}: got {_short(given)}, but it is a section; write {key}: {{name: ...}}"
    names = sorted(names_of(owner))
    extra = ", or package.module:function of your own" if OWN in dict(tags_of(owner)) else ""
    return f"{key}.name: got {_short(given.get('name'))}{_suggest(str(given.get('name')), names)}{extra}"


def _suggest(word: str, known: list[str]) -> str:
    if not known:
        return ""
    close = difflib.get_close_matches(word, known, n=1)
    hint = f"; did you mean {close[0]}?" if close else ""
    return f"{hint} (allowed: {', '.join(known)})" if hint else f"; allowed: {', '.join(known)}"


def _needed_by(owner: Any) -> str:
    names = list(names_of(owner)) if owner else []
    return f" ({names[0]} needs it)" if len(names) == 1 else ""


def _short(value: Any) -> str:
    """Return a value as the user wrote it: with YAML's null and true, not Python's."""
    text = yamls.dump(value).split("\n", maxsplit=1)[0] if value is None or isinstance(value, bool) else repr(value)
    return text if len(text) <= 60 else f"{text[:57]}..."


def _resolve(loc: tuple[Any, ...], root: Any) -> tuple[str, Any, str]:
    """Convert a pydantic error location to (dotted key, type that owns or is the last part, last part).

    Pydantic inserts the tags and types of unions between the keys; the user's file has neither.
    """
    here: Any = root
    owner: Any = root
    key: list[str] = []
    for part in loc:
        tagged = dict(tags_of(here))
        if part in tagged:
            here = owner = tagged[part]
            continue
        if str(part).partition("[")[0].removeprefix("constrained-").lower() in _labels(here):
            continue
        key.append(str(part))
        if isinstance(part, int) and get_origin(here) in {tuple, list} and sections_of(get_args(here)[0]):
            here = owner = get_args(here)[0]
            continue
        sections = [kind for kind in sections_of(here) if hasattr(kind, "__dataclass_fields__")]
        hints = get_type_hints(sections[0], include_extras=True) if len(sections) == 1 else {}
        owner, here = (sections[0] if len(sections) == 1 else here), hints.get(str(part))
        if here is None:
            break
    last = here if here is not None and (sections_of(here)) else owner
    if len(sections_of(last)) == 1:
        last = sections_of(last)[0]
    return ".".join(key) or "configuration", last, key[-1] if key else ""


def _labels(hint: Any) -> set[str]:
    """Return pydantic's names for the members of a union of plain types in a location, without the part in brackets."""
    kinds = [kind for tag, kind in members(hint) if tag is None and kind is not type(None) and not is_dataclass(kind)]
    return {(get_origin(kind) or kind).__name__.lower() for kind in kinds} if len(kinds) > 1 else set()
