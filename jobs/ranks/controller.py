"""The loop inside a job: trains its runs one after another, restarts them after failures, and sets the exit code."""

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
"""Seconds to wait before restarting a failed run, in case the cause is temporary."""
LINGER_S: Final = 60.0
"""Seconds that a run's launcher may outlive rank 0. If a node fails and returns before the scheduler notices, srun
waits for its ranks forever.
"""
SILENT_S: Final = 1800.0
"""Timeout for the ranks' first heartbeat. All of their own timeouts are shorter."""
POLITE_S: Final = 10.0
"""Seconds between SIGTERM and SIGKILL for a launcher that does not exit."""
LETTING_GO_S: Final = 60.0
"""Seconds that a run's folder may stay locked after its ranks exit. After that, another process is using it."""
LOOK_S: Final = 2.0
"""Seconds between two polls of the folder of a training run."""
_UNHEARD: Final = frozenset({128 + signal.SIGUSR1, 128 + signal.SIGUSR2})
"""Exit codes of ranks that a scheduler's stop signal killed before they had installed their signal handlers."""

Command = Callable[[Path], Sequence[str]]
"""Maps a run's folder to the command that launches its ranks and waits for them."""


class Controller:
    """Trains the runs of one job.

    A run is restarted until it is done, stopped or cancelled, or has failed three times identically without progress
    (``failed_repeatedly``). A run with an invalid configuration (exit code 2) is not restarted. If one run fails, the
    job continues with the others.

    Args:
        run_dirs: the folders of the job's runs, with their frozen configurations.
        command: returns the command that launches a run.
        job: the job's name in the scheduler, for the attempt log.
        env: the ranks' environment.
        owns_run: returns whether a run folder still belongs to this job, and has not been given to a newer one.
        is_healthy: returns whether this job can launch another run. If a node is lost, the job is requeued.
        seconds: the time after which ranks are signalled to stop, and no more runs are launched.
        extension: called when that time is up; returns the extra seconds that the job has been granted since.
        outage: called with the last output line of a command that failed before its ranks wrote a heartbeat. If the
            scheduler was down, it waits for it and returns True, and the attempt does not count.
        run_queue: yields the runs to train, each with the rung at which it pauses; None trains `run_dirs` to the end.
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
        """Train the runs; return the job's exit code.

        The code is 0 if nothing is left to do, 75 if the job was stopped and should be restarted, and 1 if any run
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
        """Train one run until it finishes, reaches its rung or is stopped; return 0, 1 or 75."""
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
        """Return whether the job's training time is up."""
        if time.monotonic() >= self._until:
            self._until = time.monotonic() + self._extension()
        return time.monotonic() >= self._until

    def _end(self, run_dir: Path, rung: int) -> int | None:
        """Return the exit code of a run that must not be launched (again); None if it may be."""
        past, status = history(run_dir), read_status(run_dir)
        if status.get("state") == "done" or 0 < rung <= paused_at(status):
            return DONE
        if given_up(past):
            return FAILED
        return DONE if cancelled(past) or not self._mine(run_dir) else None

    def _attempt(self, run_dir: Path, rung: int, stop: StopRequest) -> Attempt | None:
        """Launch a run once, and return the outcome; None if the scheduler was down and started no ranks."""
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
    """The subprocess that launches a run's ranks and waits for them.

    Args:
        run_dir: the run's folder.
        began: Unix time at which the attempt began.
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
        """Wait for the command, and return its exit code.

        The ranks are signalled to stop if this process is, if the job's time is up (`late`), or if the run is
        cancelled.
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
        """Return whether the ranks have exited or never started, from their status and the local processes."""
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
        """Send SIGTERM to the command, and SIGKILL if it does not exit."""
        self._child.send_signal(signal.SIGTERM)
        try:
            self._child.wait(timeout=POLITE_S)
        except subprocess.TimeoutExpired:
            self._child.send_signal(signal.SIGKILL)


def outcome(run_dir: Path, began: float, code: int, *, asked: bool, said: str = "") -> tuple[str, str]:
    """Return (how an attempt ended: done, paused, stopped or failed; the reason), from the status or the exit code.

    If the ranks could not write their status (killed, out of memory), this function writes it for them, including
    `last_output`, the last line that they printed.
    """
    status = read_status(run_dir)
    fresh = status.get("heartbeat", 0) >= began
    if fresh and status.get("state") == "done":
        return "done", ""
    if fresh and "exit_code" in status:  # the ranks reported the failure themselves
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
    """Wait until a run's folder is unlocked, and return whether it is. Killed ranks take a moment to release it."""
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
        if line.partition(b"\0")[2].startswith(tuple(words)):  # srun's command line contains them too, but later
            return True
    return False


def newest(run_dir: Path) -> str:
    """Return the name of the newest complete checkpoint; empty if there is none."""
    return max((path.name for path in complete(run_dir)), default="")


def _wait(seconds: float, stop: StopRequest) -> None:
    until = time.monotonic() + seconds
    while time.monotonic() < until and not stop.requested:
        time.sleep(0.1)
