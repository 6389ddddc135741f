"""Turn pydantic's validation errors into messages: the dotted key, what was given, what is allowed, what to try."""

import difflib
import re
from dataclasses import fields, is_dataclass
from typing import Annotated, Any, Final, get_args, get_origin

from pydantic import ValidationError

from structlearn.arguments.spellings import value_aliases
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.named_unions import (
    CUSTOM_TAG,
    field_types,
    section_names,
    section_types,
    tagged_members,
    union_members,
)
from structlearn.hpc.config.sections.pruning import NoPruning
from structlearn.hpc.config.shared_keys import SHARED_KEYS
from structlearn.hpc.config.user_input import RejectedValue
from structlearn.hpc.config.yaml_limits import decimal_comma_advice
from structlearn.methods.options import AUTO_ADVICE, is_refused_auto
from structlearn.methods.size_target import MEASURES
from structlearn.methods.unit_pruning import UnitPruning

SWEEP_SECTIONS: Final = ("sweep", "resources")
"""Sections that a sweep file has in addition to those of a run."""

_TIME_OR_COMMA_NUMBER: Final = re.compile(r"\d+(:\d+)+|[-+]?[\d.]+,\d+(e[-+]?\d+)?", re.IGNORECASE)
"""Times, and numbers with a comma."""
_USUAL_FLAGS: Final = {"learning_rate": "lr", "wd": "weight_decay"}
"""What training scripts often call these keys."""
_WRITTEN_OTHERWISE: Final = {
    "muon": (
        "Muon is a group for the hidden matrices, beside AdamW for the rest. A model of your own needs another "
        "match. Write optimizer: {name: adamw, groups: [{match: 'features.[1-9]*weight*', "
        "ndim: 2, name: 'torch.optim:Muon', lr: 0.02}]}"
    ),
    "diloco": (
        "DiLoCo is local SGD with an outer step, and its inner optimizer is adamw. Write exchange: {name: local_sgd, "
        "tau: 500, outer_lr: 0.7, outer_momentum: 0.9}"
    ),
}
"""Advice for well-known methods that have no name of their own. Each ends in YAML that can be pasted."""
_MAX_SUGGESTIONS: Final = 3
_NOT_AUTO: Final = {"expected": "'auto'"}


def explain_validation_error(error: ValidationError, root: Any = Config) -> list[str]:
    """Return one line for each problem, in the order of the keys of `root`.

    Where a key takes one of several types, pydantic reports an error for each type. Only the error of the type that
    matched furthest is returned. Line breaks and control characters in a key are escaped.
    """
    lines: dict[str, str] = {}
    problems = error.errors(include_url=False)
    auto_keys = {_resolve_location(problem["loc"], root)[0] for problem in problems if problem.get("ctx") == _NOT_AUTO}
    for problem in problems:
        key, owner, leaf = _resolve_location(problem["loc"], root)
        if any(other.startswith(f"{key}.") for other in lines):
            continue
        for shorter in [other for other in lines if key.startswith(f"{other}.")]:
            del lines[shorter]
        if problem["type"] == "float_type" and is_refused_auto(leaf, problem["input"]):
            lines.setdefault(key, f"{key}: got auto; {AUTO_ADVICE}")
        line = _format_problem(problem, key, owner, leaf, takes_auto=key in auto_keys)
        if leaf in SHARED_KEYS.get(owner, ()):
            line += f"; a value for your own code belongs in {key.removesuffix(leaf)}options"
        lines.setdefault(key, line)
    return ["".join(each if each.isprintable() else repr(each)[1:-1] for each in line) for line in lines.values()]


