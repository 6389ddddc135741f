"""Start the processes that ``parent.py`` describes."""

import fcntl
import subprocess
import sys
from pathlib import Path

_ROOM = 60_000
"""Bytes for the command line, and for the environment, that others see of a child."""


def start(environ):
    """Have two parents in the folder that ``PYTEST_WARM`` names, for as long as the process lives that has made it."""
    folder = Path(environ["PYTEST_WARM"])
    program = Path(__file__).with_name("parent.py")
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        name = f"{Path(sys.prefix).name}-{environ.get('PYTEST_DEVICE', 'cpu')}"
        for path in (folder / f"{name}-{number}" for number in (0, 1)):
            if path.exists():
                continue
            line = [sys.executable, str(program), str(path), folder.name.split("-")[1], "." * _ROOM]
            with path.with_suffix(".log").open("w") as log:
                done = subprocess.run(
                    line, env=environ | {"ROOM": "." * _ROOM}, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                    process_group=0, timeout=60, check=False,
                )  # fmt: skip
            if done.returncode:
                raise RuntimeError(f"no process to fork from:\n{path.with_suffix('.log').read_text()}")
