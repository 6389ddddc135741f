"""Options of custom functions that have the name of a key which was added to their section later.

All unknown keys of a custom section are options of its function. A configuration that was written before a key existed
must keep its meaning and its identity, so the value remains an option if the function takes one of that name. This is
found without importing the function, whose module may need torch.
"""

import ast
import sys
from collections.abc import Callable
from dataclasses import fields
from functools import cache
from operator import attrgetter
from typing import Any, Final

from structlearn.arguments.signatures import read_signature
from structlearn.hpc.config.sections.data import CustomData, is_collate_name, is_part_collate_name
from structlearn.hpc.config.sections.optimizer import CustomOptimizer
from structlearn.hpc.config.sections.pruning import CustomPruning
from structlearn.hpc.config.source_checksums import find_source_file
from structlearn.methods.custom_pruning import StoppingRule


def _is_flag(value: Any) -> bool:
    return str(value).lower() in {"true", "false", "yes", "no", "on", "off"}


def _is_stopping_rule(value: Any) -> bool:
    return isinstance(value, dict) and value.keys() <= {field.name for field in fields(StoppingRule)}


def _is_partition(value: Any) -> bool:
    if not isinstance(value, dict):
        return value is None
    name = str(value.get("name"))
    return name.lower() in {"dirichlet", "random"} or ":" in name or value.keys() == {"alpha"}


ADDED_KEYS: Final[dict[type, dict[str, Callable[[Any], bool]]]] = {
    CustomData: {
        "collate": is_collate_name,
        "valid_collate": lambda value: value is None or is_part_collate_name(value),
        "test_collate": lambda value: value is None or is_part_collate_name(value),
        "workers": lambda value: value is None or str(value).isdecimal(),
        "partition": _is_partition,
    },
    CustomOptimizer: {"closure": _is_flag, "create_graph": _is_flag},
    CustomPruning: {"stopping_rule": _is_stopping_rule},
}
"""For each section, its keys that are newer than its options, and whether a value is one of the key's."""


def keep_shadowed_options(section: Any, values: dict[Any, Any]) -> dict[Any, Any]:
    """Return a section's values with those keys moved to ``options`` that are meant for its function."""
    name, options = values.get("name"), values.get("options") or {}
    for key, is_valid in ADDED_KEYS.get(section, {}).items():
        if key not in values or not isinstance(name, str) or not isinstance(options, dict) or key in options:
            continue
        if (
            values[key] is getattr(section, key) and "options" in values
        ):  # a frozen configuration, which lists every key
            continue
        takes = takes_option(name, key)
        if takes or (takes is None and not is_valid(values[key])):
            options = {**options, key: values[key]}
            values = {each: value for each, value in values.items() if each != key} | {"options": options}
    return values


def takes_option(name: str, key: str) -> bool | None:
    """Return whether a function has a parameter; None if it may take it through ``**kwargs``, or cannot be found."""
    module, _, function = name.partition(":")
    if (path := find_source_file(module, installed=True)) is not None:
        try:
            return _takes_in_source(path.read_bytes(), function, key)
        except OSError, SyntaxError, ValueError:  # the import will report it
            return None
    try:
        parameters = read_signature(attrgetter(function)(sys.modules[module])).parameters
    except KeyError, AttributeError, TypeError, ValueError:
        return None
    return key in parameters or (None if any(each.kind is each.VAR_KEYWORD for each in parameters.values()) else False)


@cache
def _takes_in_source(source: bytes, function: str, key: str) -> bool | None:
    tree = ast.parse(source)
    definitions = {getattr(each, "name", ""): each for each in tree.body}
    found, bases = definitions.get(function), []
    if isinstance(found, ast.ClassDef):
        earlier = {name for name, node in definitions.items() if node.lineno < found.lineno}
        bases = [base.id for base in found.bases if isinstance(base, ast.Name) and base.id in earlier]
        parents = [ast.unparse(base).removeprefix("structlearn.") for base in found.bases]
        is_plain_pruner = parents == ["CustomPruner"] and not bases and not found.decorator_list
        found = {getattr(each, "name", ""): each for each in found.body}.get("__init__")
        if found is None and is_plain_pruner:  # it inherits a constructor without parameters
            return False
    if isinstance(found, ast.FunctionDef):
        if key in {each.arg for each in (*found.args.args, *found.args.kwonlyargs)}:
            return True
        if found.args.kwarg is None:
            return False
    if key == "closure":  # every `step` has this parameter, so only the constructors of base classes count
        return any(_takes_in_source(source, base, key) for base in bases) or None
    return any(_names_option(node, key) for node in ast.walk(tree)) or None


def _names_option(node: ast.AST, key: str) -> bool:
    """Return whether code names an option: as a parameter, as a field of a dataclass, or as a key of ``kwargs``."""
    match node:
        case ast.arg(arg=name) | ast.AnnAssign(target=ast.Name(id=name)) | ast.Constant(value=str(name)):
            return name == key
    return False
