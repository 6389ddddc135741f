"""The process inside a job that makes its runs one after the other, restarts them, and sets the job's exit code."""

import math
import os
import re
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from structlearn.hpc.config.folder import LOGS, complete, ended, locked, read_status, resumable
from structlearn.hpc.config.rung import VARIABLE, paused_at
from structlearn.hpc.errors import IF_OUT_OF_MEMORY, STOPPED, RunError
from structlearn.hpc.signals import StopRequest
from structlearn.jobs.ranks import worker
from structlearn.jobs.sweep.attempts import Attempt, cancelled, given_up, history, note
from structlearn.jobs.sweep.origin import code_version
from structlearn.jobs.sweep.output import OUTPUT, tail
from structlearn.jobs.sweep.turns import Turns

DONE: Final = 0
FAILED: Final = 1
PAUSE_S: Final = 5.0
"""Seconds before a run that has failed starts again: the cause may be temporary."""
LINGER_S: Final = 60.0
"""Seconds that a run's command may outlive rank 0. If a node was lost, and is back before the scheduler has noticed,
srun waits for its ranks for ever."""
SILENT_S: Final = 1800.0
"""Seconds until the ranks' first heartbeat, at most: all time limits of their own are shorter."""
POLITE_S: Final = 10.0
"""Seconds between asking such a command to end and killing it."""
LETTING_GO_S: Final = 60.0
"""Seconds that a run's folder may stay locked after its ranks have ended; after that, another process trains there."""
LOOK_S: Final = 2.0
"""Seconds between two looks at the folder of a run that trains."""
_UNHEARD: Final = frozenset({128 + signal.SIGUSR1, 128 + signal.SIGUSR2})
"""Exit codes of ranks that a scheduler's stop signal has ended, because they did not handle signals yet."""

Command = Callable[[Path], Sequence[str]]
"""A function that takes a run's folder, and returns the command that starts its ranks and ends when they have ended."""


class Controller:
    """Makes the runs of one job.

    A run is started until it is done, is told to stop, is cancelled, or has failed three times in the same way without
    progress (``hopeless``). A run whose configuration has a mistake (exit code 2) is not started again. The job's other
    runs are made even if one fails.

    Args:
        run_dirs: the folders of the job's runs, with their frozen configurations.
        command: returns the command that starts a run.
        job: the job's name in the scheduler, for the history.
        env: the ranks' environment.
        mine: returns whether a run, given by its folder, still belongs to this job. It may have got a newer job
            meanwhile.
        sound: returns whether this job can start another run. If a node is lost, the job goes back into the queue.
        seconds: time after which ranks are told to stop, and no more runs are started.
        extension: returns how many seconds more the job has got, when that time is over.
        outage: called with the last line of a command that has failed without a word of its ranks. If the scheduler
            was away, it waits for it, and returns True: that start does not count.
        turns: the runs to make, each with the rung at which it pauses; None: `run_dirs`, each to its end.
    """

    def __init__(
        self,
        run_dirs: Sequence[Path],
        command: Command,
        job: str,
        env: dict[str, str] | None = None,
        mine: Callable[[Path], bool] = lambda _: True,
        sound: Callable[[], bool] = lambda: True,
        seconds: float = math.inf,
        *,
        extension: Callable[[], float] = lambda: 0.0,
        outage: Callable[[str], bool] = lambda _: False,
        turns: Turns | None = None,
    ) -> None:
        self._turns = turns or (lambda _: iter([(run_dir, 0) for run_dir in run_dirs]))
        self._command, self._job, self._env = command, job, env
        self._mine, self._sound, self._code = mine, sound, code_version()
        self._until, self._extension, self._outage = time.monotonic() + seconds, extension, outage

    def __call__(self) -> int:
        """Make the runs; return the job's exit code.

        It is 0 if nothing is left to do, 75 if the job was stopped and is to be started again, and 1 if some runs have
        failed.
        """
        codes = []
        with StopRequest() as stop:
            try:
                for run_dir, rung in self._turns(lambda: stop.requested or self._late()):
                    codes.append(self._make(run_dir, rung, stop))
                    if codes[-1] == STOPPED:
                        return STOPPED
            except RunError:
                if stop.requested or self._late():  # while it waited for the sweep's lock
                    return STOPPED
                raise
        return FAILED if FAILED in codes else DONE

    def _make(self, run_dir: Path, rung: int, stop: StopRequest) -> int:
        """Make one run, to its end, its rung or a stop; return 0, 1 or 75."""
        while (end := self._end(run_dir, rung)) is None and not stop.requested and not self._late():
            if not _free(run_dir, stop):
                break  # another process trains there, or a file server still waits for a node that is lost
            attempt = self._attempt(run_dir, rung, stop)
            if attempt is None:
                continue
            note(run_dir, attempt)
            end = self._end(run_dir, rung)
            if attempt.how == "stopped" or (end is None and not self._sound()):
                break
            if end is None:
                _wait(PAUSE_S, stop)
        return STOPPED if end is None else end

    def _late(self) -> bool:
        """Return whether the job's time to train is over."""
        if time.monotonic() >= self._until:
            self._until = time.monotonic() + self._extension()
        return time.monotonic() >= self._until

    def _end(self, run_dir: Path, rung: int) -> int | None:
        """Return the exit code of a run that must not be started (again); else None."""
        past, status = history(run_dir), read_status(run_dir)
        if status.get("state") == "done" or 0 < rung <= paused_at(status):
            return DONE
        if given_up(past):
            return FAILED
        return DONE if cancelled(past) or not self._mine(run_dir) else None

    def _attempt(self, run_dir: Path, rung: int, stop: StopRequest) -> Attempt | None:
        """Start a run, and return how that ended; None if the scheduler was away, and started no ranks."""
        began, output = time.time(), run_dir / LOGS / OUTPUT
        before = output.stat().st_size if output.exists() else 0
        env = {**(os.environ if self._env is None else self._env), VARIABLE: str(rung)}
        step = Step(run_dir, began, self._command(run_dir), env)
        code = step.wait(stop, self._late)
        asked, said = step.told or stop.requested, tail(output, before)
        silent = read_status(run_dir).get("heartbeat", 0) < began
        if silent and not asked and code not in _UNHEARD and self._outage(said):
            return None
        how, reason = outcome(run_dir, began, code, asked=asked, said=said)
        return Attempt(
            self._job, began, time.time(), code, how, reason, newest(run_dir), self._code, socket.gethostname()
        )