def _format_problem(problem: Any, key: str, owner: Any, leaf: str, *, takes_auto: bool) -> str:
    given = _format_given(problem["input"])
    known = [field.name for field in fields(owner)] if is_dataclass(owner) else []
    match problem["type"]:
        case _ if isinstance(refused := problem["input"], RejectedValue):
            message = f"got {refused.given}; {refused.advice}"
        case "int_type" | "float_type" if _TIME_OR_COMMA_NUMBER.fullmatch(str(problem["input"])):
            message = f"got {problem['input']}{_number_advice(str(problem['input']))}"
        case "unexpected_keyword_argument" | "extra_forbidden":
            message = f"unknown key{_unknown_key_advice(owner, leaf, known)}"
        case "union_tag_invalid":
            return _bad_choice_message(key, owner, problem["input"])
        case "literal_error":
            message = f"got {given}{_literal_advice(problem, key, leaf)}"
        case "missing" | "missing_argument":
            message = f"missing, and it has no default{_needed_by(owner)}; give it a value"
        case "dataclass_type" | "tuple_type" if (form := _expected_form(problem, key, known)) is not None:
            message = f"got {given}, but it is {form}"
        case "string_type" if isinstance(problem["input"], bool | int | float):
            message = f"got {given}, but this is text; put it in quotes"
        case "string_pattern_mismatch" if leaf == "name":
            kinds = {"model.name": "a model", "data.name": "data", "loss.name": "a loss", "task.name": "a task"}
            kind = (
                "an optimizer"
                if key.startswith("optimizer.")
                else kinds.get(key, "a callback" if key.startswith("callbacks") else "a method")
            )
            message = (
                f"got {given}; {kind} of your own {'are' if kind == 'data' else 'is'} written package.module:function"
            )
            message += "; the built-in one is relative_l2" if key == "loss.name" else ""
        case _:
            message = f"got {given}; {_expectation(problem, takes_auto=takes_auto)}"
    return f"{key}: {message}"


def _expectation(problem: Any, *, takes_auto: bool) -> str:
    """Say what a value should be. Containers have the names of YAML, where pydantic has those of Python."""
    kind, facts = problem["type"], problem.get("ctx", {})
    if kind == "float_type" and takes_auto:
        return "input should be a valid number or auto"
    if kind == "bool_type" and "balance" in problem["loc"]:
        return "input should be true, false, or a list with a share for each rank, such as [3, 3, 1, 1]"
    if kind == "tuple_type":
        return "input should be a list"
    if kind == "dict_type":
        return "input should be a mapping of keys to values"
    if kind in {"too_short", "too_long"}:
        container = "mapping" if isinstance(problem["input"], dict) else "list"
        bound, count = ("least", facts["min_length"]) if kind == "too_short" else ("most", facts["max_length"])
        items = "item" if count == 1 else "items"
        return f"{container} should have at {bound} {count} {items}, not {facts['actual_length']}"
    return f"{problem['msg'][0].lower()}{problem['msg'][1:]}"


def _unknown_key_advice(owner: Any, leaf: str, known: list[str]) -> str:
    if owner is Config and leaf in {*SWEEP_SECTIONS, "code"}:
        return "; it belongs to a sweep, which structlearn submit takes"
    if getattr(owner, "chooses_lr", False) and leaf == "lr":
        return (
            f"; {owner.name} chooses the learning rate itself, so leave lr out, or take optimizer.name: schedule_free"
        )
    if owner is NoPruning and leaf in {*MEASURES, "sizes"}:
        return "; to prune to a size, add pruning.name: budget"
    if isinstance(owner, type) and issubclass(owner, UnitPruning) and leaf in MEASURES:
        return f"; this method takes its size as target: {{{leaf}: ...}}"
    if owner is Config and (keys := _keys_in_sections(leaf)):
        return f"; did you mean {' or '.join(keys)}?"
    return _suggest_names(leaf, known)


def _keys_in_sections(word: str) -> list[str]:
    """Return the dotted keys that a word without its section may stand for, such as ``optimizer.lr`` for ``lr``."""
    leaf = _USUAL_FLAGS.get(word, word)
    keys = []
    for section, hint in field_types(Config).items():
        if any(leaf in getattr(kind, "__dataclass_fields__", ()) for kind in section_types(hint)):
            keys.append(f"{section}.{leaf}")
    return keys if len(keys) <= _MAX_SUGGESTIONS else []


def _literal_advice(problem: Any, key: str, leaf: str) -> str:
    """Return advice for a value that is none of a key's words."""
    if key == "compute.precision" and problem["input"] == "float64":
        return "; leave the key out, and give a model of your own with float64 parameters"
    allowed = [word.strip("' ") for word in problem["ctx"]["expected"].replace(" or ", ", ").split(",")]
    or_each = ", or {LAYER: factor, ...}" if leaf == "factors" and key.startswith("penalties") else ""
    return f"{_suggest_names(str(problem['input']), allowed)}{or_each}"


def _number_advice(given: str) -> str:
    """Return advice for a time or a number with a decimal comma that was given for a numeric key."""
    if ":" in given:
        return ", which is a time; give a number"
    return f"; a number has a point and no comma: write {decimal_comma_advice(given)}"


