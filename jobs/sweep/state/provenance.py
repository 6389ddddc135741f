"""Provenance of a submission: the version of structlearn, and the environment."""

import functools
import getpass
import platform
import shlex
import socket
import subprocess
import sys
from importlib import metadata
from pathlib import Path
from typing import Any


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
    except OSError, subprocess.TimeoutExpired:  # no git here, or a disk that hangs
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
    except OSError, KeyError:  # a user without a name
        return ""
