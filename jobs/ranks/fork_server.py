"""Start subprocesses, as forks of a process that has already imported torch where possible, which saves seconds each.

Each run still has its own process, so it cannot disturb a later one. The fork server only imports modules: it computes
nothing, and initializes neither MPI nor a GPU driver, because these do not survive a fork.
"""

import contextlib
import ctypes
import os
import runpy
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Collection, Mapping, Sequence
from importlib import invalidate_caches
from pathlib import Path
from typing import IO, Final

from structlearn.hpc.machine.gpus import count_cuda_devices, torch_gpu_platform
from structlearn.hpc.runtime.console import print_line
from structlearn.hpc.runtime.stop_signals import STOP_SIGNALS, end_with_parent
from structlearn.hpc.startup.process_setup import set_up_process

POLL_S: Final = 0.02
"""Seconds between two checks of whether a child has exited."""
_FORKABLE_MODULES: Final = ("structlearn.jobs", "structlearn.jobs.clusters.local_runner")
_LATE_IMPORTS: Final = ("rich.console", "rich.table")
"""Modules that a run imports when it ends."""
_GPU_DEVICE_FILES: Final = ("/dev/nvidia", "/dev/dxg", "/dev/kfd")
_module_mtimes: Final[dict[str, int | None]] = {}
"""Modification times of the files of all loaded modules; empty if this process is not a fork server."""


def preload_torch(threads: int) -> None:
    """Make this process a fork server for runs with `threads` threads. If it cannot be one, commands start normally."""
    if sys.platform != "linux" or torch_gpu_platform() == "hip":  # ROCm may choose its devices as early as it is loaded
        return
    began = time.time_ns()
    os.environ["OMP_NUM_THREADS"] = str(threads)
    try:
        set_up_process(
            "structlearn.hpc.rank",
            "structlearn.jobs.cli",
            "structlearn.jobs.ranks.start_training",
            *_LATE_IMPORTS,
            optimizer=not count_cuda_devices(),  # what an optimizer imports may initialize a GPU driver
        )
    except Exception as error:  # noqa: BLE001 - each run hits it too, and reports it in its own log
        print_line(f"torch cannot be loaded here ({error}): each run imports it itself", sys.stdout)
        return
    if any(target.startswith(_GPU_DEVICE_FILES) for target in _open_descriptors().values()):
        print_line("loading torch has started a GPU's driver: each run imports it itself", sys.stdout)
        return
    files = (getattr(module, "__dict__", {}).get("__file__") for module in list(sys.modules.values()))
    found = {file: _modification_time(file) for file in files if isinstance(file, str)}
    if not any(began <= (when or 0) <= time.time_ns() for when in found.values()):  # else it may be outdated
        _module_mtimes.update(found)


class ForkedProcess:
    """A forked child, with the subset of :class:`subprocess.Popen`'s interface that jobs need."""

    def __init__(self, pid: int, line: Sequence[str]) -> None:
        self.pid, self._line = pid, line
        self.returncode: int | None = None

    def poll(self) -> int | None:
        """Return the exit code, or the negated number of the fatal signal; None while the process is running."""
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            self.returncode = os.waitstatus_to_exitcode(status) if pid else None
        return self.returncode

    def wait(self, timeout: float) -> int:
        """Return the exit code. Raises subprocess.TimeoutExpired after `timeout` seconds."""
        until = time.monotonic() + timeout
        while (code := self.poll()) is None:
            if time.monotonic() > until:
                raise subprocess.TimeoutExpired(self._line, timeout)
            time.sleep(POLL_S)
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)


ChildProcess = subprocess.Popen[bytes] | ForkedProcess


def start_process(
    line: Sequence[str], env: Mapping[str, str] | None, output: IO[bytes], *, keep: Collection[int] = (), bound: bool
) -> ChildProcess:
    """Start a command. If any loaded module has changed on disk, it is not forked, so that no run mixes two versions.

    Args:
        line: the command.
        env: its environment; None inherits this process's.
        output: the file for its standard output and standard error.
        keep: file descriptors that it inherits.
        bound: whether it is killed when this process exits.
    """
    here = os.getpid()

    def bind() -> None:
        if bound:
            end_with_parent(here)

    forkable = any(list(line[:3]) == [sys.executable, "-m", module] for module in _FORKABLE_MODULES)
    if not (
        forkable and _module_mtimes and all(_modification_time(file) == when for file, when in _module_mtimes.items())
    ):
        return subprocess.Popen(
            line, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output, pass_fds=keep,
            preexec_fn=bind,  # noqa: PLW1509 - needed for prctl
        )  # fmt: skip
    sys.stdout.flush()
    sys.stderr.flush()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)  # the child must not run the parent's handlers
    try:
        if pid := os.fork():
            return ForkedProcess(pid, line)
        try:
            bind()
            _reset_after_fork(dict(os.environ if env is None else env), output.fileno(), keep)
            # Exit normally (atexit handlers, flushed files), but never return into the parent's call stack.
            ctypes.pythonapi.Py_Exit(_run_module(line[2:]))
        finally:
            os._exit(1)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _reset_after_fork(env: dict[str, str], output: int, keep: Collection[int]) -> None:
    """Drop the state that exec would drop, above all the file descriptors, which hold the parent's locks."""
    for target, descriptor in enumerate((os.open(os.devnull, os.O_RDONLY), output, output)):
        os.dup2(descriptor, target)
    for descriptor in _open_descriptors().keys() - {0, 1, 2, *keep}:
        os.close(descriptor)
    os.environ.clear()
    os.environ.update(env)
    invalidate_caches()
    if random := sys.modules.get("numpy.random"):
        random.seed()
    for number in STOP_SIGNALS:
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)


def _run_module(words: Sequence[str]) -> int:
    """Run a module with its arguments, as ``python -m`` does; return the exit code."""
    sys.argv = list(words)
    try:
        runpy.run_module(words[0], run_name="__main__", alter_sys=True)
    except SystemExit as end:
        return int(end.code or 0)
    except BaseException:  # noqa: BLE001 - as Python does
        traceback.print_exc()
        return 1
    return 0


def _open_descriptors() -> dict[int, str]:
    """Return this process's open file descriptors and their targets."""
    found = {}
    for path in list(Path("/proc/self/fd").iterdir()):
        with contextlib.suppress(FileNotFoundError):  # that of the listing itself
            found[int(path.name)] = str(path.readlink())
    return found


def _modification_time(file: str) -> int | None:
    try:
        return os.stat(file).st_mtime_ns  # noqa: PTH116 - thousands for each start
    except OSError:
        return None
