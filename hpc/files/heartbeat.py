"""Heartbeats: ``status.json`` for the run, and ``logs/rank-0000.json`` for each rank.

A rank that times out reads the files of all ranks, and reports what each did last. While a rank writes no heartbeat, a
thread adds samples of its stack to its file. These distinguish a rank that hangs from those that wait for it.

## Status

`status.json` is one JSON object. It is replaced atomically every 5 s and when `doing` changes, but at most twice a
second on average. Values that do not exist yet are left out.

| key | meaning |
|---|---|
| `state` | `running`, `done`, `stopped` (the same command resumes) or `failed` |
| `run_id`, `world_size`, `code_checksum` | as in the record |
| `communication` | on several ranks: the exchange in words, with its frequency and compression |
| `host`, `pid` | the process of rank 0 |
| `started`, `heartbeat` | Unix time at which this attempt began, and at which the file was written |
| `epochs` | planned epochs, of all levels or sizes; with `steps`, the intervals between evaluations |
| `epoch`, `step`, `seconds` | epochs finished, steps taken, and training time over all attempts |
| `monitor`, `valid_NAME`, `test_NAME` | the monitor, and the metrics of the model selected so far |
| `latest` | the last training loss and monitored value, by name; null if not finite |
| `curves` | the same as up to 24 means over equal parts of the run |
| `rule` | if a sweep has selected the result again: the content of `rule.json` that it has applied |
| `copied_from` | if version 0.4 has made it from a run with another `monitor`: that run's folder |

While it runs:

| key | meaning |
|---|---|
| `doing` | `starting`, `training`, `bringing messages to rest`, `writing a checkpoint` or `evaluating` |
| `steps_planned` | planned steps |
| `total_steps` | the same with the key `steps` or `tokens`; it stays when the run ends |
| `samples_per_second`, `seconds_left` | throughput of all ranks in this attempt, and the estimate; null at first |

At the end it gains the keys of [the summary](#summary), except `run_dir` and `steps`. After a failure it keeps its last
values, with a new `state` and `heartbeat`, and gains `error` and `exit_code`. So does a run that stopped because it
lost a rank. `raised` is then true if its own code has raised the error, or if its script has exited by itself.
A killed process writes nothing: `running` with an old `heartbeat` means that the run is gone.
`structlearn status` shows `starting` if a process holds the folder but has not trained yet.

`logs/rank-0000.json` has `rank`, `pid`, `host`, `heartbeat`, `doing` and the progress of each rank. While one of
several ranks is silent, its file also has a `sample` of its stack, with `time`, `doing` and `waiting`. The error for a
timeout or a killed rank lists all ranks from these files: stopped or dead ones first, waiting ones last.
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

from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.locks.fence import confirm_ownership
from structlearn.hpc.run_folder import LOGS_DIR, STATUS_FILE

HEARTBEAT_EVERY_S: Final = 5.0
STATUS_SPACING_S: Final = 0.5
STATUS_BURST: Final = 8
"""The status is rate-limited to one write per spacing on average, with bursts this long for the pauses of an epoch."""
PROCESS_GONE: Final = "that process is gone"
_WRITE_LOCK: Final = threading.Lock()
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
        self._budget_used_until = 0.0
        """State of the rate limit: the time until which the status writes so far have used up their budget."""

    def is_due(self) -> bool:
        """Return whether the next heartbeat is due. In most steps, this check is the only cost."""
        return time.monotonic() >= self._next

    def beat(self, state: str, doing: str, scores: Callable[[], dict[str, Any]] = dict, **progress: Any) -> None:
        """Write a heartbeat with the run's ``state`` and what this rank is ``doing``.

        With very short epochs, status updates are throttled. The per-rank file is not throttled if there are other
        ranks, because they use it to report where this rank failed. ``scores`` returns further entries of the
        status, and is only called if the status is written.
        """
        clock = time.monotonic()
        throttled = self._budget_used_until - clock > (STATUS_BURST - 1) * STATUS_SPACING_S
        self._next = clock + HEARTBEAT_EVERY_S
        if not throttled:
            self._budget_used_until = max(self._budget_used_until, clock) + STATUS_SPACING_S
        elif self._size == 1:
            return
        now = {"heartbeat": time.time(), "doing": doing, **progress}
        entry = {"rank": self._rank, "pid": self._facts["pid"], "host": self._facts["host"], **now}
        # A briefly full disk must not end training. The next checkpoint reports it if it is still full.
        with contextlib.suppress(OSError):
            with _WRITE_LOCK:
                _write_heartbeat(self._run_dir, entry)
            if self._rank == 0 and not throttled:
                self.write_status(state, **now, **scores())

    def set_fact(self, name: str, value: object) -> None:
        """Add an entry to every later status."""
        self._facts = self._facts | {name: value}

    def write_status(self, state: str, **more: Any) -> None:
        """Replace the run's status."""
        write_atomically(
            self._run_dir / STATUS_FILE, json.dumps({"state": state, **self._facts, **more}, indent=1) + "\n",
            durable=state != "running",
        )  # fmt: skip


