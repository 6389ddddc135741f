"""The loop inside a job, which trains its runs one after another.

It restarts them after failures, and sets the exit code. Requeueing a script has a limit, because it may start from the
beginning each time and so never finish.
"""

import math
import os
import re
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from structlearn.arguments.secrets import hide_environment_secrets
from structlearn.hpc.code_copy.run_code import prepare_attempt
from structlearn.hpc.config.halving_rung import RUNG_VARIABLE, paused_epoch
from structlearn.hpc.files.heartbeat import read_hosts
from structlearn.hpc.run_folder import (
    CAPTURED_VARIABLE,
    LOGS_DIR,
    OUTPUT_LOG,
    OutputLog,
    complete_checkpoints,
    is_locked,
    is_resumable,
    read_status,
    wait_for_unlock,
    write_final_status,
)
from structlearn.hpc.runtime.console import format_count, print_notice
from structlearn.hpc.runtime.errors import EXIT_STOPPED, OUT_OF_MEMORY_ADVICE, RunError
from structlearn.hpc.runtime.stop_signals import ENDED_BY_SIGNAL, StopRequest
from structlearn.jobs.ranks import fork_server
from structlearn.jobs.scripts.launch_file import ScriptLaunch, is_script_run
from structlearn.jobs.scripts.outcome import ENDED_BY_REQUEST
from structlearn.jobs.sweep.planning.drop_models import drop_trial_models
from structlearn.jobs.sweep.planning.run_queue import RunQueue
from structlearn.jobs.sweep.planning.shared_beginnings import name_shorter_runs
from structlearn.jobs.sweep.state.attempts import (
    CONFIG_ERROR_CODE,
    RETRIED,
    Attempt,
    append_attempt,
    has_given_up,
    is_cancelled,
    read_attempts,
)
from structlearn.jobs.sweep.state.disk_room import (
    EXIT_DISK_FULL,
    is_disk_full_error,
    report_full_disk,
    reserve_room,
    stop_if_disk_is_full,
)
from structlearn.jobs.sweep.state.log_tail import read_last_line
from structlearn.jobs.sweep.state.provenance import code_version
from structlearn.jobs.sweep.state.restarts import pass_over_if_purged
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

DONE: Final = 0
FAILED: Final = 1
DEFERRED: Final = 76
"""The job has too little time left for its next run, and should be requeued once its other runs have ended."""
DURATION_MARGIN: Final = 1.1
"""A run that cannot be saved begins only if the job has this many times as long left as similar runs have taken."""
RESTART_DELAY_S: Final = 5.0
"""Seconds to wait before restarting a failed run, in case the cause is temporary."""
LINGER_S: Final = 60.0
"""Seconds that a run's launcher may outlive rank 0. If a node fails and returns before the scheduler notices, srun
waits for its ranks forever.
"""
FIRST_HEARTBEAT_S: Final = 1800.0
"""Timeout for the ranks' first heartbeat. All of their own timeouts are shorter."""
KILL_DELAY_S: Final = 10.0
"""Seconds between SIGTERM and SIGKILL for a launcher that does not exit."""
UNLOCK_TIMEOUT_S: Final = 60.0
"""Seconds that a run's folder may stay locked after its ranks exit. After that, another process is using it."""
POLL_S: Final = 2.0
"""Seconds between two polls of the folder of a training run."""
STOP_SIGNAL_CODES: Final = frozenset({128 + signal.SIGUSR1, 128 + signal.SIGUSR2})
"""Exit codes of ranks that a scheduler's stop signal killed before they had installed their signal handlers."""

CommandFactory = Callable[[Path], Sequence[str]]
"""Maps a run's folder to the command that launches its ranks and waits for them."""
MAX_TIMEOUTS: Final = 2
"""Default number of requeues in a row at the time limit, without a new checkpoint."""
MAX_REQUESTS: Final = 20
"""The same for a script that exits with code 75: it has probably saved a checkpoint of its own."""
TIME_LIMIT: Final = "time limit"


