"""The parent of each process of a script, and of mpiexec and torchrun. Standard library only: every rank has one.

python -m structlearn.jobs.scripts.guard RUN_DIR ROLE RANKS NODES SIGNAL_S [LAUNCHER ...]

A stop signal, or the run's stop file, begins a stop, which has `resources.signal_s` seconds:

1. A script that asks ``job.should_stop`` sees the file. Any other gets SIGTERM at once.
2. After three quarters of the time, the first kind gets SIGTERM too.
3. After nine tenths, all processes are killed. The rest is for requeueing the job.

Depending on the site, SLURM sends its warning, SIGUSR2, to every process of a step. It would kill launchers, scripts
and their data loaders, so they start with that signal ignored. If the guard's parent dies, all processes are killed.

The guard records its process's exit and kills what that leaves behind. The launcher cannot: srun and torchrun rewrite
exit codes, and detached children leave the process group.
"""

import contextlib
import math
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import IO, Final

from structlearn.arguments.secrets import hide_environment_secrets
from structlearn.hpc.machine.gpus import torch_finds_no_gpu
from structlearn.hpc.machine.job_gpus import describe_unusable_gpus, job_holds_gpus
from structlearn.hpc.run_folder import STOP_FILE
from structlearn.hpc.runtime.console import print_line, print_notice
from structlearn.hpc.runtime.errors import EXIT_STOPPED, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest, end_with_parent
from structlearn.hpc.script.devices import note_this_node
from structlearn.hpc.script.protocol import STARTED_VARIABLE, ScriptLog, request_stop
from structlearn.jobs.scripts.launch_file import ScriptLaunch
from structlearn.jobs.scripts.outcome import RankExit
from structlearn.jobs.scripts.process_tree import adopt_orphans, kill_descendants, live_children, terminate
from structlearn.jobs.scripts.program_check import search_path
from structlearn.jobs.scripts.rank_variables import lone_environment, node_environment, rank_environment
from structlearn.jobs.scripts.script_code import ScriptCode

NODE: Final = "node"
"""The role of a guard whose child starts the ranks of a node. Other roles name the launcher that started the guard."""
SAME_PYTHON: Final = "PYTHON"
"""In a launcher's words, the guard's own Python. Its path is not known outside a container."""
POLL_S: Final = 0.2
LEFTOVER_S: Final = 3.0
"""Seconds between SIGTERM and SIGKILL for the processes that a script leaves behind."""
STOPPING_LEFTOVER_S: Final = 20.0
"""The same during a stop, when the child of a shell script may still be saving a checkpoint."""
MAX_LINES: Final = 12
_TERMINATE_AT, _KILL_AT = 0.75, 0.9
_SIGNAL_SPREAD_S: Final = 1.0
"""Seconds by which a scheduler's signal may reach the script before it reaches the guard."""
_TAIL_BYTES: Final = 8192
_CANNOT_START: Final = 127
"""The exit code that shells have for it."""