def heartbeat_path(run_dir: Path, rank: int) -> Path:
    """Return the path of a rank's heartbeat file."""
    return run_dir / LOGS_DIR / f"rank-{rank:04d}.json"


def write_first_heartbeat(run_dir: Path, rank: int, size: int) -> None:
    """Replace this rank's heartbeat from an earlier attempt. Rank 0 also removes those of surplus ranks."""
    (run_dir / LOGS_DIR).mkdir(exist_ok=True)
    process = {"rank": rank, "pid": os.getpid(), "host": socket.gethostname()}
    _write_heartbeat(run_dir, {**process, "heartbeat": time.time(), "doing": "setting up"})
    if rank == 0:
        remove_heartbeats_from(run_dir, size)


def add_stack_sample(run_dir: Path, rank: int, silent_s: float, describe: Callable[[], tuple[str, bool]]) -> None:
    """Add a stack sample to this process's heartbeat file, if its last heartbeat is older than `silent_s`.

    Args:
        run_dir: the run's folder.
        rank: this process's rank at launch. It changes after a rank failure.
        silent_s: in seconds.
        describe: returns what the process is doing, and whether it is waiting for other ranks.
    """
    with _WRITE_LOCK, contextlib.suppress(OSError):
        beat = _read_heartbeat(heartbeat_path(run_dir, rank))
        if beat is None or not _is_this_process(beat):
            beat = next(filter(_is_this_process, read_heartbeats(run_dir)), None)
        if beat is not None and time.time() - beat["heartbeat"] > silent_s:
            text, waiting = describe()
            _write_heartbeat(run_dir, beat | {"sample": {"time": time.time(), "doing": text, "waiting": waiting}})


def _write_heartbeat(run_dir: Path, beat: dict[str, Any]) -> None:
    write_atomically(heartbeat_path(run_dir, beat["rank"]), json.dumps(beat), durable=False)


def _read_heartbeat(path: Path) -> dict[str, Any] | None:
    try:
        return dict(json.loads(path.read_text()))
    except OSError, ValueError:  # being replaced, or gone: the other files still help
        return None


def _is_this_process(beat: dict[str, Any]) -> bool:
    return (beat["host"], beat["pid"]) == (socket.gethostname(), os.getpid())


def remove_heartbeats_from(run_dir: Path, size: int) -> None:
    """Remove the heartbeat files of ranks ``size`` and above, after the world size has shrunk."""
    confirm_ownership()
    for path in (run_dir / LOGS_DIR).glob("rank-*.json"):
        if int(path.stem.removeprefix("rank-")) >= size:
            path.unlink(missing_ok=True)


def read_heartbeats(run_dir: Path) -> list[dict[str, Any]]:
    """Return every rank's last heartbeat, in rank order."""
    return [beat for path in sorted((run_dir / LOGS_DIR).glob("rank-*.json")) if (beat := _read_heartbeat(path))]


