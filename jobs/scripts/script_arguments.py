"""Write a run's values so that its script reads them as they are recorded.

No spelling suits all scripts: argparse's ``type=bool`` and fire read ``false`` as true, and a flag that is left out
keeps a default that may be true. So the script's source says how a value is written. Where it does not, the value is
written as :mod:`command_template` does, with a warning if it may be misread.
"""

import ast
import re
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Any, Final, NamedTuple

from structlearn.jobs.scripts.command_template import Argument, format_value
from structlearn.jobs.scripts.script_options import ScriptOption, declared_options, literal_defaults
from structlearn.jobs.scripts.script_source import ScriptSource, last_name

_LIBRARIES: Final = {
    "HfArgumentParser": "transformers", "TrlParser": "transformers", "LightningCLI": "jsonargparse", "Fire": "fire",
}  # fmt: skip
"""Parsers that take options which the script does not declare one by one, by the names that it calls."""
_NEGATION: Final = re.compile(r"(no|not|disable|without|skip)_")
_HYDRA_MISREADS: Final = re.compile(r"""(?![\[{'"$]).*[,=()#;!&<>^~'"].*|0\d+|\d+\.\d*0""", re.DOTALL)
"""Text that Hydra refuses, or reads as a number with other digits. Text in its own syntax, such as [1,2], is meant."""


class Passed(NamedTuple):
    """The words for a value, a warning if the script may get another value, and a problem if it is sure to."""

    words: Sequence[str]
    warning: str = ""
    problem: str = ""


class ArgumentWriter:
    """Writes the arguments of one script."""

    def __init__(self, source: ScriptSource) -> None:
        modules = () if source.shell_text else source.modules
        self._is_python = bool(modules)
        self._parsers = [(declared_options(module), _find_library(module)) for module in modules]
        self._uses_hydra = any(_imports(module, "hydra") for module in modules)
        self._defaults = {name: value for module in modules[::-1] for name, value in literal_defaults(module).items()}

    def write(self, argument: Argument) -> Passed:
        """Return how an argument is passed."""
        if argument.form == "assignment":
            return Passed([_hydra_override(argument)] if self._uses_hydra else argument.words)
        if argument.form == "positional" and isinstance(argument.value, list):
            return Passed(argument.words)
        return self._write_option(argument)

    def _write_option(self, argument: Argument) -> Passed:
        for index, (options, library) in enumerate(self._parsers):
            if argument.flag and (passed := _write_declared(argument, options)):
                return passed
            if library == "fire" and index == 0:  # an imported module may have a command line of its own
                return _write_literal(argument, self._defaults, must_join=False)
            if library == "literal_eval" and argument.flag:
                return _write_literal(argument, self._defaults, must_join=True)
            if library in {"transformers", "jsonargparse"} and argument.flag:
                return _write_undeclared(argument, library)
        if argument.flag or self._is_python:
            return _write_unknown(argument)
        return Passed(argument.words)


def _find_library(module: ast.Module) -> str:
    """Return the parser of a module that has no declared options, or `literal_eval` for one like nanoGPT's."""
    nodes = list(ast.walk(module))
    names = set(map(last_name, nodes))
    splits_options = any(isinstance(node, ast.Constant) and node.value == "=" for node in nodes)
    if splits_options and {"argv", "literal_eval"} <= names:
        return "literal_eval"
    if _imports(module, "jsonargparse"):
        return "jsonargparse"
    return next((library for name, library in _LIBRARIES.items() if name in names), "")


def _imports(module: ast.Module, package: str) -> bool:
    names = [alias.name for node in ast.walk(module) if isinstance(node, ast.Import) for alias in node.names]
    names += [node.module or "" for node in ast.walk(module) if isinstance(node, ast.ImportFrom)]
    return any(name.partition(".")[0] == package for name in names)


def _identifier(flag: str) -> str:
    return flag.lstrip("-").replace("-", "_")


def _with_text(argument: Argument, text: str, flag: str = "") -> list[str]:
    """Return an option with one value, in the form that the command has."""
    flag = flag or argument.flag
    if not flag:
        return [text]
    # argparse takes -1e-05 for an option, but not -0.1.
    looks_like_option = flag.startswith("--") and text.startswith("-") and not re.fullmatch(r"-\d*\.?\d+", text)
    is_joined = argument.form == "joined" or argument.words[0:1] == [f"{flag}={text}"]
    return [f"{flag}={text}"] if is_joined or looks_like_option else [flag, text]


