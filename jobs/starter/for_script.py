"""The starting file for a script: a command with a placeholder for each number that it takes, and a small sweep.

Other options stay at the script's defaults, and are listed in comments. Passing them could change their meaning:
argparse's ``type=bool`` takes the text "false" for true.
"""

import math
import os
import re
import shlex
import shutil
import sys
from collections.abc import Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.error_messages import SWEEP_SECTIONS
from structlearn.hpc.config.user_input import match_spelling
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.scripts.command_template import escape_placeholders
from structlearn.jobs.scripts.script_options import ScriptOption, find_script_options
from structlearn.jobs.starter.starter_file import StarterFile, comment, entry, yaml_value
from structlearn.jobs.sweep.file.script_runs import ScriptOptions

_KEYS_BY_NAME: Final = {
    "epochs": r"(n|num|max|total|num_train)?_?epochs",
    "seed": r"(random|manual)?_?seed",
    "run_dir": r"(out|output|save|log|run|checkpoint|ckpt|results?|work|default_root)_?(dir|folder)",
}
"""Keys that mean something to structlearn, and the names that scripts have for them."""
_LEARNING_RATE: Final = re.compile(r"(base_|init_|max_)?(lr|learning_?rate)")
_SET_BY_LAUNCHER: Final = re.compile(r"(local_|node_|global_)?rank|world_size|(master_)?port")
_USUAL_VALUES: Final = {"epochs": 10, "seed": 0, "batch_size": 32}
_RESERVED_KEYS: Final = (*(each.name for each in fields(ScriptOptions)), *SWEEP_SECTIONS)
_MAX_HELP: Final = 80
_LINE_WIDTH: Final = 100


def script_file(path: Path) -> StarterFile:
    """Return the starting file for a Python script, a shell script or another program. Raises ConfigError."""
    options, subcommands = _read_options(path)
    subcommand = "train" if "train" in subcommands else next(iter(subcommands), "")
    options = sorted(
        (each for each in options if each.subcommand in {"", subcommand}), key=lambda each: bool(each.subcommand)
    )
    options = list({(each.subcommand, each.flag or each.name): each for each in options}.values())
    passed: dict[ScriptOption, str] = {}
    for option in filter(_is_passed, options):
        passed[option] = _choose_key(option, list(passed.values()))
    values = {key: _choose_value(option, key) for option, key in passed.items() if key != "run_dir"}
    parts = [_program(path), *(_argument(each, key, values) for each, key in passed.items() if not each.subcommand)]
    parts += [_literal_word(subcommand)] if subcommand else []
    parts += [_argument(each, key, values) for each, key in passed.items() if each.subcommand]
    sweep, varied = _choose_sweep(passed, values)
    helps = {key: option.help[:_MAX_HELP] for option, key in passed.items()}
    lines = [
        comment("Each {key} is replaced by the run's value, and {run_dir} by its folder. No shell is involved."),
        *_command_lines(parts),
        *(_value_line(key, value, helps[key]) for key, value in values.items() if key not in varied),
        *_describe_others([each for each in options if each not in passed]),
        "",
        *sweep,
        entry("resources", {"ranks": 1, "timeout_min": 60}, "also gpus_per_rank, cpus_per_rank, mem_gb, partition"),
        "",
        comment("With structlearn.job() in the script, runs resume after a preemption and show their curves, and"),
        comment("poor ones can end early; then add to sweep:"),
        comment("  halving: {metric: valid_loss}"),
    ]
    guessed = [
        key
        for option, key in passed.items()
        if key in values and key not in varied and option.default is None and option.required
    ]
    to_do = f"the script has no default for {', '.join(guessed)}; set that in the file" if guessed else ""
    found = (
        f"a script with {format_count(len(options), 'option')}"
        if options
        else "a script without options for argparse or click"
    )
    return StarterFile(found, lines, "submit", to_do)


def is_python(path: Path) -> bool:
    """Return whether a file is a Python script, by its suffix or its first line."""
    with path.open("rb") as file:
        return path.suffix.lower() == ".py" or bool(re.match(rb"#!.*python", file.readline(200)))


def _read_options(path: Path) -> tuple[list[ScriptOption], list[str]]:
    try:
        return find_script_options(path.read_bytes()) if is_python(path) else ([], [])
    except (SyntaxError, ValueError, RecursionError) as error:
        raise ConfigError(f"{path}: Python {sys.version.split()[0]} cannot read it ({error}); fix it") from None


def _program(path: Path) -> str:
    """Return the start of the command."""
    name = str(path) if re.match(r"[\w/.]", str(path)) and (is_python(path) or "/" in str(path)) else f"./{path}"
    if is_python(path):
        interpreter = next(filter(shutil.which, ("python", "python3")), sys.executable)
        return f"{_literal_word(interpreter)} {_literal_word(name)}"
    return _literal_word(name) if os.access(path, os.X_OK) else f"bash {_literal_word(name)}"