class Guard:
    """Runs one child process, and ends it and its descendants when the run stops.

    Args:
        run_dir: the run's folder.
        signal_s: seconds from the beginning of a stop until no process may be left.
        stop: this process's stop signals.

    Attributes:
        watch: is called with the child's process id while that runs.
    """

    def __init__(self, run_dir: Path, signal_s: float, stop: StopRequest) -> None:
        self._run_dir, self._signal_s, self._stop, self._parent = run_dir, signal_s, stop, os.getppid()
        self._stopped_at = self._terminate_at = math.inf
        self._signalled: set[int] = set()
        self._tail = b""
        self.watch: Callable[[int], None] = lambda _: None
        adopt_orphans()

    def run_launcher(self, words: Sequence[str], env: Mapping[str, str]) -> int:
        """Run mpiexec or torchrun, and return its exit code. The guards below it stop the ranks."""
        child = _start_child(words, env)
        code = self._wait(child, lambda: None, kill_at=1.0)
        self._end_leftovers(child)
        return code if code >= 0 else 128 - code

    def run_script(self, launch: ScriptLaunch, rank: int, env: Mapping[str, str]) -> int:
        """Run the script and record its exit. Return 0 unless it has failed: a launcher then kills the other ranks."""
        if self._is_stopping():
            result = RankExit(rank, 0, time.time(), interrupted=True, lines=[])
        else:
            result = self._run_to_exit(launch, rank, env)
        return self._record_exit(result)

    def refuse_script(self, rank: int, reason: str) -> int:
        """Record why the script is not started, and return the exit code."""
        print_line(reason, sys.stderr)
        return self._record_exit(RankExit(rank, RunError.exit_code, time.time(), interrupted=False, lines=[reason]))

    def _record_exit(self, result: RankExit) -> int:
        if os.getppid() == self._parent:  # otherwise the next attempt may have begun
            try:
                result.write(self._run_dir)
            except OSError as error:  # such as a full disk
                sys.exit(f"structlearn: the script's exit could not be recorded: {error}")
        if result.interrupted or result.code == EXIT_STOPPED:
            return 0
        return result.code if result.code >= 0 else 128 - result.code

    def _run_to_exit(self, launch: ScriptLaunch, rank: int, env: Mapping[str, str]) -> RankExit:
        note_this_node(self._run_dir)
        began, env = time.monotonic(), {**env, STARTED_VARIABLE: str(time.time())}
        try:
            child = _start_child(launch.words, env, launch.working_dir, subprocess.PIPE)
        except OSError as error:
            advice = "; does its first line name its interpreter (#!)?" if Path(launch.words[0]).is_file() else ""
            line = f"cannot start {launch.words[0]} in {launch.working_dir}: {error.strerror}{advice}"
            print_line(line, sys.stderr)
            return RankExit(rank, _CANNOT_START, time.time(), interrupted=False, lines=[line])
        copier = threading.Thread(target=self._copy_output, args=(child.stdout,), daemon=True)
        copier.start()
        code = self._wait(child, lambda: terminate(child.pid, self._signalled), kill_at=_KILL_AT)
        ended, seconds = time.time(), time.monotonic() - began
        if abs(code) % 128 in {signal.SIGTERM, signal.SIGUSR1} and not self._is_stopping():
            time.sleep(_SIGNAL_SPREAD_S)
        # A script may answer SIGTERM with code 0, as Lightning does. Only one that listens says if it has finished.
        undisturbed = code == 0 and time.monotonic() < self._terminate_at if self._is_stopping() else True
        interrupted = not undisturbed or (self._stop.name == "SIGTERM")
        self._end_leftovers(child)
        copier.join(LEFTOVER_S)
        tail = hide_environment_secrets(self._tail.decode(errors="replace"))
        lines = (line.rstrip().rpartition("\r")[2] for line in tail.split("\n"))
        return RankExit(rank, code, ended, interrupted, [line for line in lines if line][-MAX_LINES:], seconds)

    def _is_stopping(self) -> bool:
        """Return whether the run is being stopped. The first signal is passed on to all ranks as the stop file."""
        if self._stopped_at == math.inf and (self._stop.requested or (self._run_dir / STOP_FILE).exists()):
            self._stopped_at = time.monotonic()
            with contextlib.suppress(OSError):
                request_stop(self._run_dir)
            self._terminate_at = self._stopped_at + ScriptLog(self._run_dir).listening * _TERMINATE_AT * self._signal_s
        return self._stopped_at < math.inf

    def _wait(self, child: subprocess.Popen[bytes], send_sigterm: Callable[[], None], *, kill_at: float) -> int:
        """Wait for the child, and return its exit code. `kill_at` is a fraction of the time that a stop has."""
        while True:
            with contextlib.suppress(subprocess.TimeoutExpired):
                return child.wait(POLL_S)
            _reap_orphans(child.pid)
            self.watch(child.pid)
            if self._is_stopping() and time.monotonic() >= self._terminate_at:
                send_sigterm()
            if os.getppid() != self._parent or time.monotonic() > self._stopped_at + kill_at * self._signal_s:
                _kill_all(child)

    def _end_leftovers(self, child: subprocess.Popen[bytes]) -> None:
        """End the processes that have outlived the child."""
        patience_s = STOPPING_LEFTOVER_S if self._is_stopping() else LEFTOVER_S
        until = min(time.monotonic() + patience_s, self._stopped_at + _KILL_AT * self._signal_s)
        while (orphans := live_children()[os.getpid()]) and time.monotonic() < until and os.getppid() == self._parent:
            for pid in orphans:
                terminate(pid, self._signalled)
            time.sleep(POLL_S / 4)
        _kill_all(child)
        _reap_orphans(child.pid)

    def _copy_output(self, pipe: IO[bytes]) -> None:
        """Copy the script's output to this process's, and keep its end."""
        while text := os.read(pipe.fileno(), 1 << 16):
            self._tail = (self._tail + text)[-_TAIL_BYTES:]
            with contextlib.suppress(OSError):  # a full disk must not block the script
                while text:
                    text = text[os.write(1, text) :]


