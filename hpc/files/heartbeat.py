"""Signs of life: ``status.json`` for the run, ``logs/rank-0000.json`` for each rank.

A rank that has waited too long for another reads the files of all ranks, and reports what each did last.
"""

import contextlib
import json
import os
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.fence import confirm
from structlearn.hpc.config.folder import LOGS, STATUS, write_atomically

EVERY_S: Final = 5.0
SPACING_S: Final = 0.5
BURST: Final = 8
"""The status is written once in SPACING_S on average, and BURST times in a row at most: the pauses of an epoch."""
GONE: Final = "that process is gone"


class Heartbeat:
    """Writes the signs of life of one rank, at most every few seconds.

    Args:
        run_dir: the run's folder.
        rank: this rank; rank 0 also writes the run's status.
        size: number of ranks.
        facts: further entries of the status (run_id, epochs, ...).
    """

    def __init__(self, run_dir: Path, rank: int, size: int, facts: dict[str, Any]) -> None:
        self._run_dir, self._rank, self._size = run_dir, rank, size
        self._facts = {
            **facts,
            "world_size": size,
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "started": time.time(),
        }
        self._next = 0.0
        self._spent = 0.0
        """Time until which the statuses so far would have lasted, SPACING_S each."""

    def due(self) -> bool:
        """Return whether the next sign of life is due. In most steps, this check is the only cost."""
        return time.monotonic() >= self._next

    def beat(self, state: str, doing: str, **progress: Any) -> None:
        """Write a sign of life: the run's ``state`` and what this rank is ``doing``.

        Where epochs are very short, the status leaves some out. A rank's own file leaves none out if there are other
        ranks, which tell by it where this one was lost.
        """
        clock = time.monotonic()
        spared = self._spent - clock > (BURST - 1) * SPACING_S
        self._next = clock + EVERY_S
        if not spared:
            self._spent = max(self._spent, clock) + SPACING_S
        elif self._size == 1:
            return
        now = {"heartbeat": time.time(), "doing": doing, **progress}
        mine = {"rank": self._rank, "pid": self._facts["pid"], "host": self._facts["host"], **now}
        # A disk that is full this moment must not end the training; the next checkpoint will say so if it still is.
        with contextlib.suppress(OSError):
            write_atomically(rank_file(self._run_dir, self._rank), json.dumps(mine), durable=False)
            if self._rank == 0 and not spared:
                self.status(state, **now)

    def status(self, state: str, **more: Any) -> None:
        """Replace the run's status."""
        write_atomically(
            self._run_dir / STATUS, json.dumps({"state": state, **self._facts, **more}, indent=1) + "\n",
            durable=state != "running",
        )  # fmt: skip


def rank_file(run_dir: Path, rank: int) -> Path:
    """Return the file for a rank's signs of life."""
    return run_dir / LOGS / f"rank-{rank:04d}.json"


def forget(run_dir: Path, rank: int, size: int) -> None:
    """Remove this rank's sign of life from an earlier start; rank 0 also removes those of ranks that are gone."""
    confirm()
    rank_file(run_dir, rank).unlink(missing_ok=True)
    if rank == 0:
        forget_from(run_dir, size)


def forget_from(run_dir: Path, size: int) -> None:
    """Remove the signs of life of ranks from number ``size`` on: there are fewer now."""
    confirm()
    for path in (run_dir / LOGS).glob("rank-*.json"):
        if int(path.stem.removeprefix("rank-")) >= size:
            path.unlink(missing_ok=True)


def signs(run_dir: Path) -> list[dict[str, Any]]:
    """Return the last sign of life of every rank, in the order of ranks."""
    found = []
    for path in sorted((run_dir / LOGS).glob("rank-*.json")):
        try:
            found.append(json.loads(path.read_text()))
        except (OSError, ValueError):  # being replaced, or gone: the other files still help
            continue
    return found


def doing(sign: dict[str, Any]) -> str:
    """Describe what a rank did at the time of a sign of life, and in which step."""
    place = f"step {sign['step']}" if "step" in sign else "start"
    return f"{sign['doing']} at {place}"


def last_seen(run_dir: Path, clock: Callable[[], float] = time.time) -> str:
    """Describe what every rank did last, for the error of a rank that has waited too long.

    Ranks that this machine knows to be stopped or gone come first, then those that have been silent for longest.
    """
    seen, found = [], signs(run_dir)
    begun = any((sign["host"], sign["pid"]) == (socket.gethostname(), os.getpid()) for sign in found)
    for sign in found:
        ago, trouble = clock() - sign["heartbeat"], _trouble(sign) if begun else ""  # else signs of an earlier start
        text = f"rank {sign['rank']} ({sign['host']}, pid {sign['pid']}): {doing(sign)}, {ago:.0f} s ago"
        seen.append((bool(trouble), ago, f"{text}; {trouble}" if trouble else text))
    seen.sort(reverse=True)
    return "\n  ".join(text for _, _, text in seen)


def _trouble(sign: dict[str, Any]) -> str:
    """Return why a rank on this machine cannot continue, as far as Linux knows; else an empty text."""
    if sign["host"] != socket.gethostname() or not Path("/proc/self/stat").exists():
        return ""
    try:
        state = Path("/proc", str(sign["pid"]), "stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return GONE
    return {"T": "that process is stopped (SIGSTOP)", "t": "a debugger holds it", "Z": GONE}.get(state, "")
