"""Provenance of a submission: which code trains its runs.

It records the code version and the environment, and detects edits to the user's custom modules or script after runs
have been trained with them.
"""

import functools
import getpass
import json
import platform
import shlex
import socket
import subprocess
import sys
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.jobs.sweep.sweep_folder import SweepFolder

CHECKSUM_FILE: Final = "code.json"
"""File with a checksum of each module."""


@functools.cache
def collect_provenance() -> dict[str, Any]:
    """Return the code version, packages, user, host, working directory and command of this process.

    All packages of the environment are listed, with their versions: about 3 kB.
    """
    return {
        "code": code_version(),
        "python": platform.python_version(),
        "environment": sys.prefix,
        "packages": installed_packages(),
        "host": socket.gethostname(),
        "user": _user_name(),
        "folder": str(Path.cwd()),
        "command": shlex.join(["structlearn", *sys.argv[1:]]),
    }


@functools.cache
def code_version() -> str:
    """Return structlearn's version: "0.1.0", or in a clone with the commit "0.1.0+3f2a91c", "-dirty" with changes."""
    try:
        version = metadata.version("structlearn")
    except metadata.PackageNotFoundError:
        version = "not installed"
    folder = Path(__file__).resolve().parents[2]
    if not (folder / ".git").exists():
        return version
    line = ("git", "-C", str(folder), "describe", "--always", "--dirty", "--exclude=*", "--abbrev=12")
    try:
        done = subprocess.run(line, capture_output=True, text=True, timeout=30, check=False)
    except (OSError, subprocess.TimeoutExpired):  # no git here, or a disk that hangs
        return version
    return f"{version}+{done.stdout.strip()}" if done.returncode == 0 else version


def installed_packages() -> dict[str, str]:
    """Return the versions of all packages of the environment, by their names."""
    headers = (each.metadata for each in metadata.distributions())  # every access parses the package's file again
    found = {each["Name"]: each["Version"] for each in headers}
    return {name: found[name] for name in sorted(filter(None, found), key=str.lower)}


def _user_name() -> str:
    try:
        return getpass.getuser()
    except (OSError, KeyError):  # a user without a name
        return ""


def find_edited_modules(folder: SweepFolder, now: Mapping[str, str], *, begun: bool) -> list[str]:
    """Return the custom modules that changed since runs were first trained with them, and record new modules.

    Args:
        folder: the sweep's folder, which the caller has locked.
        now: the checksums of the modules or scripts that the submitted runs execute.
        begun: whether any run of the sweep has trained yet; until then, changes do not matter.
    """
    path = folder.metadata / CHECKSUM_FILE
    try:
        before = json.loads(path.read_text(encoding="utf-8")) if begun else {}
    except (OSError, ValueError):  # without checksums, no change can be seen
        before = {}
    if now.keys() - before.keys():
        write_atomically(path, json.dumps({**now, **before}) + "\n")
    return [module for module, checksum in now.items() if before.get(module, checksum) != checksum]
