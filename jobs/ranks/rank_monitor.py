"""Monitor the processes of local ranks: find out which exited first, and leave none behind."""

import contextlib
import math
import os
import select
import signal
import socket
import threading
import time
from pathlib import Path
from typing import Final, Self

from structlearn.hpc.files.heartbeat import describe_heartbeat, read_heartbeats

HOST: Final = socket.gethostname()
POLL_S: Final = 0.05
KILL_TIMEOUT_S: Final = 10.0
"""Seconds that a killed rank may take to free its memory and its device; one stuck in the kernel is left behind."""


class RankMonitor:
    """Context manager that leaves no rank alive. ``str()`` names the rank that exited first, and what it was doing.

    When a signal kills a rank, mpiexec kills the others at the same moment, and does not report which was first.
    MPICH's mpiexec prints a process id, but always that of the first rank (5.0.2). The kernel, however, notifies every
    holder of a pidfd as soon as it notifies the parent. A rank that mpiexec then kills takes some milliseconds to exit,
    because it frees its memory first. mpiexec does not wait for that, but this class does: otherwise an immediate rerun
    would find the device still full.

    Args:
        run_dir: the run's folder, where each rank writes its process id.
        ranks: the number of ranks.
        patience_s: how long the others may outlive the first before they are killed; None lets them continue.
    """

    def __init__(self, run_dir: Path, ranks: int, patience_s: float | None = None) -> None:
        self._run_dir, self._ranks, self._patience_s = run_dir, ranks, patience_s
        self._began = time.time()
        self._closed = threading.Event()
        self._first_exited: list[int] = []
        self._pidfds: dict[int, int] = {}
        """Maps the pidfd of each rank's process to its rank."""
        self._thread = threading.Thread(target=self._watch, name="first to end", daemon=True)

    def __enter__(self) -> Self:
        if hasattr(os, "pidfd_open"):  # Linux
            self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        if self._thread.ident is not None:
            self._thread.join()
        self._kill_ranks()
        until = time.monotonic() + KILL_TIMEOUT_S
        for descriptor in self._pidfds:
            ending = select.poll()
            ending.register(descriptor, select.POLLIN)
            ending.poll(1e3 * max(0.0, until - time.monotonic()))
            os.close(descriptor)

    def _kill_ranks(self) -> None:
        for descriptor in self._pidfds:
            with contextlib.suppress(OSError):  # it has ended
                signal.pidfd_send_signal(descriptor, signal.SIGKILL)

    def __str__(self) -> str:
        descriptions = [
            f"rank {beat['rank']} ({beat['host']}, pid {beat['pid']}), last seen {describe_heartbeat(beat)},"
            for beat in read_heartbeats(self._run_dir)
            if beat["rank"] in self._first_exited
        ]
        return " or ".join(descriptions) or "a rank"

    def _watch(self) -> None:
        poll, late = select.poll(), math.inf
        while not self._closed.is_set():
            if len(self._pidfds) < self._ranks:
                self._open_new_ranks(poll)
            if time.monotonic() > late:  # mpiexec would wait forever for a suspended rank
                self._kill_ranks()
            if self._first_exited:
                self._closed.wait(POLL_S)
            else:
                ended = poll.poll(1e3 * POLL_S)
                self._first_exited = sorted(self._pidfds[descriptor] for descriptor, _ in ended)
                if self._first_exited and self._patience_s is not None:
                    late = time.monotonic() + self._patience_s

    def _open_new_ranks(self, poll: "select.poll") -> None:
        """Open pidfds for the ranks that have written a heartbeat since this launch."""
        for beat in read_heartbeats(self._run_dir):
            if beat["heartbeat"] < self._began or beat["rank"] in self._pidfds.values() or beat["host"] != HOST:
                continue
            try:
                descriptor = os.pidfd_open(beat["pid"])
            except OSError:  # gone already, or a kernel before 5.3
                continue
            if not _is_descendant(beat["pid"]):  # a rank of another command that trains in this folder
                os.close(descriptor)
                continue
            self._pidfds[descriptor] = beat["rank"]
            poll.register(descriptor, select.POLLIN)


def _is_descendant(pid: int) -> bool:
    """Return whether a process descends from this one."""
    while pid > 1 and pid != os.getpid():
        try:
            pid = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
        except (OSError, ValueError, IndexError):
            return False
    return pid > 1