class JobController:
    """Trains the runs of one job.

    A run is restarted until it is done, stopped or cancelled, or has failed three times identically without progress
    (``failed_repeatedly``). A run with an invalid configuration (exit code 2) is not restarted. If one run fails, the
    job continues with the others. A full disk ends the job, and counts as no failure of the run.

    Args:
        run_dirs: the folders of the job's runs, with their frozen configurations.
        command: returns the command that launches a run.
        job: the job's name in the scheduler, for the attempt log.
        env: the ranks' environment.
        owns_run: returns whether a run folder still belongs to this job, and has not been given to a newer one.
        is_healthy: returns whether this job can launch a run again. If a node is lost, the job is requeued.
        seconds: the time after which ranks are signalled to stop, and no more runs are launched.
        extension: called when that time is up; returns the extra seconds that the job has been granted since.
        outage: called with the last output line of a command that failed before its ranks wrote a heartbeat. If the
            scheduler was down, it waits for it and returns True, and the attempt does not count.
        run_queue: yields the runs to train, each with the rung at which it pauses; None trains `run_dirs` to the end.
        reached_time_limit: returns whether a stop was due to the job's time limit. None: the job has no limit and is
            never requeued, so it restarts a script that asks to be requeued itself.
        lost_nodes: returns a message that names the lost nodes of a run that broke off; empty if there are none.
        is_fresh: whether the job has trained nothing since it was started or requeued.
    """

    def __init__(
        self,
        run_dirs: Sequence[Path],
        command: CommandFactory,
        job: str,
        env: dict[str, str] | None = None,
        owns_run: Callable[[Path], bool] = lambda _: True,
        is_healthy: Callable[[Path], bool] = lambda _: True,
        seconds: float = math.inf,
        *,
        extension: Callable[[], float] = lambda: 0.0,
        outage: Callable[[str], bool] = lambda _: False,
        run_queue: RunQueue | None = None,
        reached_time_limit: Callable[[], bool] | None = None,
        lost_nodes: Callable[[Path], str] = lambda _: "",
        is_fresh: bool = True,
    ) -> None:
        self._seconds, self._run_dirs = seconds, run_dirs
        self._queue, self._is_fresh, self._finished = run_queue, is_fresh, list[Path]()
        self._reached_time_limit, self._lost_nodes = reached_time_limit, lost_nodes
        self._run_queue = run_queue or (lambda _: iter([(run_dir, 0) for run_dir in run_dirs]))
        self._command, self._job, self._env = command, job, env
        self._owns_run, self._is_healthy, self._code_version = owns_run, is_healthy, code_version()
        self._deadline, self._extension, self._outage = time.monotonic() + seconds, extension, outage

    def __call__(self) -> int:
        """Train the runs; return the job's exit code.

        The code is 0 if nothing is left to do, 75 if the job was stopped and should be restarted, and 1 if any run
        failed. It is `DEFERRED` if the next run could be neither finished nor saved, and 74 if the disk is full.
        """
        codes = []
        with StopRequest() as stop:
            try:
                drop_trial_models(SweepFolder(self._run_dirs[0].parent))  # the key may have been set to make room
                for run_dir, rung in self._run_queue(lambda: stop.requested or self._is_out_of_time()):
                    if self._final_code(run_dir, rung) is None and self._lacks_time_for(run_dir):
                        if self._queue:
                            self._queue.wait_for_request(lambda: stop.requested or self._is_out_of_time())
                        return DEFERRED
                    codes.append(self._train_run(run_dir, rung, stop))
                    if codes[-1] == EXIT_STOPPED:
                        return EXIT_STOPPED
                    drop_trial_models(SweepFolder(run_dir.parent))
            except (RunError, OSError) as error:
                if is_disk_full_error(error):
                    report_full_disk(SweepFolder(self._run_dirs[0].parent), error)
                    drop_trial_models(SweepFolder(self._run_dirs[0].parent))
                    return EXIT_DISK_FULL
                if isinstance(error, RunError) and (stop.requested or self._is_out_of_time()):
                    return EXIT_STOPPED  # it was waiting for the sweep's lock
                raise
        return FAILED if FAILED in codes else DONE

    def _train_run(self, run_dir: Path, rung: int, stop: StopRequest) -> int:
        """Train one run until it finishes, reaches its rung or is stopped; return 0, 1 or 75."""
        while (end := self._final_code(run_dir, rung)) is None and not stop.requested and not self._is_out_of_time():
            if not wait_for_unlock(run_dir, UNLOCK_TIMEOUT_S, lambda: stop.requested):
                break  # another process trains there, or a file server still waits for a node that is lost
            reserve_room(SweepFolder(run_dir.parent), in_job=True)
            if pass_over_if_purged(run_dir):
                return DONE
            attempt = self._start_attempt(run_dir, rung, stop)
            if attempt is None:
                continue
            attempt = limit_requeues(run_dir, attempt, self._reached_time_limit or (lambda: False))
            append_attempt(run_dir, attempt)
            self._is_fresh = False
            if attempt.how == "done":
                self._finished.append(run_dir)
            end = self._final_code(run_dir, rung)
            restarts_here = attempt.cause == ENDED_BY_REQUEST and self._reached_time_limit is None
            if (attempt.how == "stopped" and not restarts_here) or (end is None and not self._is_healthy(run_dir)):
                break
            if end is None:
                _interruptible_sleep(RESTART_DELAY_S, stop)
        return EXIT_STOPPED if end is None else end

    def _lacks_time_for(self, run_dir: Path) -> bool:
        """Return whether a script would reach the time limit and lose its progress. A fresh job always tries."""
        if self._is_fresh or math.isinf(self._deadline) or not is_script_run(run_dir):
            return False
        similar = self._queue.similar_runs(run_dir) if self._queue else []
        finished = [other for other in similar if read_status(other).get("state") == "done"]
        needed = DURATION_MARGIN * max(map(_unsaved_seconds, finished or self._finished), default=0.0)
        if not needed:
            return False
        if similar and not finished:  # as after the short trials of a proxy: it may take any time
            needed = max(needed, self._seconds / 2)
        if needed <= self._deadline - time.monotonic() or needed <= self._extension():
            return False
        print_notice(
            f"{run_dir.name} saves no checkpoint and may need more time than is left; it waits for a fresh job"
        )
        return True

    def _is_out_of_time(self) -> bool:
        """Return whether the job's training time is up."""
        if time.monotonic() >= self._deadline:
            self._deadline = time.monotonic() + self._extension()
        return time.monotonic() >= self._deadline

    def _final_code(self, run_dir: Path, rung: int) -> int | None:
        """Return the exit code of a run that must not be launched (again); None if it may be."""
        attempts, status = read_attempts(run_dir), read_status(run_dir)
        if status.get("state") == "done" or 0 < rung <= paused_epoch(status):
            return DONE
        if has_given_up(attempts):
            return FAILED
        if SweepFolder(run_dir.parent).has_removed(run_dir.name):  # a requeued job still has it on its list
            return DONE
        return DONE if is_cancelled(attempts) or not self._owns_run(run_dir) else None

    def _start_attempt(self, run_dir: Path, rung: int, stop: StopRequest) -> Attempt | None:
        """Launch a run once, and return the outcome; None if the scheduler was down and started no ranks."""
        began, output = time.time(), run_dir / LOGS_DIR / OUTPUT_LOG
        if _broke_off(run_dir) and (lost := self._lost_nodes(run_dir)):  # that job may have ended with its node
            OutputLog(run_dir).write(f"structlearn: restarting, because {lost}\n")
        before = output.stat().st_size if output.exists() else 0
        env = {
            **(os.environ if self._env is None else self._env),
            RUNG_VARIABLE: str(rung),
            CAPTURED_VARIABLE: run_dir.name,
            **name_shorter_runs(run_dir),
            **prepare_attempt(run_dir),
        }
        step = RunProcess(run_dir, began, self._command(run_dir), env)
        code = step.wait(stop, self._is_out_of_time)
        stop_requested, last_output = step.stop_sent or stop.requested, read_last_line(output, before)
        attempt = Attempt(
            self._job,
            began,
            time.time(),
            code,
            "",
            place=newest_checkpoint_name(run_dir),
            code_version=self._code_version,
            host=socket.gethostname(),
            step=read_status(run_dir).get("step"),
        )
        stop_if_disk_is_full(run_dir, attempt, last_output)
        silent = read_status(run_dir).get("heartbeat", 0) < began
        if silent and not stop_requested and code not in STOP_SIGNAL_CODES and self._outage(last_output):
            return None
        if not silent and _broke_off(run_dir) and (lost := self._lost_nodes(run_dir)) and not is_locked(run_dir):
            write_final_status(run_dir, "stopped" if is_resumable(run_dir) else "failed", lost, code or FAILED)
        return conclude_attempt(run_dir, attempt, stop_requested=stop_requested, last_output=last_output)


