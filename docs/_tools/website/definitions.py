"""Read signatures and docstrings from the package's source.

The objects themselves would show types and inherited text that vary with the versions of Python and the libraries.
"""

import ast
import inspect
import sys
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from typing import Any, NamedTuple

_MAX_LINE = 100
"""A longer signature has one parameter per line."""


class Member(NamedTuple):
    """A method, a property or an attribute of a class."""

    docstring: str
    is_method: bool


def own_docstring(value: Any) -> str:
    """Return the docstring of a function or class, as it is written."""
    return ast.get_docstring(_definition(value)) or ""


def signature(name: str, value: Any, *, with_types: bool = True) -> str:
    """Return how a function or class is called. A class whose constructor is another library's has only its name."""
    returns, annotations, defaults = "", {}, {}
    function = value.__init__ if isinstance(value, type) else value
    if _is_written(function):
        node = _definition(function)
        annotations, defaults = _parameters_as_written(node.args)
        if node.returns and not isinstance(value, type):
            returns = f" -> {_annotation(node.returns)}"
    elif hasattr(value, "__dataclass_fields__") or hasattr(value, "_fields"):
        for field in _fields(value):
            annotations[field.target.id] = _annotation(field.annotation)
            defaults[field.target.id] = field.value
    else:
        return name
    parameters = list(_show_parameters(inspect.signature(value), annotations if with_types else {}, defaults))
    line = f"{name}({', '.join(parameters)}){returns}"
    if len(line) <= _MAX_LINE:
        return line
    return "\n".join([f"{name}(", *(f"    {parameter}," for parameter in parameters), f"){returns}"])


def members(cls: type, *, inherited: bool = False) -> dict[str, Member]:
    """Return a class's public members in the order of its source. One without a docstring gets that of a base class."""
    found: dict[str, Member] = {}
    for base in reversed(_our_bases(cls)):
        for name, member in _own_members(base):
            if member.docstring or name not in found:
                found[name] = member
    names = found if inherited else [name for name, _ in _own_members(cls)]
    return {name: found[name] for name in names if not name.startswith("_")}


def _own_members(cls: type) -> Iterator[tuple[str, Member]]:
    body = _definition(cls).body
    for node, following in pairwise([*body, None]):
        if isinstance(node, ast.AnnAssign):
            yield node.target.id, Member(_string(following), is_method=False)
        elif isinstance(node, ast.FunctionDef) and node.name == "__init__":
            for statement, below in pairwise(node.body):
                assigned = ast.unparse(statement).removeprefix("self.").split()[0].rstrip(":")
                if _string(below) and assigned.isidentifier():
                    yield assigned, Member(_string(below), is_method=False)
        elif isinstance(node, ast.FunctionDef):
            is_method = inspect.isroutine(getattr(cls, node.name)) and callable(getattr(cls, node.name))
            yield node.name, Member(ast.get_docstring(node) or "", is_method)


def _show_parameters(found: inspect.Signature, annotations: dict[str, str], defaults: dict[str, Any]) -> Iterator[str]:
    has_star = False
    for name, parameter in found.parameters.items():
        if name in {"self", "cls"}:
            continue
        if parameter.kind is parameter.KEYWORD_ONLY and not has_star:
            yield "*"
        has_star |= parameter.kind in {parameter.KEYWORD_ONLY, parameter.VAR_POSITIONAL}
        text = {parameter.VAR_POSITIONAL: "*", parameter.VAR_KEYWORD: "**"}.get(parameter.kind, "") + name
        if name in annotations:
            text += f": {annotations[name]}"
        if parameter.default is not parameter.empty:
            default = repr(parameter.default) if _is_literal(parameter.default) else ast.unparse(defaults[name])
            text += f" = {default}" if name in annotations else f"={default}"
        yield text


def _parameters_as_written(arguments: ast.arguments) -> tuple[dict[str, str], dict[str, Any]]:
    """Return the annotations and the expressions of the defaults, by parameter."""
    positional = [*arguments.posonlyargs, *arguments.args]
    everything = filter(None, [*positional, arguments.vararg, *arguments.kwonlyargs, arguments.kwarg])
    annotations = {argument.arg: _annotation(argument.annotation) for argument in everything if argument.annotation}
    pairs = [
        *zip(reversed(positional), reversed(arguments.defaults), strict=False),
        *zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True),
    ]
    return annotations, {argument.arg: default for argument, default in pairs}


def _annotation(node: ast.expr) -> str:
    is_quoted = isinstance(node, ast.Constant) and isinstance(node.value, str)
    return node.value if is_quoted else ast.unparse(node)


def _is_literal(value: object) -> bool:
    """Return whether a default is shown by its value. The last digits of a computed float depend on the CPU."""
    if type(value) is float:
        return float(f"{value:.9g}") == value
    if isinstance(value, tuple):
        return all(map(_is_literal, value))
    return value is None or type(value) in {bool, int, str}


def _string(node: ast.stmt | None) -> str:
    """Return the text of a statement that is only a string, as below an attribute."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
        return inspect.cleandoc(node.value.value)
    return ""


def _fields(cls: type) -> Iterator[ast.AnnAssign]:
    for base in reversed(_our_bases(cls)):
        yield from (node for node in _definition(base).body if isinstance(node, ast.AnnAssign))


def _our_bases(cls: type) -> list[type]:
    return [base for base in cls.__mro__ if base.__module__.startswith("structlearn")]


def _is_written(function: Any) -> bool:
    """Return whether a function is in the package's source, unlike the constructor of a dataclass."""
    return getattr(function, "__module__", "").startswith("structlearn") and _definition(function) is not None


def _definition(value: Any) -> Any:
    """Return the syntax tree of a function or class, or None. Of overloads, it is the implementation."""
    node: Any = _parse_module(value.__module__)
    for name in value.__qualname__.split("."):
        children = reversed(node.body if node else [])
        node = next((child for child in children if getattr(child, "name", None) == name), None)
    return node


@cache
def _parse_module(name: str) -> ast.Module:
    return ast.parse(inspect.getsource(sys.modules[name]))
