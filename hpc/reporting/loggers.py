"""Start and stop the processes that copy a run's record to TensorBoard or Weights & Biases while it trains.

Each logger is a process of its own, ``analysis/exports/follow.py``, which reads the record whenever it is replaced.
So the tags are those of ``report --export``, a training step does nothing for a logger, and no library can block,
prompt, print or install a signal handler in a rank. Rejected: a thread, which cannot be ended when it hangs.

The messages are lines of JSON on the logger's standard input:

1. its options and paths, the position that this attempt resumes from, and which record an earlier attempt has left;
2. ``{"saved": POSITION}``, whenever a checkpoint covers more of the run;
3. ``{"ended": BOOL}``, false after an error, and then the end of the file.

It answers with ``{"notice": TEXT}`` for the user, and with ``{"error": TEXT}`` before it fails. This module imports
neither torch nor MPI.
"""

import json
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Self

from structlearn.hpc.config.sections.loggers import missing_library_warnings
from structlearn.hpc.run_folder import LOGS_DIR, RECORD_FILE, OutputLog
from structlearn.hpc.runtime.console import print_line
from structlearn.hpc.runtime.stop_signals import STOP_SIGNALS

FINISH_TIMEOUT_S: Final = 60.0
"""Longest wait for the loggers at the end of a run."""
STOP_TIMEOUT_S: Final = 10.0
"""The same after a stop signal or an error. The next attempt writes what is missing."""
_POLL_S: Final = 0.1
_CHECKPOINT_POLL_S: Final = 2.0
_COMMAND: Final = (sys.executable, "-P", "-m", "structlearn.analysis.exports.follow")

Position = dict[str, int]
"""The last `epoch` of a part of a run, and its last `step` unless that is the epoch's last."""


class RunLoggers:
    """The loggers of one attempt of a run. Leaving the context waits for them, for a limited time, and never raises.

    Args:
        loggers: the entries of the section ``loggers``, as plain values.
        run_dir: the run's folder.
        saved: returns the position up to which no later attempt will repeat the run. Other threads call it.
        is_stopping: returns whether the run was asked to stop.
        timeout_s: a further limit of the wait at the end, for example because other ranks wait meanwhile.
    """

    def __init__(
        self,
        loggers: Iterable[dict[str, Any]],
        run_dir: Path,
        saved: Callable[[], Position],
        is_stopping: Callable[[], bool],
        timeout_s: float = FINISH_TIMEOUT_S,
    ) -> None:
        self._waiting, self._run_dir = tuple(loggers), run_dir.absolute()
        self._saved, self._is_stopping = saved, is_stopping
        self._timeout_s = min(timeout_s, FINISH_TIMEOUT_S)
        self._processes: list[_LoggerProcess] = []

    def start(self, resumed_at: Position) -> None:
        """Start the loggers, unless they run already, before the attempt writes its first record."""
        loggers, self._waiting = self._waiting, ()
        missing = missing_library_warnings(logger["name"] for logger in loggers)
        for logger in loggers:
            if warning := missing.get(logger["name"]):
                _warn(self._run_dir, warning)
            else:
                self._processes.append(_LoggerProcess(logger, self._run_dir, resumed_at, self._saved))

    @property
    def pids(self) -> set[int]:
        """The ids of the loggers' processes."""
        return {each.process.pid for each in self._processes if each.process is not None}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        began = time.monotonic()
        for process in self._processes:
            process.request_end(ended=error_type is None)
        while any(process.is_alive for process in self._processes):
            in_a_hurry = error_type is not None or self._is_stopping()
            if time.monotonic() - began > min(self._timeout_s, STOP_TIMEOUT_S if in_a_hurry else FINISH_TIMEOUT_S):
                break
            time.sleep(_POLL_S / 5)
        for process in self._processes:
            process.kill_if_alive(time.monotonic() - began)