def _expected_form(problem: Any, key: str, known: list[str]) -> str | None:
    """Describe the section or list of sections expected in place of a simpler value; None if there is no hint."""
    given = problem["input"]
    if problem["type"] == "tuple_type":
        of_sections = isinstance(given, dict) and "name" in given
        return f"a list of sections; write {key}: [{{name: {given['name']}, ...}}]" if of_sections else None
    if "name" not in known or not isinstance(given, str):
        return f"a section with the keys {', '.join(known)}"
    main_key = "match" if "match" in known else "name"
    in_list = key.rpartition(".")[2].isdigit()
    return f"a section; write {'' if in_list else f'{key}: '}{{{main_key}: {given}}}"


def _bad_choice_message(key: str, owner: Any, given: Any) -> str:
    """Return the message for a value that is not a section, or whose ``name`` is not one of the choices."""
    name_key, name = (f"{key}.name", given.get("name")) if isinstance(given, dict) else (key, given)
    if key in {"optimizer", "exchange"} and (advice := _advice_for_method(str(name))):
        return f"{name_key}: got {_format_given(name)}; {advice}"
    if not isinstance(given, dict):
        return f"{key}: got {_format_given(given)}, but it is a section; write {key}: {{name: ...}}"
    names = sorted([*section_names(owner), *value_aliases(name_key)])
    extra = ", or package.module:function of your own" if CUSTOM_TAG in dict(tagged_members(owner)) else ""
    if extra and (dotted := re.fullmatch(r"([A-Za-z_][\w.]*)\.([A-Za-z_]\w*)", str(name))):
        return f"{name_key}: got {dotted[0]!r}; write package.module:function, as in {dotted[1]}:{dotted[2]}"
    return f"{name_key}: got {_format_given(name)}{_suggest_names(str(name), names)}{extra}"


def _advice_for_method(name: str) -> str | None:
    """Return how to write a method that has no name here, given as ``Di-LoCo`` or ``torch.optim.Muon``, say."""
    letters = re.sub(r"[^a-z]", "", name.rpartition(".")[2].lower())
    close = difflib.get_close_matches(letters, _WRITTEN_OTHERWISE, n=1, cutoff=0.7)
    return _WRITTEN_OTHERWISE[close[0]] if close else None


def _suggest_names(word: str, known: list[str]) -> str:
    if not known:
        return ""
    close = difflib.get_close_matches(word, known, n=1)
    hint = f"; did you mean {close[0]}?" if close else ""
    return f"{hint} (allowed: {', '.join(known)})" if hint else f"; allowed: {', '.join(known)}"


def _needed_by(owner: Any) -> str:
    names = list(section_names(owner)) if owner else []
    return f" ({names[0]} needs it)" if len(names) == 1 else ""


def _format_given(value: Any) -> str:
    """Return a value as the user wrote it: with YAML's null and true, not Python's."""
    text = (
        yaml_io.dump_yaml(value).split("\n", maxsplit=1)[0] if value is None or isinstance(value, bool) else repr(value)
    )
    return text if len(text) <= 60 else f"{text[:57]}..."


def _resolve_location(loc: tuple[Any, ...], root: Any) -> tuple[str, Any, str]:
    """Convert a pydantic error location to (dotted key, type that owns or is the last part, last part).

    Pydantic inserts the tags and types of unions between the keys; the user's file has neither.
    """
    here: Any = root
    owner: Any = root
    key: list[str] = []
    for part in loc:
        tagged = dict(tagged_members(here))
        if part in tagged:
            here = owner = tagged[part]
            continue
        if str(part).partition("[")[0].removeprefix("constrained-").lower() in _union_labels(here):
            continue
        key.append(str(part))
        here = get_args(here)[0] if isinstance(part, int) and get_origin(here) is Annotated else here
        if isinstance(part, int) and get_origin(here) in {tuple, list} and section_types(get_args(here)[0]):
            here = owner = get_args(here)[0]
            continue
        sections = [kind for kind in section_types(here) if hasattr(kind, "__dataclass_fields__")]
        hints = field_types(sections[0]) if len(sections) == 1 else {}
        owner, here = (sections[0] if len(sections) == 1 else here), hints.get(str(part))
        if here is None:
            break
    last = here if here is not None and (section_types(here)) else owner
    if len(section_types(last)) == 1:
        last = section_types(last)[0]
    return ".".join(key) or "configuration", last, key[-1] if key else ""


def _union_labels(hint: Any) -> set[str]:
    """Return pydantic's names for the members of a union of plain types in a location, without the part in brackets."""
    kinds = [
        kind for tag, kind in union_members(hint) if tag is None and kind is not type(None) and not is_dataclass(kind)
    ]
    return {(get_origin(kind) or kind).__name__.lower() for kind in kinds} if len(kinds) > 1 else set()
