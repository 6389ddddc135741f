"""One attempt of a script run: holds the run's lock, starts the launcher, and alone writes status and record.

python -m structlearn.jobs.scripts.supervisor RUN_DIR RANKS NODES PROCESSES SIGNAL_S LAUNCHER ...

To a job it looks like the ranks of any other run: a stop signal stops it, and its exit code is 0, 75 or that of a
failure.
"""

import contextlib
import math
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from structlearn.hpc.code_copy.run_code import update_run_code
from structlearn.hpc.config.halving_rung import ENDED_BY_RUNG, requested_rung
from structlearn.hpc.files.heartbeat import HEARTBEAT_EVERY_S, Heartbeat
from structlearn.hpc.locks.fence import write_fence
from structlearn.hpc.locks.lease import Lease
from structlearn.hpc.reporting.loggers import RunLoggers
from structlearn.hpc.run_folder import RECORD_FILE, STOP_FILE, read_status, try_lock_folder
from structlearn.hpc.run_warnings import remove_warnings, save_warnings
from structlearn.hpc.runtime.console import print_line, print_notice
from structlearn.hpc.runtime.errors import EXIT_STOPPED, ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import ENDED_BY_SIGNAL, StopRequest, end_with_parent
from structlearn.hpc.script.devices import note_device, read_devices
from structlearn.hpc.script.joined_rows import WARNINGS
from structlearn.hpc.script.protocol import ScriptLog, begin_attempt, end_attempt, request_stop
from structlearn.jobs.scripts.launch_file import ScriptLaunch
from structlearn.jobs.scripts.outcome import (
    PAUSED,
    Outcome,
    RankExit,
    clear_exits,
    decide_outcome,
    failure,
    first_unusual_exit,
    has_exited_in_order,
    read_exits,
)
from structlearn.jobs.scripts.process_tree import adopt_orphans, kill_descendants
from structlearn.jobs.scripts.rank_needs import failed_for_rank_variables
from structlearn.jobs.scripts.rank_variables import reserve_master_address
from structlearn.jobs.scripts.script_code import ScriptCode

if TYPE_CHECKING:
    from structlearn.hpc.script.script_record import ScriptRecord

POLL_S: Final = 0.5
KILL_DELAY_S: Final = 5.0
"""Seconds that a launcher gets to end its ranks after one has failed, or after the time for a stop is up."""
EXIT_DELAY_S: Final = 60.0
"""Maximum delay until a file from another node is seen: NFS's default cache time for directories (nfs(5))."""
_WRITING_SHARE: Final = 0.05
"""Largest fraction of its time that the supervisor spends on a growing record."""
_UNRECORDED_SHARE: Final = 0.1
"""Largest fraction of a short attempt's time that the status does not have yet, and a killed supervisor would lose."""


@dataclass(frozen=True)
class Layout:
    """The processes of an attempt.

    Attributes:
        ranks: the number of ranks.
        nodes: the number of machines.
        processes: how often the script is started: once for each rank, or for each node.
        signal_s: `resources.signal_s`.
    """

    ranks: int
    nodes: int
    processes: int
    signal_s: int


