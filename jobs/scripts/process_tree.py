"""Find and end all descendants of this process, including those that have left its process group.

This needs Linux's /proc. Elsewhere no descendants are found, and callers fall back on the process group.
"""

import contextlib
import ctypes
import os
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Collection
from pathlib import Path
from typing import Final

SHELLS: Final = frozenset({"sh", "bash", "dash", "ash", "zsh", "ksh", "csh", "tcsh", "fish"})
_KILL_TIMEOUT_S: Final = 10.0
"""Seconds that killed processes may take to free their memory and devices; one stuck in the kernel is left behind."""
_PR_SET_CHILD_SUBREAPER: Final = 36


def adopt_orphans() -> None:
    """Make this process, instead of init, the parent of descendants whose own parent exits."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def live_children() -> dict[int, list[int]]:
    """Return the children of every process, by process id. Those that have exited are left out."""
    children = defaultdict(list)
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, ValueError):  # it has ended
            state, parent, *rest = (folder / "stat").read_bytes().rpartition(b")")[2].split()
            if state != b"Z" or int(rest[15]) > 1:  # num_threads in proc(5): only its main thread has exited
                children[int(parent)].append(int(folder.name))
    return children


def terminate(pid: int, signalled: set[int]) -> None:
    """Send SIGTERM to a process, unless it is in `signalled`, to which it is added.

    A shell does not pass the signal on, so its children get it too. Those of other programs do not: PyTorch raises an
    error when a worker of a DataLoader dies, which would interrupt a script that is saving a checkpoint.
    """
    if pid in signalled:
        return
    signalled.add(pid)
    children = live_children()[pid] if _is_shell(pid) else []
    _send_signal(pid, signal.SIGTERM)
    for child in children:
        terminate(child, signalled)


def kill_descendants(spare: Collection[int] = ()) -> None:
    """Kill all descendants, and wait until they have exited. Call :func:`adopt_orphans` before starting any.

    Args:
        spare: children that are left alone, with their own descendants.
    """
    until = time.monotonic() + _KILL_TIMEOUT_S
    while time.monotonic() < until:
        children = live_children()
        found = [pid for pid in children[os.getpid()] if pid not in spare]
        if not found:
            return
        for pid in found:  # parents first, so that none replaces a killed child
            found += children[pid]
            _send_signal(pid, signal.SIGKILL)
        time.sleep(0.02)


def _is_shell(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/exe").readlink().name in SHELLS
    except OSError:
        return False


def _send_signal(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)