def read_hosts(run_dir: Path, active_within_s: float = math.inf) -> set[str]:
    """Return the hosts of the last attempt, or only those with a recent heartbeat or stack sample."""
    return {beat["host"] for beat in read_heartbeats(run_dir) if _seconds_silent(beat) <= active_within_s}


def have_all_ranks_fallen_silent(run_dir: Path) -> bool:
    """Return whether ranks have written heartbeats, but none has lately written one, or a sample of its stack."""
    shortest = min(map(_seconds_silent, read_heartbeats(run_dir)), default=0.0)
    return shortest > 4 * HEARTBEAT_EVERY_S  # the first sample comes within three


def _seconds_silent(beat: dict[str, Any]) -> float:
    return time.time() - float(beat["sample"]["time"] if "sample" in beat else beat["heartbeat"])


def describe_heartbeat(beat: dict[str, Any]) -> str:
    """Describe what a rank was doing at a heartbeat, and at which step."""
    position = f"step {beat['step']}" if "step" in beat else "start"
    return f"{beat['doing']} at {position}"


def find_unresponsive_ranks(run_dir: Path, rank: int, size: int, deadline_s: float) -> list[int]:
    """Return the ranks that caused this rank's timeout: those that are silent, and not waiting themselves.

    If none has been silent for long, return all that are still working: they are too slow.
    """
    now, found = time.time(), {beat["rank"]: beat for beat in read_heartbeats(run_dir)}
    silence = {
        other: now - found[other]["heartbeat"] if other in found else math.inf
        for other in range(size)
        if other != rank and not _recent_stack_sample(found.get(other, {}), now, deadline_s).get("waiting")
    }
    return [other for other, seconds in silence.items() if seconds > deadline_s / 2] or list(silence)


def _recent_stack_sample(beat: dict[str, Any], now: float, deadline_s: float) -> dict[str, Any]:
    """Return a rank's stack sample if it is recent. A process that is stopped, or holds the GIL, writes no more."""
    sample: dict[str, Any] = beat.get("sample", {})
    return sample if sample and now - sample["time"] < deadline_s / 2 else {}


def describe_last_heartbeats(
    run_dir: Path, clock: Callable[[], float] = time.time, *, deadline_s: float = math.inf
) -> str:
    """Describe what every rank did last, for a timeout error.

    Ranks that are known to be stopped or gone come first, and those that wait for others last. Ties are sorted by
    decreasing time since the last heartbeat.
    """
    seen, found = [], read_heartbeats(run_dir)
    begun = any(map(_is_this_process, found))
    for beat in found:
        ago, trouble = (
            clock() - beat["heartbeat"],
            _process_problem(beat) if begun else "",
        )  # else from an earlier attempt
        text = f"rank {beat['rank']} ({beat['host']}, pid {beat['pid']}): {describe_heartbeat(beat)}, {ago:.0f} s ago"
        sample = _recent_stack_sample(beat, clock(), deadline_s)
        if trouble or sample:
            text += f"; {trouble}" if trouble else f"; now {sample['doing']}"
        seen.append((bool(trouble), not sample.get("waiting"), ago, text))
    seen.sort(reverse=True)
    return "\n  ".join(text for *_, text in seen)


def is_any_process_gone(run_dir: Path) -> bool:
    """Return whether the process of a rank on this machine has ended."""
    return any(_process_problem(beat) == PROCESS_GONE for beat in read_heartbeats(run_dir))


def _process_problem(beat: dict[str, Any]) -> str:
    """Return why a rank on this machine cannot continue, according to /proc; "" if there is no known reason."""
    if beat["host"] != socket.gethostname() or not Path("/proc/self/stat").exists():
        return ""
    try:
        state = Path("/proc", str(beat["pid"]), "stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return PROCESS_GONE
    return {"T": "that process is stopped (SIGSTOP)", "t": "a debugger holds it", "Z": PROCESS_GONE}.get(state, "")
