"""Find the command-line options of a Python script in its source. The script is never run."""

import ast
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from structlearn.arguments.python_source import parse_python
from structlearn.jobs.scripts.script_source import last_name

_GROUP_MAKERS: Final = frozenset({"add_argument_group", "add_mutually_exclusive_group"})
_FLAG_ACTIONS: Final = frozenset({"store_true", "store_false", "store_const", "count", "BooleanOptionalAction"})
_ABSL_KINDS: Final = {"bool": "bool", "boolean": "bool", "integer": "int", "float": "float", "list": "commas"}


@dataclass(frozen=True)
class ScriptOption:
    """An option or a positional argument of a script.

    Attributes:
        name: its name as an identifier.
        flag: how it is spelled on the command line; empty for a positional argument.
        default: None unless it is a literal, or a constant of the module.
        kind: the name of its type in lower case, "flag" if it takes no value, "list" if it takes several, or empty.
            argparse's ``type=bool`` is "truthy", and absl's list is "commas".
        choices: the values that it allows; empty: any.
        required: whether the script does not start without it.
        help: its help text.
        subcommand: the subcommand that it belongs to; empty for the main parser.
        exclusive: whether it excludes other options.
        spellings: all its flags.
        dest: the name of the variable that it sets.
        switches: its flags that set this variable to True or False, with that value.
        default_is_known: False if the default is computed.
        repeats: whether it is given once for each of several values.
        has_type: whether its text is converted.
        type_words: the texts in the code of the function that converts it.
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
    spellings: tuple[str, ...] = ()
    dest: str = ""
    switches: tuple[tuple[str, bool], ...] = ()
    default_is_known: bool = True
    repeats: bool = False
    has_type: bool = True
    type_words: tuple[str, ...] = ()


@dataclass(frozen=True)
class _Parser:
    """A variable that holds a parser or one of its groups."""

    subcommand: str = ""
    exclusive: bool = False
    needs_one: bool = False


def find_script_options(source: bytes) -> tuple[list[ScriptOption], list[str]]:
    """Return a script's options for argparse and click in their order, and the names of its subcommands.

    Raises:
        SyntaxError: the source is not Python.
        ValueError: it holds null bytes.
    """
    finder = _OptionFinder(parse_python(source))
    return finder.options, finder.subcommands


def declared_options(module: ast.Module) -> list[ScriptOption]:
    """Return the options that a module declares for argparse, click, absl and typer."""
    options = _OptionFinder(module).options
    defaults: dict[str | None, dict[str, Any]] = {}
    for node in ast.walk(module):
        if isinstance(node, ast.Call) and last_name(node) == "set_defaults":
            defaults |= {keyword.arg: _default_fields(keyword.value, {}) for keyword in node.keywords}
        elif isinstance(node, ast.Call) and last_name(node).startswith("DEFINE_") and len(node.args) > 1:
            options.append(_absl_option(node))
    for function in _typer_commands(module):
        options += [_typer_option(parameter, default) for parameter, default in _parameters(function)]
    return [replace(option, **defaults.get(option.dest, {})) for option in options]


def literal_defaults(module: ast.Module) -> dict[str, Any]:
    """Return a module's constants, and the defaults of its functions' parameters, by name."""
    functions = [node for node in ast.walk(module) if isinstance(node, ast.FunctionDef)]
    found: dict[str, list[Any]] = {}
    for function in functions:
        for parameter, default in _parameters(function):
            if (value := _literal(default, {})) is not None:
                found.setdefault(parameter.arg, []).append(value)
    # Where functions disagree on a type, it is not known which of them gets the option.
    defaults = {name: values[-1] for name, values in found.items() if len(set(map(type, values))) == 1}
    return defaults | dict(_module_constants(module))


def _absl_option(call: ast.Call) -> ScriptOption:
    name, defined = str(_literal(call.args[0], {})), last_name(call).removeprefix("DEFINE_")
    kind = _ABSL_KINDS.get(defined, "")
    switches = ((f"--{name}", True), (f"--no{name}", False)) if kind == "bool" else ()
    return ScriptOption(
        name, f"--{name}", kind="flag" if switches else kind, spellings=tuple(dict(switches)) or (f"--{name}",),
        dest=name, switches=switches, repeats=defined.startswith("multi"), has_type=bool(kind),
        **_default_fields(call.args[1], {}),
    )  # fmt: skip


def _typer_commands(module: ast.Module) -> list[ast.FunctionDef]:
    nodes = list(ast.walk(module))
    if not {"typer", "Typer"} & set(map(last_name, nodes)):
        return []
    calls = [node for node in nodes if isinstance(node, ast.Call) and last_name(node) == "run"]
    started = {last_name(argument) for call in calls for argument in call.args}
    return [
        node
        for node in nodes
        if isinstance(node, ast.FunctionDef)
        and (node.name in started or {"command", "callback"} & set(map(last_name, node.decorator_list)))
    ]


def _parameters(function: ast.FunctionDef) -> list[tuple[ast.arg, ast.expr | None]]:
    """Return a function's parameters with their defaults."""
    arguments = function.args
    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [*[None] * (len(positional) - len(arguments.defaults)), *arguments.defaults, *arguments.kw_defaults]
    return list(zip([*positional, *arguments.kwonlyargs], defaults, strict=True))