class Step:
    """The running command that starts a run's ranks.

    Args:
        run_dir: the run's folder.
        began: seconds since 1970, before now.
        line: the command.
        env: the command's environment.
    """

    def __init__(self, run_dir: Path, began: float, line: Sequence[str], env: dict[str, str] | None) -> None:
        self._run_dir, self._began, self.told, self._seen = run_dir, began, False, False
        output = run_dir / LOGS / OUTPUT
        output.parent.mkdir(exist_ok=True)
        with output.open("ab") as file:
            self._child = worker.start(line, env, file, bound=True)

    def wait(self, stop: StopRequest, late: Callable[[], bool] = lambda: False) -> int:
        """Return the command's exit code.

        The ranks are told to stop if this process is, if the job's time is over (`late`), or if the run is cancelled.
        """
        look, over = 0.0, None
        while True:
            try:
                code = self._child.wait(timeout=0.5)
            except subprocess.TimeoutExpired:
                if not self.told and (stop.requested or late()):
                    self._tell()
                if (now := time.monotonic()) < look:
                    continue
                look = now + LOOK_S
                if cancelled(history(self._run_dir)):
                    self._tell()
                over = (over or now) if self._over() else None
                if over is not None and now - over > LINGER_S:
                    self._end()
            else:
                return code if code >= 0 else 128 - code

    def _tell(self) -> None:
        if not self.told:
            self._child.send_signal(signal.SIGUSR1)
            self.told = True

    def _over(self) -> bool:
        """Return whether the ranks have ended, by their status or this machine's processes, or have never started."""
        status = read_status(self._run_dir)
        fresh = status.get("heartbeat", 0) >= self._began
        if fresh and status.get("state") in {"done", "failed", "stopped"}:
            return True
        named = fresh and status.get("host") == socket.gethostname() and Path("/proc", str(status.get("pid"))).exists()
        here = named or rank_here(self._run_dir)
        self._seen = self._seen or here
        if self._seen:  # ranks that were never seen may be in another container
            return not here
        return not fresh and time.time() - self._began > SILENT_S

    def _end(self) -> None:
        """Ask the command to end, then kill it."""
        self._child.send_signal(signal.SIGTERM)
        try:
            self._child.wait(timeout=POLITE_S)
        except subprocess.TimeoutExpired:
            self._child.send_signal(signal.SIGKILL)


def outcome(run_dir: Path, began: float, code: int, *, asked: bool, said: str = "") -> tuple[str, str]:
    """Return (how a start ended: done, paused, stopped or failed; the reason), by the ranks' status or the exit code.

    If the ranks could not write their status (killed, out of memory), this function writes what is known, and `said`,
    the last line of their output.
    """
    status = read_status(run_dir)
    fresh = status.get("heartbeat", 0) >= began
    if fresh and status.get("state") == "done":
        return "done", ""
    if fresh and "exit_code" in status:  # a failure that the ranks have reported themselves
        return ("stopped" if asked else "failed"), str(status.get("error", "")).partition("\n")[0]
    if fresh and status.get("state") == "stopped":
        return "paused" if paused_at(status) else "stopped", ""
    taken = locked(run_dir)  # by another process, which owns the status
    if asked or code in _UNHEARD:
        if not taken:
            ended(run_dir, "stopped", "stopped while the ranks were starting", STOPPED)
        return "stopped", ""
    reason = f"the ranks ended with code {code}: {said or 'they were killed, or had no memory left'}"
    if code == 128 + signal.SIGKILL or re.search(r"oom.kill|out.of.memory", said, re.IGNORECASE):
        reason += f". {IF_OUT_OF_MEMORY}"
    if not taken:
        ended(run_dir, "stopped" if resumable(run_dir) else "failed", reason, code or FAILED)
    return "failed", reason


def _free(run_dir: Path, stop: StopRequest) -> bool:
    """Return whether a run's folder is free. Ranks that were killed need a moment to release it."""
    until = time.monotonic() + LETTING_GO_S
    while locked(run_dir):
        if time.monotonic() > until or stop.requested:
            return False
        time.sleep(0.2)
    return True


def rank_here(run_dir: Path) -> bool:
    """Return whether a rank of a run is alive on this machine, even if it has sent no heartbeat yet."""
    # A rank that was started before an upgrade may have the second name.
    words = [b"\0".join((b"-m", name, os.fsencode(run_dir), b"")) for name in (b"structlearn.hpc.rank", b"hpc.rank")]
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            line = path.read_bytes()
        except OSError:  # it has ended
            continue
        if line.partition(b"\0")[2].startswith(tuple(words)):  # srun's command line has them, too, but later
            return True
    return False


def newest(run_dir: Path) -> str:
    """Return the name of the newest complete checkpoint; empty if there is none."""
    return max((path.name for path in complete(run_dir)), default="")


def _wait(seconds: float, stop: StopRequest) -> None:
    until = time.monotonic() + seconds
    while time.monotonic() < until and not stop.requested:
        time.sleep(0.1)