def _write_unknown(argument: Argument) -> Passed:
    """Pass a value to a script whose source does not show how it is read."""
    key, name = argument.key, argument.flag.lstrip("-")
    if argument.value is False and argument.form == "flag":
        return Passed(
            argument.words,
            f"{key}: false leaves out {argument.flag}, which is wrong if the script's default is true; in that case "
            f"sweep its opposite, as in {{--no-{name}}}, or pass a value, as in {argument.flag}={{{key}}}",
        )
    if argument.value is False or (argument.value is None and argument.form != "flag"):
        text = format_value(argument.value)
        return Passed(
            argument.words,
            f"{key}: the script gets the text {text}, which argparse's type=bool and Python's bool() take for true; "
            f"check how it reads that. To choose the text, quote it, as in '{argument.value}' or ''",
        )
    return Passed(argument.words)


def _write_undeclared(argument: Argument, library: str) -> Passed:
    """Pass a value to transformers' parser or to jsonargparse. Both read `true` and `false` after any flag."""
    value = argument.value
    if isinstance(value, bool) or (isinstance(value, list) and library == "jsonargparse"):
        return Passed(_with_text(argument, format_value(value)))
    if isinstance(value, list):
        return Passed([argument.flag, *map(_number_text, value)])
    if value is None and library == "transformers":
        return _write_unknown(argument)
    if value is None or isinstance(value, str):
        return Passed(argument.words)
    return Passed(_with_text(argument, format_value(value)))


def _write_literal(argument: Argument, defaults: Mapping[str, Any], *, must_join: bool) -> Passed:
    """Pass a value to a script that evaluates it as Python, and may require the type of its default."""
    value, default = argument.value, defaults.get(_identifier(argument.flag or argument.key))
    if value is None and argument.form == "flag":
        return _leave_out(argument, default)
    if type(default) is float and type(value) is int:
        value = float(value)
    elif type(default) is int and type(value) is float and value.is_integer():
        value = int(value)
    elif type(default) is str and type(value) in {int, float}:
        value = str(value)
    # Other text may be meant as Python, as 'False' is.
    text = value if isinstance(value, str) and not (type(default) is str and _is_python(value)) else repr(value)
    return Passed([f"{argument.flag}={text}"] if must_join else _with_text(argument, text))


def _is_python(text: str) -> bool:
    """Return whether a parser of literals may turn a text into something else. fire reads a,b as a tuple."""
    return bool(re.match(r"[\d.+\[({-]|(True|False|None)$", text) or re.search(r"[,#]", text))


def _hydra_override(argument: Argument) -> str:
    name = argument.words[0].partition("=")[0]
    if isinstance(argument.value, str) and not _HYDRA_MISREADS.fullmatch(argument.value):
        return argument.words[0]
    return f"{name}={_hydra_text(argument.value)}"


