"""Keys of a custom section that go to its function instead, if that names them as parameters.

The value then moves to ``options``, on which a run's identity depends. A login node must know that too, and may not
import the function. So the parameters are read from its definition. ``**kwargs`` names none.
"""

import ast
import sys
from functools import cache
from operator import attrgetter
from typing import Any, Final

from structlearn.arguments.python_source import parse_python
from structlearn.arguments.signatures import read_signature
from structlearn.hpc.config.sections.custom_code import Loss
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.config.sections.optimizer import CustomOptimizer
from structlearn.hpc.config.sections.pruning import CustomPruning
from structlearn.hpc.config.source_checksums import find_source_file

SHARED_KEYS: Final[dict[type, tuple[str, ...]]] = {
    CustomData: (
        "collate",
        "valid_collate",
        "test_collate",
        "workers",
        "partition",
        "convert_inputs",
        "convert_targets",
        "channel_axis",
        "test_seed",
    ),
    Loss: ("align",),
    CustomOptimizer: ("closure", "create_graph"),
    CustomPruning: ("stopping_rule",),
}
"""Add a section's new key here, or a function that has such a parameter is refused."""


def move_keys_to_options(section: Any, values: dict[Any, Any]) -> dict[Any, Any]:
    """Return a section's values, with those of its function's parameters in ``options`` unless that has them."""
    name, options = values.get("name"), values.get("options") or {}
    if not isinstance(name, str) or not isinstance(options, dict):
        return values
    moved = {}
    for key in SHARED_KEYS.get(section, ()):
        if key not in values or key in options:
            continue
        is_only_listed = "options" in values and values[key] is getattr(section, key)  # as in a run's config.yaml
        if not is_only_listed and key in _parameters_of(name):
            moved[key] = values[key]
    if not moved:
        return values
    return {key: value for key, value in values.items() if key not in moved} | {"options": options | moved}


def _parameters_of(import_path: str) -> frozenset[str]:
    """Return the names of a function's or a class's parameters; none if it is not defined in the named module."""
    module, _, name = import_path.partition(":")
    file = find_source_file(module, installed=True)
    try:
        if file is None:
            return frozenset(read_signature(attrgetter(name)(sys.modules[module])).parameters)
        return _parameters_in_source(file.read_bytes(), name)
    except OSError, SyntaxError, KeyError, AttributeError, TypeError, ValueError:  # the import will report it
        return frozenset()


@cache
def _parameters_in_source(source: bytes, name: str) -> frozenset[str]:
    parameters: dict[str, set[str]] = {}
    for node in parse_python(source).body:
        if isinstance(node, ast.FunctionDef):
            parameters[node.name] = _function_parameters(node)
        elif isinstance(node, ast.ClassDef):
            parameters[node.name] = _class_parameters(node, parameters)
    return frozenset(parameters.get(name, ()))


def _function_parameters(function: ast.FunctionDef) -> set[str]:
    return {parameter.arg for parameter in (*function.args.args, *function.args.kwonlyargs)}


def _class_parameters(cls: ast.ClassDef, earlier: dict[str, set[str]]) -> set[str]:
    """Return the parameters of `__init__`; without one, a dataclass's fields and those of the bases in `earlier`."""
    names: set[str] = set()
    is_dataclass = any("dataclass" in ast.unparse(decorator) for decorator in cls.decorator_list)
    for node in cls.body:
        if isinstance(node, ast.FunctionDef) and node.name == "__init__":
            return _function_parameters(node)
        if is_dataclass and isinstance(node, ast.AnnAssign):
            names.add(ast.unparse(node.target))
    for base in cls.bases:
        names |= earlier.get(ast.unparse(base), set())
    return names