class Supervisor:
    """Supervises one attempt. The caller holds the lock of the run's folder."""

    def __init__(self, run_dir: Path, layout: Layout, stop: StopRequest) -> None:
        self._run_dir, self._layout, self._stop = run_dir, layout, stop
        self._launch, self._rung = ScriptLaunch.read(run_dir), requested_rung()
        self._under_halving = self._rung > 0
        if self._rung >= self._launch.epochs > 0:
            self._rung = 0
        last_status = read_status(run_dir)
        self._has_listened = bool(last_status.get("resumes"))
        self._refusal: RunError | None = None
        try:
            ScriptCode(run_dir, self._launch).begin()
        except RunError as error:  # it becomes the attempt's outcome
            self._refusal = error
        clear_exits(run_dir)
        self._log = ScriptLog(run_dir)
        self._complete_last_attempt(last_status)
        self._variables = begin_attempt(run_dir, self._rung)
        self._log.update()
        self._began = time.monotonic()
        self._heartbeat = Heartbeat(run_dir, 0, layout.ranks, {"run_id": run_dir.name, "epochs": self._launch.epochs})
        self._record = self._read_record()
        self._entries = self._record.status_entries()
        self._unread = self._unwritten = False
        self._next_read = self._next_status = self._next_record = 0.0
        self._stop_at = self._kill_at = math.inf
        self._stop_sent = False
        self._saved_in_file = self._log.position
        self._loggers = RunLoggers(self._launch.loggers, run_dir, lambda: self._saved_in_file, self._is_stopping)

    def _complete_last_attempt(self, status: Mapping[str, Any]) -> None:
        """End the attempt of a killed supervisor, and keep the devices that only the record names."""
        if self._log.is_open:
            end_attempt(self._run_dir, status.get("attempt_seconds", 0.0), saved=bool(status.get("saves_itself")))
        record = self._run_dir / RECORD_FILE
        if record.exists() and not read_devices(self._run_dir):
            from structlearn.hpc.files.record_reader import read_recorded_devices  # loads numpy

            for device in read_recorded_devices(record):
                note_device(self._run_dir, device)

    def run(self, launcher: Sequence[str]) -> int:
        """Run the attempt, write how it has ended, and return the exit code."""
        self._write_status("running")
        print_line(f"structlearn: starting {self._launch.command_line()}", sys.stdout)
        with self._loggers:
            self._loggers.start(self._log.position)
            try:
                outcome = self._run_script(launcher, as_rank=self._launch.rank_variables)
                if not self._launch.rank_variables and failed_for_rank_variables(outcome.failure.get("last_lines", ())):
                    outcome = self._rerun_as_rank(launcher)
            except (OSError, RunError) as error:
                outcome = failure(1, "the script was not started", str(error))
            return self._finish(outcome)

    def _run_script(self, launcher: Sequence[str], *, as_rank: bool) -> Outcome:
        if self._refusal:
            raise self._refusal
        with reserve_master_address(self._layout.nodes) as address:
            variables = self._variables | (address if as_rank else {})
            code = self._run_launcher(launcher, os.environ | variables)
        return self._decide(launcher, code)

    def _rerun_as_rank(self, launcher: Sequence[str]) -> Outcome:
        """Start the script again with a launcher's variables. Later attempts keep them, unless it fails again."""
        if self._is_stopping():
            return Outcome("stopped", EXIT_STOPPED, ENDED_BY_SIGNAL)
        print_notice(
            "the script seems to have failed for lack of RANK and a launcher's other variables, so it starts again "
            "with them; `launcher: torchrun` sets them from the start"
        )
        replace(self._launch, rank_variables=True).write(self._run_dir)  # the guard reads it
        clear_exits(self._run_dir)
        self._variables, self._began = begin_attempt(self._run_dir, self._rung), time.monotonic()
        self._kill_at = math.inf
        outcome = self._run_script(launcher, as_rank=True)
        if outcome.state == "failed":
            self._launch.write(self._run_dir)
        return outcome

    def _run_launcher(self, words: Sequence[str], env: Mapping[str, str]) -> int:
        """Start the launcher, follow the run until it exits, and return its exit code."""
        adopt_orphans()
        here, is_srun = os.getpid(), words[0] == "srun"
        # A killed srun has its step cancelled. A guard must survive this process, to end the processes below it.
        bind = (lambda: end_with_parent(here)) if is_srun else None
        child = subprocess.Popen(words, env=env, preexec_fn=bind, start_new_session=not is_srun)  # noqa: PLW1509 - prctl
        try:
            while time.monotonic() < self._kill_at:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    return child.wait(POLL_S)
                self._follow_log()
                if self._should_stop() and not self._stop_sent:
                    self._send_stop(child)
            if is_srun:
                child.terminate()  # it then kills its tasks on all nodes
                with contextlib.suppress(subprocess.TimeoutExpired):
                    child.wait(KILL_DELAY_S)
            return -signal.SIGKILL
        finally:
            kill_descendants(spare=self._loggers.pids)
            child.kill()
            child.poll()

    def _should_stop(self) -> bool:
        """Return whether the script has to be stopped. If a rank has failed, schedule the end of the others."""
        now = time.monotonic()
        if (first := first_unusual_exit(read_exits(self._run_dir))) and not first.interrupted:
            reason = self._log.stop_reason(first.code)
            if reason == ENDED_BY_RUNG and not self._log.listening:  # rank 0 has left on its own
                self._stop_at = now
            elif reason:  # the others may still be saving
                self._stop_at = min(self._stop_at, now + self._layout.signal_s / 2)
            else:
                self._kill_at = min(self._kill_at, now + KILL_DELAY_S)
        return self._is_stopping() or now >= self._stop_at

    def _is_stopping(self) -> bool:
        return self._stop.requested or (self._run_dir / STOP_FILE).exists()

    def _send_stop(self, child: subprocess.Popen[bytes]) -> None:
        """Ask the guards to stop the script. srun passes the signal on, and other nodes may see the file late."""
        with contextlib.suppress(OSError):
            request_stop(self._run_dir)
        child.send_signal(signal.SIGUSR2)
        self._stop_sent = True
        self._kill_at = min(self._kill_at, time.monotonic() + self._layout.signal_s + KILL_DELAY_S)

    def _read_record(self, last_epoch: int = 0) -> "ScriptRecord":
        from structlearn.hpc.script.script_record import ScriptRecord  # loads h5py

        return ScriptRecord(self._log, self._launch.monitor, self._launch.mode, last_epoch, self._launch.answer)

    def _follow_log(self) -> None:
        """Read what the script has logged, and write status and record when they are due."""
        began = time.monotonic()
        self._unread |= self._log.update()
        changed = self._unread and began >= self._next_read
        if changed:
            self._record, self._unread, self._unwritten = self._read_record(), False, True
            self._entries = self._record.status_entries() | self._estimate_time_left()
        with contextlib.suppress(OSError):  # a briefly full disk must not end the script
            if changed or began >= self._next_status:
                self._next_status = began + min(HEARTBEAT_EVERY_S, _UNRECORDED_SHARE * (began - self._began))
                self._write_status("running")
            if self._unwritten and began >= self._next_record:
                self._next_record = began + HEARTBEAT_EVERY_S
                self._write_record("running")
        if changed:
            self._next_read = began + (time.monotonic() - began) / _WRITING_SHARE

    def _estimate_time_left(self) -> dict[str, float]:
        """Return `seconds_left` of the status, from the time that the script has logged for its epochs so far."""
        epochs = self._record.epochs
        if not epochs or not 0 < epochs[-1]["epoch"] <= self._launch.epochs:
            return {}
        last = epochs[-1]
        since = epochs[0] if len(epochs) > 1 else {"epoch": 0, "seconds": 0.0}  # the first includes the start-up
        pace = (last["seconds"] - since["seconds"]) / (last["epoch"] - since["epoch"])
        return {"seconds_left": pace * (self._launch.epochs - last["epoch"])}

    def _decide(self, launcher: Sequence[str], code: int) -> Outcome:
        exits = self._wait_for_exits(EXIT_DELAY_S if code == 0 and self._layout.nodes > 1 else 0.0)
        self._log.update()
        stopping = self._is_stopping() or abs(code) % 128 in {signal.SIGUSR1, signal.SIGUSR2}
        outcome = decide_outcome(exits, self._layout.processes, self._log, stopping=stopping)
        if outcome is None:
            code = code if code >= 0 else 128 - code
            who = "srun" if launcher[0] == "srun" else "the launcher"
            return failure(code or 1, f"{who} ended with code {code} before the script did; structlearn logs says more")
        return outcome

    def _wait_for_exits(self, patience_s: float) -> list[RankExit]:
        until = time.monotonic() + patience_s
        while len(exits := read_exits(self._run_dir)) < self._layout.processes:
            if time.monotonic() >= until or self._is_stopping():
                break
            time.sleep(POLL_S)
        return exits

    def _finish(self, outcome: Outcome) -> int:
        self._end_attempt(outcome)
        reached = (row["epoch"] for row in self._log.tables()[0] if row["epoch"] >= self._rung)
        self._record = self._read_record(next(reached, 0) if outcome is PAUSED else 0)
        self._entries = self._record.status_entries()
        if self._under_halving and (outcome is PAUSED or outcome.state == "done"):
            outcome = self._lacking_metric() or outcome
        self._unread = False
        self._write_record(outcome.state, outcome.ended_by)
        ending: dict[str, Any] = {"ended_by": outcome.ended_by} if outcome.ended_by else dict(outcome.failure)
        if outcome.state == "done" and not self._record.epochs:
            ending |= {"epoch": self._launch.epochs}
        if not self._log.listening and any(each.code == EXIT_STOPPED for each in read_exits(self._run_dir)):
            ending |= {"saves_itself": True}
        self._write_status(outcome.state, **ending)
        told = {"done": "done", "stopped": "paused at its rung" if outcome is PAUSED else "stopped"}
        print_line(f"structlearn: {told.get(outcome.state) or outcome.failure['error']}", sys.stdout)
        return outcome.code

    def _end_attempt(self, outcome: Outcome) -> None:
        """Note how the attempt has ended, and warn of what had to be assumed in joining it with the others."""
        exits = read_exits(self._run_dir)
        seconds = max((each.seconds for each in exits), default=time.monotonic() - self._began)
        planned_epochs = self._launch.epochs if outcome.state == "done" else 0
        self._log.update()
        end_attempt(self._run_dir, seconds, saved=has_exited_in_order(exits, self._log), planned_epochs=planned_epochs)
        self._log.update()
        warnings = self._log.joined.warnings
        remove_warnings(self._run_dir, set(WARNINGS).difference(warnings))
        save_warnings(self._run_dir, warnings, "run")
        save_warnings(self._run_dir, warnings, "notes")  # a paper's appendix lists notes, and only counts warnings

    def _lacking_metric(self) -> Outcome | None:
        """Return a failure if the script has not logged the score that halving compares."""
        monitor = self._launch.monitor
        if any(monitor in row for row in self._record.epochs):
            return None
        names = ", ".join(self._record.series())
        advice = f"it has logged {names}; check sweep.halving.metric and from_epochs" if names else "it logs nothing"
        summary = f"halving needs structlearn.job().log(epoch=..., {monitor}=...) from the script"
        return failure(ConfigError.exit_code, summary, advice)

    def _write_status(self, state: str, **more: Any) -> None:
        known = {"heartbeat": time.time(), "epoch": 0, "resumes": self._has_listened or self._log.listening}
        more["attempt_seconds"] = round(time.monotonic() - self._began, 3)
        if code := update_run_code(self._run_dir):
            more["code_checksum"] = code.checksum
        self._heartbeat.write_status(state, **known | self._entries | more)

    def _write_record(self, state: str, ended_by: str = "") -> None:
        run_dir = self._run_dir
        self._record.write(run_dir, run_id=run_dir.name, world_size=self._layout.ranks, state=state, ended_by=ended_by)
        self._unwritten = False
        if not self._unread:  # loggers need not wait for the checkpoints of a script that writes none
            self._saved_in_file = self._log.saved_position or self._log.position


def _exit_if_replaced(run_dir: Path, lease: Lease) -> None:
    if not lease.is_still_held():
        print_notice(f"{run_dir}: another process has taken this folder; this one ends")
        os._exit(1)


def main(arguments: Sequence[str]) -> int:
    """Supervise one attempt, and return its exit code."""
    run_dir, layout = Path(arguments[0]), Layout(*map(int, arguments[1:5]))
    with StopRequest(last=True) as stop, try_lock_folder(run_dir) as lease:
        if lease is None:
            print_notice(f"{run_dir}: another process is running in this folder")
            return 1
        if read_status(run_dir).get("state") == "done":
            return 0
        with write_fence(lambda: _exit_if_replaced(run_dir, lease)):
            return Supervisor(run_dir, layout, stop).run(arguments[5:])


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except OSError as error:
        sys.exit(f"structlearn: the run's folder cannot be used: {error}")
