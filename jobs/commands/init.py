"""``structlearn init``: write a commented starting file for images, a table, a text or a script."""

import itertools
import os
import re
import shlex
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.loading import load_raw_values, resolve_config
from structlearn.hpc.config.yaml_io import parse_yaml
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.console import print_line, printable
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.starter.for_data import propose_pretrained
from structlearn.jobs.starter.recognize import starter_for
from structlearn.jobs.starter.starter_file import comment, entry


def write_starter_file(path: Path | None, out: Path | None, overrides: Sequence[str], *, force: bool) -> int:
    """Write the starting file for a path, and print the command that uses it; return 0.

    Args:
        path: data or a script; None: the embedded digits.
        out: the file to write; None: one in the current folder that is named after the path.
        overrides: ``--data.KEY VALUE``, for what cannot be guessed.
        force: overwrite an existing file.

    Raises:
        RunError: the file exists, or the path holds nothing to train on.
    """
    out = out or Path(f"{_plain_name(path) if path else 'digits'}.yaml")
    check_paths(path, out, force=force)
    try:
        starter = starter_for(path, _data_keys(overrides))
    except ModuleNotFoundError as error:
        raise RunError(f"init: {error.name} is not installed; pip install 'structlearn[train]'") from None
    words = ["structlearn", starter.command, as_argument(out)]
    words += ["--cluster", "slurm" if shutil.which("sbatch") else "local"] if starter.command == "submit" else []
    found, command = f"{path}: {starter.found}" if path else starter.found, shlex.join(words)
    run_dir = entry("run_dir", _unused_run_dir(_plain_name(out)), "paths are relative to where you run the command")
    proposal = []
    if starter.has_few_photos:
        proposal = propose_pretrained(command, _unused_run_dir(f"{_plain_name(out)}-pretrained"))
    text = "\n".join([*map(comment, [found, f"    {command}", *proposal]), run_dir, *starter.lines, ""])
    if starter.command == "train":
        check_config(resolve_config(parse_yaml(text, str(out))), None, 1)
    out.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(out, text)
    for line in (
        found,
        *([f"note: {starter.to_do}"] if starter.to_do else []),
        f"wrote {out}; next:",
        f"    {command}",
        *proposal,
    ):
        print_line(printable(line), sys.stdout)
    return 0


def as_argument(path: Path) -> str:
    """Return a path in a form that no command takes for an option."""
    return f"./{path}" if str(path).startswith("-") else str(path)


def check_paths(path: Path | None, out: Path, *, force: bool) -> None:
    """Raise ConfigError if the input cannot be named in YAML, or `out` must not be written."""
    if path is not None and re.search("[\ud800-\udfff]", str(path)):
        raise ConfigError(f"{str(path)!a}: its name is not UTF-8, which a YAML file cannot hold; rename it")
    if out.is_dir() or (path is not None and out.exists() and path.exists() and out.samefile(path)):
        raise ConfigError(f"--out: got {out}, which is a folder or the input; give the name of a new YAML file")
    if os.path.lexists(out) and not force:
        raise ConfigError(f"{out}: exists already; give another name with --out, or overwrite it with --force")


def _data_keys(overrides: Sequence[str]) -> dict[str, Any]:
    values = load_raw_values(None, overrides)
    data = values.pop("data", {})
    if values or not isinstance(data, dict) or "root" in data:
        key = next(iter(values), "data.root" if isinstance(data, dict) else "data")
        raise ConfigError(f"--{key}: init takes a path and --data.KEY VALUE; set other keys in the file that it writes")
    return data


def _plain_name(path: Path) -> str:
    """Return a path's name without suffixes, and without characters that a shell would need quotes for."""
    name = Path(os.path.abspath(path)).name.removesuffix(".gz")  # noqa: PTH100 - a link keeps its own name
    return re.sub(r"[^\w.]+", "-", name if path.is_dir() else Path(name).stem).strip("-.") or "run"


def _unused_run_dir(name: str) -> str:
    folders = (f"runs/{name}{f'-{number}' if number > 1 else ''}" for number in itertools.count(1))
    return next(folder for folder in folders if not os.path.lexists(folder))