class RunProcess:
    """The subprocess that launches a run's ranks and waits for them.

    Args:
        run_dir: the run's folder.
        began: Unix time at which the attempt began.
        line: the command.
        env: the command's environment.
    """

    def __init__(self, run_dir: Path, began: float, line: Sequence[str], env: dict[str, str] | None) -> None:
        self._run_dir, self._began, self.stop_sent, self._seen = run_dir, began, False, False
        output = run_dir / LOGS_DIR / OUTPUT_LOG
        output.parent.mkdir(exist_ok=True)
        with output.open("ab") as file:
            self._child = fork_server.start_process(line, env, file, bound=True)

    def wait(self, stop: StopRequest, late: Callable[[], bool] = lambda: False) -> int:
        """Wait for the command, and return its exit code.

        The ranks are signalled to stop if this process is, if the job's time is up (`late`), or if the run is
        cancelled.
        """
        next_poll, ended_at = 0.0, None
        while True:
            try:
                code = self._child.wait(timeout=0.5)
            except subprocess.TimeoutExpired:
                if not self.stop_sent and (stop.requested or late()):
                    self._send_stop()
                if (now := time.monotonic()) < next_poll:
                    continue
                next_poll = now + POLL_S
                if is_cancelled(read_attempts(self._run_dir)):
                    self._send_stop()
                ended_at = (ended_at or now) if self._have_ranks_ended() else None
                if ended_at is not None and now - ended_at > LINGER_S:
                    self._terminate()
            else:
                return code if code >= 0 else 128 - code

    def _send_stop(self) -> None:
        if not self.stop_sent:
            self._child.send_signal(signal.SIGUSR1)
            self.stop_sent = True

    def _have_ranks_ended(self) -> bool:
        """Return whether the ranks have exited or never started, from their status and the local processes."""
        status = read_status(self._run_dir)
        fresh = status.get("heartbeat", 0) >= self._began
        if fresh and status.get("state") in {"done", "failed", "stopped"}:
            return True
        named = fresh and status.get("host") == socket.gethostname() and Path("/proc", str(status.get("pid"))).exists()
        here = named or has_local_rank(self._run_dir)
        self._seen = self._seen or here
        if self._seen:  # ranks that were never seen may be in another container
            return not here
        return not fresh and time.time() - self._began > FIRST_HEARTBEAT_S

    def _terminate(self) -> None:
        """Send SIGTERM to the command, and SIGKILL if it does not exit."""
        self._child.send_signal(signal.SIGTERM)
        try:
            self._child.wait(timeout=KILL_DELAY_S)
        except subprocess.TimeoutExpired:
            self._child.send_signal(signal.SIGKILL)