def _literal_word(text: str) -> str:
    """Return a word of the command that stands for exactly this text."""
    return shlex.quote(escape_placeholders(text))


def _is_number(value: Any) -> bool:
    return type(value) in {int, float} and math.isfinite(value)


def _special_key(option: ScriptOption) -> str:
    return next((key for key, names in _KEYS_BY_NAME.items() if re.fullmatch(names, option.name.lower())), "")


def _is_passed(option: ScriptOption) -> bool:
    if option.required:
        return True
    if (
        not option.flag
        or option.exclusive
        or option.kind in {"flag", "list"}
        or _SET_BY_LAUNCHER.fullmatch(option.name)
    ):
        return False
    is_number = option.kind in {"int", "float"} and _is_number(option.default)
    is_number &= option.kind == "float" or isinstance(option.default, int)  # int("1e3") would fail
    return is_number or _special_key(option) in {"run_dir", "seed"}


def _choose_key(option: ScriptOption, taken: Sequence[str]) -> str:
    """Return the file's key for an option: its name, unless structlearn has its own word for it or reserves it."""
    special = _special_key(option)
    if special == "run_dir" or (special and special not in taken):
        return special
    key = re.sub(r"\W", "_", option.name)
    while key in taken or match_spelling(key, _RESERVED_KEYS) or not key.isidentifier() or yaml_value(key) != key:
        key = f"script_{key}"
    return key


def _choose_value(option: ScriptOption, key: str) -> Any:
    """Return an option's default; without one, a usual value, or else None."""
    if _is_number(option.default) or isinstance(option.default, str):
        return option.default
    if option.kind == "flag":
        return True
    if option.choices and isinstance(option.choices[0], str | int | float):
        return option.choices[0]
    if _LEARNING_RATE.fullmatch(key.lower()):
        return 0.001
    return _USUAL_VALUES.get(key, {"int": 1, "float": 0.1}.get(option.kind))


def _value_line(key: str, value: Any, about: str) -> str:
    """Return the line for a key. Without a value it is a comment, so `submit` refuses the file until it has one."""
    return comment(entry(key, "FILL_IN", about)) if value is None else entry(key, value, about)


def _argument(option: ScriptOption, key: str, values: dict[str, Any]) -> str:
    if option.kind == "flag":
        values.pop(key)
        return _literal_word(option.flag)
    joined = option.flag.startswith("--") and str(values.get(key)).startswith(
        "-"
    )  # argparse takes -1e-05 for an option
    return f"{_literal_word(option.flag)}{'=' if joined else ' '}{{{key}}}" if option.flag else f"{{{key}}}"


def _command_lines(parts: Sequence[str]) -> list[str]:
    """Return the key `command`, as folded text, which needs no quotes."""
    command = " ".join(parts)
    if not command.isprintable():
        return [entry("command", command)]
    rows = [parts[0]]
    for part in parts[1:]:
        rows[-1:] = [f"{rows[-1]} {part}"] if len(rows[-1]) + len(part) < _LINE_WIDTH else [rows[-1], part]
    return ["command: >-", *(f"  {row}" for row in rows)]


def _choose_sweep(passed: dict[ScriptOption, str], values: dict[str, Any]) -> tuple[list[str], list[str]]:
    """Return the section `sweep`, which tries three learning rates or else three seeds, and the keys that it varies."""
    for option, key in passed.items():
        rate = values.get(key)
        if _LEARNING_RATE.fullmatch(key.lower()) and isinstance(rate, float) and rate > 0 and not option.choices:
            rates = [float(f"{rate / 3:.1g}"), rate, float(f"{rate * 3:.2g}")]
            random = yaml_value({key: {"log_uniform": [float(f"{rate * each:.2g}") for each in (0.1, 10)]}})
            lines = [
                "sweep:",
                entry("  grid", {key: rates}),
                f"  {comment(f'or a search: random: {random}, with runs: 20')}",
            ]
            return lines + [f"  {comment('seeds: 3')}"] * ("seed" in values), [key]
    if "seed" in values:
        return ["sweep:", entry("  seeds", 3, "or grid: {KEY: [VALUE, ...]}")], ["seed"]
    return [
        comment("One run. To vary a key that the command has a placeholder for:"),
        comment("sweep: {grid: {KEY: [VALUE, ...]}}"),
    ], []


def _describe_others(options: Sequence[ScriptOption]) -> list[str]:
    """Return comments on the options that the command leaves at their defaults."""
    lines = ["", comment("Left at the script's defaults; to set one, add it to the command:")] if options else []
    for option in options:
        default = "" if option.default is None or option.kind == "flag" else f" {option.default!r}"[:40]
        about = option.help[:_MAX_HELP] or ", ".join(map(str, option.choices))
        lines.append(comment(f"  {(option.flag or option.name) + default:<28}  {about}".rstrip()))
    return lines
