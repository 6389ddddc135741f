"""Find the command-line options of a Python script in its source, for argparse and click. The script is never run."""

import ast
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

_GROUP_MAKERS: Final = frozenset({"add_argument_group", "add_mutually_exclusive_group"})
_FLAG_ACTIONS: Final = frozenset({"store_true", "store_false", "store_const", "count", "BooleanOptionalAction"})


@dataclass(frozen=True)
class ScriptOption:
    """An option or a positional argument of a script.

    Attributes:
        name: its name as an identifier.
        flag: how it is spelled on the command line; empty for a positional argument.
        default: None unless it is a literal, or a constant of the module.
        kind: the name of its type in lower case, "flag" if it takes no value, "list" if it takes several, or empty.
        choices: the values that it allows; empty: any.
        required: whether the script does not start without it.
        help: its help text.
        subcommand: the subcommand that it belongs to; empty for the main parser.
        exclusive: whether it excludes other options.
    """

    name: str
    flag: str = ""
    default: Any = None
    kind: str = ""
    choices: tuple[Any, ...] = ()
    required: bool = False
    help: str = ""
    subcommand: str = ""
    exclusive: bool = False


@dataclass(frozen=True)
class _Parser:
    """A variable that holds a parser or one of its groups."""

    subcommand: str = ""
    exclusive: bool = False
    needs_one: bool = False


def find_script_options(source: bytes) -> tuple[list[ScriptOption], list[str]]:
    """Return a script's options in their order, and the names of its subcommands.

    Raises:
        SyntaxError: the source is not Python.
        ValueError: it holds null bytes.
    """
    with warnings.catch_warnings(action="ignore"):  # about the script's own code
        tree = ast.parse(source)
    finder = _OptionFinder(dict(_module_constants(tree)))
    finder.visit(tree)
    return finder.options, finder.subcommands


def _module_constants(tree: ast.Module) -> Iterator[tuple[str, Any]]:
    for node in tree.body:
        if isinstance(node, ast.Assign | ast.AnnAssign):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            if isinstance(target, ast.Name):
                yield target.id, _literal(node.value, {})


def _literal(node: ast.expr | None, constants: Mapping[str, Any]) -> Any:
    """Return the value of a literal or of a constant's name; None for anything else."""
    if isinstance(node, ast.Name):
        return constants.get(node.id)
    try:
        return None if node is None else ast.literal_eval(node)
    except (ValueError, TypeError):
        return None


def _last_name(node: ast.expr | None) -> str:
    """Return `c` of `a.b.c` or of `a.b.c(...)`."""
    node = node.func if isinstance(node, ast.Call) else node
    return node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""


def _receiver(node: ast.expr) -> str:
    """Return the source of `a.b` in `a.b.c` or in `a.b.c(...)`."""
    node = node.func if isinstance(node, ast.Call) else node
    return ast.unparse(node.value) if isinstance(node, ast.Attribute) else ""


class _OptionFinder(ast.NodeVisitor):
    def __init__(self, constants: Mapping[str, Any]) -> None:
        self.options: list[ScriptOption] = []
        self.subcommands: list[str] = []
        self._constants = constants
        self._parsers: dict[str, _Parser] = {}

    def visit_Assign(self, node: ast.Assign) -> None:
        """Note which subcommand and which group a variable stands for."""
        if isinstance(call := node.value, ast.Call):
            variable, method = ast.unparse(node.targets[0]), _last_name(call)
            if method == "add_parser" and (names := self._names(call)):
                self._parsers[variable] = _Parser(names[0])
            elif method in _GROUP_MAKERS:
                parent = self._parsers.get(_receiver(call), _Parser())
                self._parsers[variable] = _Parser(
                    parent.subcommand, "exclusive" in method, bool(self._keyword(call, "required"))
                )
        self.generic_visit(node)

    def visit_Call(self, node: ast.Call) -> None:
        """Read argparse's calls."""
        method, names, variable = _last_name(node), self._names(node), _receiver(node)
        if method == "add_parser":
            self.subcommands += names[:1]
        elif method == "add_argument" and names:
            parser = self._parsers.get(variable, _Parser())
            optional = names[0].startswith("-") or self._keyword(node, "nargs") in ("?", "*")
            required = parser.needs_one or bool(self._keyword(node, "required")) or not optional
            self._add(node, names, parser, required=required)
            self._parsers[variable] = _Parser(parser.subcommand, parser.exclusive)
        self.generic_visit(node)

    def visit_FunctionDef(self, node: ast.FunctionDef) -> None:
        """Read click's decorators."""
        commands = [each for each in node.decorator_list if _last_name(each) == "command"]
        subcommand = ""
        if commands and _receiver(commands[0]) not in {"", "click"}:
            named = self._names(commands[0]) if isinstance(commands[0], ast.Call) else []
            subcommand = named[0] if named else node.name.lower().replace("_", "-")
            self.subcommands.append(subcommand)
        for call in node.decorator_list:
            if isinstance(call, ast.Call) and _last_name(call) in {"option", "argument"} and self._names(call):
                keywords = {each.arg for each in call.keywords}
                usual = (_last_name(call) == "argument" or "prompt" in keywords) and "default" not in keywords
                required = self._keyword(call, "required") if "required" in keywords else usual
                self._add(call, self._names(call), _Parser(subcommand), required=bool(required))
        self.generic_visit(node)

    def _names(self, call: ast.Call) -> list[str]:
        return [name for each in call.args if isinstance(name := _literal(each, self._constants), str) and name]

    def _keyword(self, call: ast.Call, name: str) -> Any:
        return _literal(_keyword_node(call, name), self._constants)

    def _add(self, call: ast.Call, names: list[str], parser: _Parser, *, required: bool) -> None:
        flags = [name for name in names if name.startswith("-")]
        spelled = next((flag for flag in flags if flag.startswith("--")), names[0]).partition("/")[0].strip()
        plain = [name for name in names if not name.startswith("-")]
        name = spelled if spelled.startswith("--") else self._keyword(call, "dest") or (plain or [spelled])[0]
        type_node, default = _keyword_node(call, "type"), self._keyword(call, "default")
        kind = _last_name(type_node).lower().removesuffix("range") or (
            "" if default is None else type(default).__name__
        )
        choices = self._keyword(call, "choices")
        if kind == "choice" and isinstance(type_node, ast.Call) and type_node.args:
            choices = _literal(type_node.args[0], self._constants)
        action = self._keyword(call, "action") or _last_name(_keyword_node(call, "action"))
        if (
            action in _FLAG_ACTIONS
            or "/" in names[0]
            or any(self._keyword(call, key) for key in ("is_flag", "flag_value", "count"))
        ):
            kind = "flag"
        elif action or self._keyword(call, "multiple") or self._keyword(call, "nargs") not in (None, "?", 1):
            kind = "list"
        self.options.append(
            ScriptOption(
                str(name).lstrip("-").replace("-", "_"), spelled if flags else "", default, kind,
                tuple(choices) if isinstance(choices, list | tuple) else (), required,
                " ".join(str(self._keyword(call, "help") or "").split()), parser.subcommand, parser.exclusive,
            )
        )  # fmt: skip


def _keyword_node(call: ast.Call, name: str) -> ast.expr | None:
    return next((each.value for each in call.keywords if each.arg == name), None)