def conclude_attempt(run_dir: Path, attempt: Attempt, *, stop_requested: bool, last_output: str) -> Attempt:
    """Return an attempt that has just ended, with how and why it has."""
    how, reason = classify_attempt(
        run_dir, attempt.began, attempt.code, stop_requested=stop_requested, last_output=last_output
    )
    status = read_status(run_dir)
    raised = how == "failed" and status.get("heartbeat", 0) >= attempt.began and bool(status.get("raised"))
    return replace(attempt, ended=time.time(), how=how, reason=reason, raised=raised)


def classify_attempt(
    run_dir: Path, began: float, code: int, *, stop_requested: bool, last_output: str = ""
) -> tuple[str, str]:
    """Return (how an attempt ended: done, paused, stopped or failed; the reason), from the status or the exit code.

    If the ranks could not write their status (killed, out of memory), this function writes it for them, including
    `last_output`, the last line that they printed.
    """
    status = read_status(run_dir)
    fresh = status.get("heartbeat", 0) >= began
    if fresh and status.get("state") == "done":
        return "done", ""
    if fresh and "exit_code" in status:  # the ranks reported the failure themselves
        reason = str(status.get("reason") or status.get("error", "")).partition("\n")[0]
        is_stop = stop_requested or status.get("ended_by") == ENDED_BY_SIGNAL  # a signal may reach only the ranks
        return ("stopped" if is_stop else "failed"), reason
    if fresh and status.get("state") == "stopped":
        return "paused" if paused_epoch(status) else "stopped", ""
    taken = is_locked(run_dir)  # by another process, which owns the status
    if stop_requested or code in STOP_SIGNAL_CODES:
        if not taken:
            write_final_status(run_dir, "stopped", "stopped while the ranks were starting", EXIT_STOPPED)
        return "stopped", ""
    hosts = sorted(read_hosts(run_dir)) if fresh else []
    where = f" on {', '.join(hosts)}" if len(hosts) > 1 else ""
    last_output = hide_environment_secrets(last_output)
    reason = f"the ranks{where} ended with code {code}: {last_output or 'they were killed, or ran out of memory'}"
    if is_script_run(run_dir):
        reason = f"the script's supervisor ended with code {code}: {'it was killed' if code > 128 else last_output}"
    elif code == 128 + signal.SIGKILL or re.search(r"oom.kill|out.of.memory", last_output, re.IGNORECASE):
        reason += f". {OUT_OF_MEMORY_ADVICE}"
    if not taken:
        write_final_status(run_dir, "stopped" if is_resumable(run_dir) else "failed", reason, code or FAILED)
    return "failed", reason


