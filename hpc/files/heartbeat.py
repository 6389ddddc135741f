"""Heartbeats: ``status.json`` for the run, and ``logs/rank-0000.json`` for each rank.

A rank that times out reads the files of all ranks, and reports what each did last. While a rank writes no heartbeat, a
thread adds samples of its stack to its file. These distinguish a rank that hangs from those that wait for it.
"""

import contextlib
import json
import math
import os
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.fence import confirm
from structlearn.hpc.config.folder import LOGS, STATUS, write_atomically

EVERY_S: Final = 5.0
SPACING_S: Final = 0.5
BURST: Final = 8
"""The status is rate-limited to one write per spacing on average, with bursts this long for the pauses of an epoch."""
GONE: Final = "that process is gone"
_WRITING: Final = threading.Lock()
"""Keeps a stack sample from replacing a newer heartbeat."""


class Heartbeat:
    """Writes one rank's heartbeat, at most every few seconds.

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
        """State of the rate limit: the time until which the status writes so far have used up their budget."""

    def due(self) -> bool:
        """Return whether the next heartbeat is due. In most steps, this check is the only cost."""
        return time.monotonic() >= self._next

    def beat(self, state: str, doing: str, **progress: Any) -> None:
        """Write a heartbeat with the run's ``state`` and what this rank is ``doing``.

        With very short epochs, status updates are throttled. The per-rank file is not throttled if there are other
        ranks, because they use it to report where this rank failed.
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
        # A briefly full disk must not end training. The next checkpoint reports it if it is still full.
        with contextlib.suppress(OSError):
            with _WRITING:
                _write_sign(self._run_dir, mine)
            if self._rank == 0 and not spared:
                self.status(state, **now)

    def status(self, state: str, **more: Any) -> None:
        """Replace the run's status."""
        write_atomically(
            self._run_dir / STATUS, json.dumps({"state": state, **self._facts, **more}, indent=1) + "\n",
            durable=state != "running",
        )  # fmt: skip


def rank_file(run_dir: Path, rank: int) -> Path:
    """Return the path of a rank's heartbeat file."""
    return run_dir / LOGS / f"rank-{rank:04d}.json"


def announce(run_dir: Path, rank: int, size: int) -> None:
    """Replace this rank's heartbeat from an earlier attempt. Rank 0 also removes those of surplus ranks."""
    (run_dir / LOGS).mkdir(exist_ok=True)
    process = {"rank": rank, "pid": os.getpid(), "host": socket.gethostname()}
    _write_sign(run_dir, {**process, "heartbeat": time.time(), "doing": "setting up"})
    if rank == 0:
        forget_from(run_dir, size)


def add_sample(run_dir: Path, rank: int, silent_s: float, describe: Callable[[], tuple[str, bool]]) -> None:
    """Add a stack sample to this process's heartbeat file, if its last heartbeat is older than `silent_s`.

    Args:
        run_dir: the run's folder.
        rank: this process's rank at launch. It changes after a rank failure.
        silent_s: in seconds.
        describe: returns what the process is doing, and whether it is waiting for other ranks.
    """
    with _WRITING, contextlib.suppress(OSError):
        sign = _read_sign(rank_file(run_dir, rank))
        if sign is None or not _is_own(sign):
            sign = next(filter(_is_own, signs(run_dir)), None)
        if sign is not None and time.time() - sign["heartbeat"] > silent_s:
            text, waiting = describe()
            _write_sign(run_dir, sign | {"sample": {"time": time.time(), "doing": text, "waiting": waiting}})


def _write_sign(run_dir: Path, sign: dict[str, Any]) -> None:
    write_atomically(rank_file(run_dir, sign["rank"]), json.dumps(sign), durable=False)


def _read_sign(path: Path) -> dict[str, Any] | None:
    try:
        return dict(json.loads(path.read_text()))
    except (OSError, ValueError):  # being replaced, or gone: the other files still help
        return None


def _is_own(sign: dict[str, Any]) -> bool:
    return (sign["host"], sign["pid"]) == (socket.gethostname(), os.getpid())


def forget_from(run_dir: Path, size: int) -> None:
    """Remove the heartbeat files of ranks ``size`` and above, after the world size has shrunk."""
    confirm()
    for path in (run_dir / LOGS).glob("rank-*.json"):
        if int(path.stem.removeprefix("rank-")) >= size:
            path.unlink(missing_ok=True)


def signs(run_dir: Path) -> list[dict[str, Any]]:
    """Return every rank's last heartbeat, in rank order."""
    return [sign for path in sorted((run_dir / LOGS).glob("rank-*.json")) if (sign := _read_sign(path))]


def doing(sign: dict[str, Any]) -> str:
    """Describe what a rank was doing at a heartbeat, and at which step."""
    place = f"step {sign['step']}" if "step" in sign else "start"
    return f"{sign['doing']} at {place}"


def unresponsive(run_dir: Path, rank: int, size: int, deadline_s: float) -> list[int]:
    """Return the ranks that caused this rank's timeout: those that are silent, and not waiting themselves.

    If none has been silent for long, return all that are still working: they are too slow.
    """
    now, found = time.time(), {sign["rank"]: sign for sign in signs(run_dir)}
    silence = {
        other: now - found[other]["heartbeat"] if other in found else math.inf
        for other in range(size)
        if other != rank and not _sample(found.get(other, {}), now, deadline_s).get("waiting")
    }
    return [other for other, seconds in silence.items() if seconds > deadline_s / 2] or list(silence)


def _sample(sign: dict[str, Any], now: float, deadline_s: float) -> dict[str, Any]:
    """Return a rank's stack sample if it is recent. A process that is stopped, or holds the GIL, writes no more."""
    sample: dict[str, Any] = sign.get("sample", {})
    return sample if sample and now - sample["time"] < deadline_s / 2 else {}


def last_seen(run_dir: Path, clock: Callable[[], float] = time.time, *, deadline_s: float = math.inf) -> str:
    """Describe what every rank did last, for a timeout error.

    Ranks that are known to be stopped or gone come first, and those that wait for others last. Ties are sorted by
    decreasing time since the last heartbeat.
    """
    seen, found = [], signs(run_dir)
    begun = any(map(_is_own, found))
    for sign in found:
        ago, trouble = clock() - sign["heartbeat"], _trouble(sign) if begun else ""  # else from an earlier attempt
        text = f"rank {sign['rank']} ({sign['host']}, pid {sign['pid']}): {doing(sign)}, {ago:.0f} s ago"
        sample = _sample(sign, clock(), deadline_s)
        if trouble or sample:
            text += f"; {trouble}" if trouble else f"; now {sample['doing']}"
        seen.append((bool(trouble), not sample.get("waiting"), ago, text))
    seen.sort(reverse=True)
    return "\n  ".join(text for *_, text in seen)


def _trouble(sign: dict[str, Any]) -> str:
    """Return why a rank on this machine cannot continue, according to /proc; "" if there is no known reason."""
    if sign["host"] != socket.gethostname() or not Path("/proc/self/stat").exists():
        return ""
    try:
        state = Path("/proc", str(sign["pid"]), "stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return GONE
    return {"T": "that process is stopped (SIGSTOP)", "t": "a debugger holds it", "Z": GONE}.get(state, "")