def _hydra_text(value: Any) -> str:
    """Return a value in Hydra's grammar, which is JSON without quotes around keys."""
    if isinstance(value, dict):
        return "{" + ",".join(f"{key}:{_hydra_text(inner)}" for key, inner in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ",".join(map(_hydra_text, value)) + "]"
    return '"' + value.replace('"', '\\"') + '"' if isinstance(value, str) else format_value(value)


def _write_declared(argument: Argument, options: Sequence[ScriptOption]) -> Passed | None:
    """Pass a value to an option that the script declares; None if it has no such option."""
    name = _identifier(argument.flag)
    found = [(flag, option) for option in options for flag in option.spellings if _identifier(flag) == name]
    found = [pair for pair in found if pair[0] == argument.flag] or found
    if len({(option.kind, option.switches, repr(option.default)) for _, option in found}) > 1:  # subcommands differ
        return _write_unknown(argument)
    if not found:
        return _write_opposite(argument, options) if isinstance(argument.value, bool) else None
    flag, option = found[0]
    if option.kind != "flag":
        return _write_value(argument, flag, option)
    if isinstance(argument.value, bool):
        return _write_switch(argument, flag, option, options)
    return Passed(argument.words)


def _write_switch(argument: Argument, flag: str, option: ScriptOption, options: Sequence[ScriptOption]) -> Passed:
    """Pass true or false to a flag without a value."""
    stored = dict(option.switches).get(flag)
    if stored is None:  # a count, or a constant
        return Passed([flag] if argument.value else [])
    if not stored and _identifier(flag) == option.dest and not _NEGATION.match(option.dest):
        words = _set_variable(argument, option.dest, argument.value, options).words
        return Passed(
            words, f"{argument.key}: {flag} sets {option.dest} to False, so the runs with false get this flag"
        )
    return Passed([flag]) if argument.value else _set_variable(argument, option.dest, not stored, options)


def _write_opposite(argument: Argument, options: Sequence[ScriptOption]) -> Passed | None:
    """Pass true or false for `--augment` to a script that has only `--no-augment`; None if it has not."""
    name = _identifier(argument.flag)
    if any(option.dest == name and option.switches for option in options):
        return _set_variable(argument, name, argument.value, options)
    for option in options:
        if option.name in {f"no_{name}", f"no{name}", f"disable_{name}"} and option.kind == "flag":
            return Passed([] if argument.value else [option.flag])
    return None


def _set_variable(argument: Argument, dest: str, wanted: bool, options: Sequence[ScriptOption]) -> Passed:
    """Return the flag that gives a variable of the script a value; none if that is its default."""
    sharing = [option for option in options if option.dest == dest]
    if sharing[0].default is wanted:  # argparse takes the default of the first
        return Passed([])
    for option in sharing:
        for flag, stored in option.switches:
            if stored is wanted:
                return Passed([flag])
    if sharing[0].default_is_known and bool(sharing[0].default) is wanted:
        return Passed([])
    text = (
        f"{argument.key}: the script has no flag that sets {dest} to {wanted}, so these runs get its default, which "
        f"{'is' if sharing[0].default_is_known else 'may be'} {not wanted}; give the script such a flag"
    )
    return Passed([], problem=text) if sharing[0].default_is_known else Passed([], warning=text)


def _write_value(argument: Argument, flag: str, option: ScriptOption) -> Passed:
    """Pass a value to an option that takes one, or several."""
    value = argument.value
    if value is None:
        if argument.form == "flag" or (option.default is None and option.default_is_known and not option.required):
            return _leave_out(argument, option.default)
        return _write_unknown(argument)
    if isinstance(value, list):
        return _write_list(argument, flag, option)
    if option.kind == "truthy" and str(value).lower() in {"0", "false", "no", "off"}:
        value = False
    if isinstance(value, bool):
        text = _boolean_text(option, value=value)
        return _write_unknown(argument) if text is None else Passed(_with_text(argument, text, flag))
    if option.kind == "int" and isinstance(value, float) and value.is_integer():
        value = int(value)
    if option.kind == "list" and argument.form == "separate":  # more values may follow
        return Passed([flag, _number_text(value)])
    return Passed(_with_text(argument, format_value(value), flag))


def _leave_out(argument: Argument, default: Any) -> Passed:
    if default is None:
        return Passed([])
    problem = (
        f"{argument.key}: null leaves out {argument.flag}, so these runs would get the script's default, {default!r}; "
        f"give that value, or make the script's default None"
    )
    return Passed([], problem=problem)


def _boolean_text(option: ScriptOption, *, value: bool) -> str | None:
    """Return the text that an option reads as true or false; None if that is not known."""
    if option.kind == "truthy":
        return "true" if value else ""
    if option.kind in {"int", "float"}:
        return str(int(value))
    if option.kind in {"eval", "literal_eval"}:
        return str(value)
    known = {word for word in (*option.choices, *option.type_words, option.default) if isinstance(word, str)}
    if known & {"True", "False"} and not known & {"true", "false"}:
        return str(value)
    return format_value(value) if option.has_type or known & {"true", "false"} else None


def _write_list(argument: Argument, flag: str, option: ScriptOption) -> Passed:
    items = [_number_text(item) for item in argument.value]
    if option.repeats:
        return Passed([word for item in items for word in _with_text(argument, item, flag)])
    if option.kind == "list":
        return Passed([flag, *items])
    if option.kind == "commas":
        return Passed(_with_text(argument, ",".join(items), flag))
    if option.kind in {"eval", "literal_eval", "loads", "safe_load"}:
        text = repr(argument.value) if "eval" in option.kind else format_value(argument.value)
        return Passed(_with_text(argument, text, flag))
    if argument.form == "joined" or len(items) == 1:
        return Passed(argument.words)
    return Passed(argument.words, f"{argument.key}: {flag} takes one value, but a list is several; write it as text")


def _number_text(value: Any) -> str:
    """Return one of several values. argparse takes -1e-05 for an option, but not -0.00001."""
    text = format_value(value)
    return format(Decimal(text), "f") if isinstance(value, float) and text.startswith("-") and "e" in text else text