def _typer_option(parameter: ast.arg, default: ast.expr | None) -> ScriptOption:
    """Return the option for a parameter. ``typer.Option`` is in its annotation, or is its default."""
    annotation = list(ast.walk(parameter.annotation)) if parameter.annotation else []
    names = [name for node in annotation if isinstance(node, ast.Call) for name in node.args]
    if isinstance(default, ast.Call) and last_name(default) == "Option":
        names, default = default.args[1:], default.args[0] if default.args else _keyword_node(default, "default")
    types = {last_name(node).lower() for node in annotation} or {type(_literal(default, {})).__name__}
    kind = next((name for name in ("list", "tuple", "bool", "int", "float") if name in types), "")
    flag = "--" + parameter.arg.replace("_", "-")
    flags = [text for name in names if isinstance(text := _literal(name, {}), str) and text.startswith("-")]
    flags = flags or [f"{flag}/--no-{flag[2:]}" if kind == "bool" else flag]
    switches = _click_switches(flags) if kind == "bool" else ()
    return ScriptOption(
        parameter.arg, flag, kind={"bool": "flag", "tuple": "list"}.get(kind, kind), dest=parameter.arg,
        spellings=tuple(dict(switches) or flags), switches=switches, repeats=kind == "list", has_type=bool(kind),
        **_default_fields(default, {}),
    )  # fmt: skip


def _click_switches(flags: list[str]) -> tuple[tuple[str, bool], ...]:
    """Return the switches of flags such as ``--augment/--no-augment``."""
    sides = [zip(flag.split("/"), (True, False), strict=False) for flag in flags]
    return tuple((name.strip(), value) for side in sides for name, value in side if name.strip())


def _default_fields(node: ast.expr | None, constants: Mapping[str, Any]) -> dict[str, Any]:
    default = _literal(node, constants)
    return {"default": default, "default_is_known": default is not None or isinstance(node, ast.Constant | None)}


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
    except ValueError, TypeError:
        return None


def _receiver(node: ast.expr) -> str:
    """Return the source of `a.b` in `a.b.c` or in `a.b.c(...)`."""
    node = node.func if isinstance(node, ast.Call) else node
    return ast.unparse(node.value) if isinstance(node, ast.Attribute) else ""


