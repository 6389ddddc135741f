"""The names, arguments, commands, flags and keys that the installed version offers, as lines of ``surface.txt``."""

import inspect
import pkgutil
import re
from importlib import import_module
from pathlib import Path

import typer
from pydantic import TypeAdapter

import structlearn
from structlearn.hpc.config.loading import config_json_schema
from structlearn.jobs.cli import app
from structlearn.jobs.sweep.file.expansion import SweepFile
from structlearn.jobs.sweep.file.script_runs import ScriptOptions

INTERNAL = ("structlearn.hpc", "structlearn.jobs")
SURFACE = Path(__file__).with_name("surface.txt")
"""Those of the last release."""
REFERENCE = Path(__file__).parents[2] / "docs/reference/python"


def whole_surface():
    """Return all lines."""
    modules = [module.name for module in pkgutil.iter_modules(structlearn.__path__, "structlearn.")]
    lines = {*command_lines(), *configuration_keys()}
    for module in ("structlearn", *modules):
        if module not in INTERNAL and "._" not in module:
            lines.update(exported_names(module))
    for path in _reference_headings():
        if path not in lines:
            lines.update(documented_name(path))
    return lines


def _reference_headings():
    """Yield what the Python reference documents, as ``module:name`` or ``module:Class.member``."""
    for page in REFERENCE.glob("*.md"):
        for level, name in re.findall(r"^(###?) .*`(structlearn[\w.]+)`$", page.read_text("utf-8"), re.MULTILINE):
            module, *attributes = name.rsplit(".", len(level) - 1)
            yield f"{module}:{'.'.join(attributes)}"


def documented_name(path):
    """Yield a name that only the reference makes public, with its arguments."""
    yield f"documented {path}"
    yield from _arguments(f"documented {path}", pkgutil.resolve_name(path))


def exported_names(module_name):
    """Yield each name in a module's ``__all__``, with its arguments and, for a class, its public members."""
    module = import_module(module_name)
    for name in getattr(module, "__all__", ()):
        value = getattr(module, name)
        yield f"{module_name}:{name}"
        yield from _arguments(f"{module_name}:{name}", value)
        if inspect.isclass(value):
            yield from _members(f"{module_name}:{name}", value)


def _members(path, cls):
    bases = [base for base in cls.__mro__ if base.__module__.startswith("structlearn")]
    names = {name for base in bases for name in (*vars(base), *inspect.get_annotations(base))}
    for name in names:
        if name.startswith("_"):
            continue
        yield f"{path}.{name}"
        member = getattr(cls, name, None)
        if inspect.isfunction(member):
            yield from _arguments(f"{path}.{name}", member)


def _arguments(path, function):
    try:
        parameters = inspect.signature(function).parameters.values()
    except TypeError, ValueError:  # it is a constant, or built in
        return
    for parameter in parameters:
        if parameter.name != "self" and parameter.kind not in {parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD}:
            yield f"{path}({parameter.name})"


def command_lines():
    """Yield each command, and each of its flags."""

    def walk(command, path):
        for parameter in command.params:
            yield from (f"{path} {flag.replace('_', '-')}" for flag in parameter.opts if flag.startswith("-"))
        for name, subcommand in getattr(command, "commands", {}).items():
            yield f"{path} {name}"
            yield from walk(subcommand, f"{path} {name}")

    yield from walk(typer.main.get_command(app), "$ structlearn")


def configuration_keys():
    """Yield each key of runs, sweeps and scripts, with the choices that have it: ``key .optimizer[sgd].momentum``."""
    sweep, script = TypeAdapter(SweepFile).json_schema(), TypeAdapter(ScriptOptions).json_schema()
    for path, schema in {"key ": config_json_schema(), "key [sweep]": sweep, "key [script]": script}.items():
        yield from _keys_below(path, schema, schema["$defs"])


def _keys_below(path, node, definitions):
    if "$ref" in node:
        node = definitions[node["$ref"].rpartition("/")[2]]
    for branch in (*node.get("anyOf", ()), *node.get("oneOf", ())):
        yield from _keys_below(path, branch, definitions)
    if isinstance(node.get("items"), dict):
        yield from _keys_below(path, node["items"], definitions)
    properties = node.get("properties", {})
    name = properties.get("name", {})
    for choice in name.get("enum") or [name.get("const")]:
        section = f"{path}[{choice}]" if choice else path
        for key, value in properties.items():
            yield f"{section}.{key}"
            yield from _keys_below(f"{section}.{key}", value, definitions)