def _unsaved_seconds(run_dir: Path) -> float:
    """Return how long a finished script has taken; 0 if it could have saved its progress and resumed."""
    status = read_status(run_dir)
    if not is_script_run(run_dir) or status.get("resumes") or status.get("saves_itself"):
        return 0.0
    durations = [attempt.ended - attempt.began for attempt in read_attempts(run_dir) if attempt.how == "done"]
    return max(durations, default=0.0)


def _broke_off(run_dir: Path) -> bool:
    """Return whether a run's last attempt ended with an error, or without a final status."""
    status = read_status(run_dir)
    return status.get("state") == "running" or "exit_code" in status


def has_local_rank(run_dir: Path) -> bool:
    """Return whether a rank of a run is alive on this machine, even if it has sent no heartbeat yet."""
    words = b"\0".join((b"-m", b"structlearn.hpc.rank", os.fsencode(run_dir), b""))
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            line = path.read_bytes()
        except OSError:  # it has ended
            continue
        if line.partition(b"\0")[2].startswith(words):  # srun's command line contains them too, but later
            return True
    return False


def newest_checkpoint_name(run_dir: Path) -> str:
    """Return the name of the newest complete checkpoint; empty if there is none."""
    return max((path.name for path in complete_checkpoints(run_dir)), default="")


def _interruptible_sleep(seconds: float, stop: StopRequest) -> None:
    until = time.monotonic() + seconds
    while time.monotonic() < until and not stop.requested:
        time.sleep(0.1)


def limit_requeues(run_dir: Path, attempt: Attempt, reached_time_limit: Callable[[], bool]) -> Attempt:
    """Return an attempt with the `cause` of its stop, or as a final failure if the script must not be requeued again.

    Preemptions do not count: they are no sign that the script needs more time than it has.
    """
    if not is_script_run(run_dir):
        return attempt
    status = read_status(run_dir)
    if not status.get("resumes"):  # checkpoints that are never loaded are no progress, also between failures
        attempt = replace(attempt, place="")
    if attempt.how != "stopped":
        return attempt
    requested = status.get("ended_by") == ENDED_BY_REQUEST
    attempt = replace(attempt, cause=ENDED_BY_REQUEST if requested else TIME_LIMIT if reached_time_limit() else "")
    limit = ScriptLaunch.read(run_dir).max_requeues
    if limit is None:
        limit = MAX_REQUESTS if status.get("saves_itself") else MAX_TIMEOUTS
    count = _stops_without_progress([*read_attempts(run_dir), attempt])
    if not attempt.cause or count <= limit:
        return attempt
    what = "asked to be requeued" if requested else "reached its time limit"
    advice = "" if requested else "raise resources.timeout_min, or "
    reason = (
        f"the script {what} {format_count(count, 'time')} without a new checkpoint of structlearn.job(); "
        f"{advice}raise max_requeues if it resumes from checkpoints of its own"
    )
    write_final_status(run_dir, "failed", reason, CONFIG_ERROR_CODE)
    return replace(attempt, how="failed", code=CONFIG_ERROR_CODE, reason=reason)


def _stops_without_progress(attempts: Sequence[Attempt]) -> int:
    """Return how many of the latest attempts had a `cause` to stop, since the last new checkpoint, rung or retry."""
    count = 0
    for index, attempt in reversed(list(enumerate(attempts))):
        before = next((each.place for each in reversed(attempts[:index]) if each.job), "")
        if attempt.how in {RETRIED, "paused"} or (attempt.job and attempt.place != before):
            break
        count += bool(attempt.cause)
    return count
