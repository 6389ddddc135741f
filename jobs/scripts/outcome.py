"""Decide how an attempt of a script has ended.

That follows from what it has told its log, and from the exits of its ranks, which are small files in the run's folder.
A launcher's exit code cannot tell: srun reports the highest code of its tasks, and torchrun turns every code into 1.
"""

import contextlib
import json
import shutil
import signal
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Final, Literal

from structlearn.arguments.stored_json import from_json, to_json
from structlearn.hpc.config.halving_rung import ENDED_BY_RUNG
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import LOGS_DIR
from structlearn.hpc.runtime.errors import EXIT_STOPPED
from structlearn.hpc.runtime.stop_signals import ENDED_BY_SIGNAL
from structlearn.hpc.script.protocol import ScriptLog

_EXITS_DIR: Final = Path(LOGS_DIR, "exits")
ENDED_BY_REQUEST: Final = "request"
"""``ended_by`` of a script that has asked to be requeued, by exit code 75 or ``job.exit()``."""
_OUT_OF_MEMORY_ADVICE: Final = "if it ran out of memory (dmesg or sacct shows that), raise resources.mem_gb"
_MAX_QUOTED: Final = 200
_FIRST_SHELL_CODE: Final = 126
"""From this exit code on, a shell reports that its command could not start, or that a signal has ended it."""


@dataclass(frozen=True)
class RankExit:
    """The exit of one process of a script.

    Attributes:
        rank: its rank, or the index of its node if the script starts its own ranks.
        code: its exit code; the negated number of a fatal signal.
        time: Unix time of the exit.
        interrupted: whether it may have exited because the run was being stopped, whatever its code.
        lines: the last lines of its output.
        seconds: how long it has run.
    """

    rank: Annotated[int, "rank"]
    code: Annotated[int, "code"]
    time: Annotated[float, "time"]
    interrupted: Annotated[bool, "interrupted"]
    lines: Annotated[list[str], "lines"]
    seconds: Annotated[float, "seconds"] = 0.0

    def write(self, run_dir: Path) -> None:
        """Write the file of this rank. Raises OSError."""
        write_atomically(run_dir / _EXITS_DIR / f"{self.rank}.json", json.dumps(to_json(self)), durable=False)


def clear_exits(run_dir: Path) -> None:
    """Remove the files of the previous attempt."""
    shutil.rmtree(run_dir / _EXITS_DIR, ignore_errors=True)
    (run_dir / _EXITS_DIR).mkdir(parents=True, exist_ok=True)


def read_exits(run_dir: Path) -> list[RankExit]:
    """Return the exits so far, earliest first."""
    found = []
    for path in (run_dir / _EXITS_DIR).glob("[0-9]*.json"):
        with contextlib.suppress(OSError, ValueError):
            found.append(from_json(RankExit, json.loads(path.read_bytes())))
    return sorted(found, key=lambda each: each.time)


@dataclass(frozen=True)
class Outcome:
    """How an attempt has ended.

    Attributes:
        state: the run's state.
        code: the supervisor's exit code.
        ended_by: why it is done or has stopped.
        failure: for a failed one, its entries of the status.
    """

    state: Literal["done", "stopped", "failed"]
    code: int
    ended_by: str = ""
    failure: dict[str, Any] = field(default_factory=dict)


PAUSED: Final = Outcome("stopped", 0, ENDED_BY_RUNG)


def failure(code: int, summary: str, detail: str = "", lines: Sequence[str] = (), *, raised: bool = False) -> Outcome:
    """Return the outcome of a failed attempt.

    Jobs compare `reason` to notice that a run always fails alike. It has no output of the script, which may differ
    each time.
    """
    error = f"{summary}: {detail[:_MAX_QUOTED]}" if detail else summary
    entries = {"error": error, "reason": summary, "exit_code": code, "raised": raised, "last_lines": list(lines)}
    return Outcome("failed", code, failure=entries)


def first_unusual_exit(exits: Sequence[RankExit]) -> RankExit | None:
    """Return the first exit other than a normal end. Those after it are usually its consequences."""
    return next((each for each in exits if each.code or each.interrupted), None)


def decide_outcome(exits: Sequence[RankExit], expected: int, log: ScriptLog, *, stopping: bool) -> Outcome | None:
    """Return the outcome of an attempt; None if processes have vanished without an exit.

    Args:
        exits: the exits, earliest first.
        expected: the number of processes that were to start.
        log: the script's log, read to its end.
        stopping: whether the attempt was asked to stop.
    """
    first = first_unusual_exit(exits)
    reason = log.stop_reason(first.code if first else 0)
    if reason == ENDED_BY_RUNG:
        return PAUSED
    if first and not first.interrupted and not reason:
        return _crash(first, expected)
    if reason and not (first.interrupted if first else stopping):
        return Outcome("stopped", EXIT_STOPPED, ENDED_BY_REQUEST)
    if first or reason or (stopping and len(exits) < expected):
        return Outcome("stopped", EXIT_STOPPED, ENDED_BY_SIGNAL)
    return Outcome("done", 0, "exit") if len(exits) == expected else None


def has_exited_in_order(exits: Sequence[RankExit], log: ScriptLog) -> bool:
    """Return whether a script has ended by itself and without an error, so that it could save its work."""
    first = first_unusual_exit(exits)
    code = first.code if first else 0
    return bool(exits) and (code == 0 or bool(log.stop_reason(code)))


def _crash(first: RankExit, processes: int) -> Outcome:
    who = f"rank {first.rank} of the script" if processes > 1 else "the script"
    if first.code > 0:
        summary, last_line = f"{who} exited with code {first.code}", "".join(first.lines[-1:]).strip()
        return failure(first.code, summary, last_line, first.lines, raised=first.code < _FIRST_SHELL_CODE)
    detail = _OUT_OF_MEMORY_ADVICE if -first.code == signal.SIGKILL else signal.strsignal(-first.code) or ""
    return failure(128 - first.code, f"{who} was ended by signal {-first.code}", detail, first.lines)