class _OptionFinder(ast.NodeVisitor):
    def __init__(self, module: ast.Module) -> None:
        self.options: list[ScriptOption] = []
        self.subcommands: list[str] = []
        self._constants = dict(_module_constants(module))
        self._functions = {node.name: node for node in ast.walk(module) if isinstance(node, ast.FunctionDef)}
        self._parsers: dict[str, _Parser] = {}
        self.visit(module)

    def visit_Assign(self, node: ast.Assign) -> None:
        """Note which subcommand and which group a variable stands for."""
        if isinstance(call := node.value, ast.Call):
            variable, method = ast.unparse(node.targets[0]), last_name(call)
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
        method, names, variable = last_name(node), self._names(node), _receiver(node)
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
        commands = [each for each in node.decorator_list if last_name(each) == "command"]
        subcommand = ""
        if commands and _receiver(commands[0]) not in {"", "click"}:
            named = self._names(commands[0]) if isinstance(commands[0], ast.Call) else []
            subcommand = named[0] if named else node.name.lower().replace("_", "-")
            self.subcommands.append(subcommand)
        for call in node.decorator_list:
            if isinstance(call, ast.Call) and last_name(call) in {"option", "argument"} and self._names(call):
                keywords = {each.arg for each in call.keywords}
                usual = (last_name(call) == "argument" or "prompt" in keywords) and "default" not in keywords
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
        kind = last_name(type_node).lower().removesuffix("range") or ("" if default is None else type(default).__name__)
        choices = self._keyword(call, "choices")
        if kind == "choice" and isinstance(type_node, ast.Call) and type_node.args:
            choices = _literal(type_node.args[0], self._constants)
        action = self._keyword(call, "action") or last_name(_keyword_node(call, "action"))
        if (
            action in _FLAG_ACTIONS
            or "/" in names[0]
            or any(self._keyword(call, key) for key in ("is_flag", "flag_value", "count"))
        ):
            kind = "flag"
        elif (
            action not in {"", "store"}
            or self._keyword(call, "multiple")
            or self._keyword(call, "nargs") not in (None, "?", 1)
        ):
            kind = "list"
        option = ScriptOption(
            str(name).lstrip("-").replace("-", "_"), spelled if flags else "", default, kind,
            tuple(choices) if isinstance(choices, list | tuple) else (), required,
            " ".join(str(self._keyword(call, "help") or "").split()), parser.subcommand, parser.exclusive,
        )  # fmt: skip
        self.options.append(self._with_parsing(option, call, action))

    def _with_parsing(self, option: ScriptOption, call: ast.Call, action: str) -> ScriptOption:
        """Add how an option turns its words into a value."""
        names, type_node = self._names(call), _keyword_node(call, "type")
        flags = [name for name in names if name.startswith("-")]
        is_argparse = last_name(call) == "add_argument"
        switches: tuple[tuple[str, bool], ...] = ()
        if action in {"store_true", "store_false", "BooleanOptionalAction"}:
            switches = tuple((flag, action != "store_false") for flag in flags)
        if action == "BooleanOptionalAction":
            switches += tuple((f"--no-{flag[2:]}", False) for flag in flags if flag.startswith("--"))
        elif not is_argparse and (self._keyword(call, "is_flag") or "/" in names[0]):
            switches = _click_switches(flags)
        default = _default_fields(_keyword_node(call, "default"), self._constants)
        if switches and action != "BooleanOptionalAction" and not _keyword_node(call, "default"):
            default["default"] = action == "store_false"
        converter = self._functions.get(last_name(type_node), type_node)
        texts = [node.value for node in ast.walk(converter) if isinstance(node, ast.Constant)] if converter else []
        return replace(
            option,
            kind="truthy" if is_argparse and last_name(type_node) == option.kind == "bool" else option.kind,
            spellings=tuple(dict(switches) or flags),
            dest=self._keyword(call, "dest") or next((name for name in names if name not in flags), option.name),
            switches=switches,
            repeats=bool(self._keyword(call, "multiple")) or (action == "append" and not self._keyword(call, "nargs")),
            has_type=option.kind != "str" and (type_node is not None or (not is_argparse and bool(option.kind))),
            type_words=tuple(text for text in texts if isinstance(text, str)),
            **default,
        )


def _keyword_node(call: ast.Call, name: str) -> ast.expr | None:
    return next((each.value for each in call.keywords if each.arg == name), None)
