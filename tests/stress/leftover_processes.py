"""Find and kill the processes that a run leaves behind, for trials that kill runs."""

import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import psutil

if TYPE_CHECKING:
    import subprocess

POLL_S = 0.002
ORPHAN_S = 5.0
"""Seconds for which a process may outlive the command."""


class CommandEnd(NamedTuple):
    """How a command ended."""

    hang: bool
    at: float
    """When it returned or was killed, by `time.monotonic`."""
    orphans: int
    """Number of processes that were still alive after ORPHAN_S; they are killed."""


def find_processes(run_dir: Path, variable: str = "") -> list[psutil.Process]:
    """Return all live processes that name the run folder in their command line, or in that environment variable."""
    found = []
    for process in psutil.process_iter():
        try:
            if process.pid == os.getpid() or process.status() == psutil.STATUS_ZOMBIE:
                continue
            words = process.cmdline()
            words += " ".join(words).split()  # a launcher's command line may be one word of another's
            if variable:
                words.append(process.environ().get(variable, ""))
            if any(word.endswith(str(run_dir)) for word in words):  # as a word, or as --KEY=PATH
                found.append(process)
        except psutil.NoSuchProcess, psutil.AccessDenied:
            continue
    return found


def wait_for_command(
    command: "subprocess.Popen[bytes]", run_dir: Path, hang_s: float, variable: str = ""
) -> CommandEnd:
    """Wait for a command, and then for all processes that name its run folder.

    Args:
        command: The process that was started.
        run_dir: The run's folder.
        hang_s: Seconds after which the command counts as hung, and is killed with all its processes.
        variable: An environment variable; see `find_processes`.
    """
    until = time.monotonic() + hang_s
    while command.poll() is None and time.monotonic() < until:
        time.sleep(POLL_S)
    at, hang = time.monotonic(), command.poll() is None
    if hang:
        _kill(find_processes(run_dir, variable))
        command.wait()
    until = time.monotonic() + ORPHAN_S
    while (left := find_processes(run_dir, variable)) and time.monotonic() < until:
        time.sleep(10 * POLL_S)
    _kill(left)
    return CommandEnd(hang, at, len(left))


def _kill(processes: list[psutil.Process]) -> None:
    for process in processes:
        try:
            process.kill()
        except psutil.NoSuchProcess:
            continue  # it has ended meanwhile