def _start_child(
    words: Sequence[str], env: Mapping[str, str], directory: str | None = None, output: int | None = None
) -> subprocess.Popen[bytes]:
    """Start a process in a session of its own. It inherits the descriptors through which MPI finds its peers."""
    here = os.getpid()

    def prepare() -> None:
        end_with_parent(here)
        signal.signal(signal.SIGUSR2, signal.SIG_IGN)

    return subprocess.Popen(
        words, env=env, cwd=directory, stdout=output, stderr=subprocess.STDOUT, close_fds=False, start_new_session=True,
        preexec_fn=prepare,  # noqa: PLW1509 - needed for prctl
    )  # fmt: skip


def _kill_all(child: subprocess.Popen[bytes]) -> None:
    with contextlib.suppress(OSError):  # the group is empty
        os.killpg(child.pid, signal.SIGKILL)
    kill_descendants()


def _reap_orphans(child: int) -> None:
    """Collect the adopted processes that have exited, which a long run would otherwise accumulate."""
    with contextlib.suppress(ChildProcessError, AttributeError):  # macOS adopts none, and has no waitid
        while (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) and ended.si_pid != child:
            os.waitpid(ended.si_pid, 0)


def guard_command(
    run_dir: Path, role: str, ranks: int, nodes: int, signal_s: int, python: Sequence[str] = (sys.executable,)
) -> list[str]:
    """Return the command of a guard. It runs the script, or else the launcher whose words are appended."""
    numbers = map(str, (ranks, nodes, signal_s))
    return [*python, "-P", "-m", "structlearn.jobs.scripts.guard", str(run_dir), role, *numbers]


def main(arguments: Sequence[str]) -> int:
    """Run a guard with the arguments of :func:`guard_command`, and return its exit code."""
    run_dir, role, launcher = Path(arguments[0]), arguments[1], arguments[5:]
    ranks, nodes, signal_s = map(int, arguments[2:5])
    with StopRequest(last=True) as stop:
        guard = Guard(run_dir, signal_s, stop)
        rank, env = (
            node_environment(os.environ, ranks, nodes)
            if role == NODE
            else rank_environment(os.environ, role, ranks, nodes)
        )
        if launcher:
            words = [sys.executable if word == SAME_PYTHON else word for word in launcher]
            return guard.run_launcher(words, env | {"PATH": search_path(env)})
        if rank == 0 and job_holds_gpus() and find_spec("torch") and torch_finds_no_gpu():
            print_notice(f"warning: if the script uses the torch of {sys.prefix}: {describe_unusable_gpus()}")
        launch = ScriptLaunch.read(run_dir)
        if not launch.rank_variables:
            env = lone_environment(os.environ)
        defaults = {"PYTHONUNBUFFERED": "1"}  # or a killed script's last lines would be lost
        places = {"PWD": launch.working_dir, "PATH": search_path(env)}
        code = ScriptCode(run_dir, launch)
        try:
            launch, env = code.apply(defaults | env | places | launch.variables)
        except RunError as error:
            return guard.refuse_script(rank, str(error))
        guard.watch = code.note_pythons
        return guard.run_script(launch, rank, env)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