class _LoggerProcess:
    """One logger's process, and the thread that talks to it."""

    def __init__(
        self, options: dict[str, Any], run_dir: Path, resumed_at: Position, saved: Callable[[], Position]
    ) -> None:
        self._name, self._run_dir, self._saved = options["name"], run_dir, saved
        self._log_file = run_dir / LOGS_DIR / f"{self._name}.log"
        self._header: dict[str, Any] = {
            "options": options,
            "record": str(run_dir / RECORD_FILE),
            "folder": str(run_dir / self._name),
            "saved": resumed_at,
            "stale_mtime_ns": None,
        }
        with suppress(OSError):
            self._header["stale_mtime_ns"] = (run_dir / RECORD_FILE).stat().st_mtime_ns
        self.process: subprocess.Popen[bytes] | None = None
        self._last_message: dict[str, bool] | None = None
        self._has_reported = False
        self._thread = threading.Thread(target=self._run, name=f"logger {self._name}", daemon=True)
        # The process inherits this mask: a signal to the whole job must not end it before it has the last epoch.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        try:
            with self._log_file.open("ab") as log:
                self.process = subprocess.Popen(
                    _COMMAND, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log,
                    start_new_session=True,
                )  # fmt: skip
            self._thread.start()
        except (OSError, RuntimeError) as error:  # no room for a file, a process or a thread
            self._report_failure(f"cannot start ({error})")
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    @property
    def is_alive(self) -> bool:
        return self._thread.is_alive()

    def request_end(self, *, ended: bool) -> None:
        self._last_message = {"ended": ended}

    def kill_if_alive(self, waited_s: float) -> None:
        if self.process is not None:
            if self.is_alive:
                self._report_failure(f"did not finish within {waited_s:.0f} s")
            self.process.kill()
        if self.is_alive:
            self._thread.join(1.0)

    def _run(self) -> None:
        assert self.process is not None
        try:
            with self.process:
                reason = self._converse(self.process)
            if self.process.returncode or reason:
                self._report_failure(f"failed ({reason or f'exit code {self.process.returncode}'})")
        except Exception as error:  # noqa: BLE001 - whatever it is, training continues
            self._report_failure(f"failed ({error})")

    def _converse(self, process: subprocess.Popen[bytes]) -> str:
        """Send the messages, and show the logger's notices, until it exits. Return its error, if it names one."""
        assert process.stdin is not None
        assert process.stdout is not None
        requests, saved, next_poll, error = process.stdin, self._header["saved"], 0.0, ""

        def send(message: dict[str, Any]) -> None:
            with suppress(BrokenPipeError):  # its exit code says why
                requests.write(f"{json.dumps(message)}\n".encode())

        replies = select.poll()  # `select` takes no descriptor above 1,023
        replies.register(process.stdout, select.POLLIN)
        send(self._header)
        while True:
            last_message = self._last_message
            if not requests.closed and (last_message or time.monotonic() >= next_poll):
                next_poll, before, saved = time.monotonic() + _CHECKPOINT_POLL_S, saved, self._saved()
                if saved != before:
                    send({"saved": saved})
                if last_message:
                    send(last_message)
                    requests.close()
            if replies.poll(1000 * _POLL_S):
                if not (line := process.stdout.readline()):
                    return error
                reply = json.loads(line)
                error = reply.get("error", error)
                if "notice" in reply:
                    _warn(self._run_dir, f"loggers: {self._name} {reply['notice']}")

    def _report_failure(self, what: str) -> None:
        if not self._has_reported:
            self._has_reported = True
            _warn(
                self._run_dir,
                f"loggers: {self._name} {what}. Training is not affected, and structlearn report --export "
                f"{self._name} writes all curves; details may be in {self._log_file}",
            )


def _warn(run_dir: Path, text: str) -> None:
    for out in (sys.stderr, OutputLog.unless_captured(run_dir)):
        print_line(f"structlearn: {text}", out)
