"""Launch local ranks with mpiexec, forward signals and output, and leave no rank behind."""

import contextlib
import os
import select
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import IO, Final, NamedTuple, TextIO

from structlearn.hpc.config.devices import cpu_cores
from structlearn.hpc.config.launcher import OUR_LAUNCHER, TORCH_VARIABLES
from structlearn.hpc.errors import ConfigError
from structlearn.hpc.signals import SIGNALS, StopRequest, end_with_parent

_STEP: Final = ("SLURM_", "PMI_", "PMIX_", "OMPI_")
"""Prefixes of the variables through which launchers tell a process its rank."""
_SETTINGS: Final = ("OMPI_MCA_",)
"""Prefixes of users' settings for Open MPI; those for MPICH begin with MPIR_CVAR_."""
_KEPT: Final = 16  # reads of at most 64 KiB
_OPEN_MPI: Final = ("Open MPI", "OpenRTE", "PRRTE", "prterun")
_BINDING: Final = ("OMPI_MCA_hwloc_base_binding_policy", "PRTE_MCA_hwloc_default_binding_policy")
"""Variables with which a user binds Open MPI's ranks to cores. If neither is set, binding is disabled: Open MPI 4 would
give each of two ranks one core for all its threads, and the same cores to two runs. MPICH does not bind by default.
"""


def find_mpiexec() -> Path:
    """Return the mpiexec of this Python environment, else the one on the PATH. Raises ConfigError if there is none."""
    beside = Path(sys.prefix) / "bin" / "mpiexec"
    found = str(beside) if beside.exists() else shutil.which("mpiexec")
    if found is None:
        raise ConfigError(
            "--ranks: no mpiexec in this Python environment or on the PATH; "
            "install an MPI library, for example with pip install 'structlearn[mpich]'"
        )
    return Path(found)


def check_mpiexec(ranks: int, *, tolerant: bool) -> None:
    """Raise ConfigError if the ranks cannot be started."""
    mpiexec = find_mpiexec()
    if tolerant:
        command(mpiexec, ranks, [], tolerant=True)


def command(mpiexec: Path, ranks: int, program: Sequence[str], *, tolerant: bool = False) -> list[str]:
    """Return the command that starts ``ranks`` ranks of a program on this machine, for MPICH or Open MPI.

    Args:
        mpiexec: the library's launcher.
        ranks: the number of ranks.
        program: the command line of each rank.
        tolerant: whether the other ranks continue when one dies.
    """
    try:
        answer = subprocess.run([mpiexec, "--version"], capture_output=True, text=True, check=False, timeout=60)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ConfigError(f"--ranks: {mpiexec} --version does not answer ({error}); mend that MPI library") from None
    if any(word in answer.stdout + answer.stderr for word in _OPEN_MPI):
        options = ["--oversubscribe", *(["--allow-run-as-root"] if os.geteuid() == 0 else [])]
        options += [] if any(name in os.environ for name in _BINDING) else ["--bind-to", "none"]
        options += ["--with-ft", "ulfm"] if tolerant else []
    elif tolerant:
        raise ConfigError(
            f"compute.fault_tolerance: shrink needs Open MPI, but {mpiexec} is another library's; pip install "
            f"'structlearn[openmpi]' in an environment of its own, or use compute.fault_tolerance: none"
        )
    else:  # MPICH's Hydra: do not ask a surrounding SLURM job for its nodes
        options = ["-launcher", "fork", "-rmk", "user"]
    return [str(mpiexec), *options, "-n", str(ranks), *program]


def outside(environ: Mapping[str, str]) -> dict[str, str]:
    """Return an environment without the rank variables of an enclosing launcher or SLURM step."""
    return {
        key: value
        for key, value in environ.items()
        if key.startswith(_SETTINGS) or not (key.startswith(_STEP) or key in TORCH_VARIABLES)
    }


def environment(ranks: int) -> dict[str, str]:
    """Return the ranks' environment: with the thread count and the terminal width, without an enclosing SLURM step."""
    env = outside(os.environ)
    env.setdefault("OMP_NUM_THREADS", str(max(1, cpu_cores() // ranks)))
    env[OUR_LAUNCHER] = str(ranks)
    env["STRUCTLEARN_TERMINAL"] = _terminal()
    return env


def _terminal() -> str:
    """Return the width of the output terminal, followed by its device name if it has one; "0" without a terminal."""
    if sys.stdout is None or not sys.stdout.isatty():
        return "0"
    device = ""
    with contextlib.suppress(OSError):  # in a container, perhaps
        device = os.ttyname(sys.stdout.fileno())
    return f"{shutil.get_terminal_size().columns} {device}".strip()


class Ended(NamedTuple):
    """How the launched ranks ended."""

    code: int
    """The exit code of the first rank that failed, as mpiexec reports it; 128 + n for signal n."""
    asked: bool
    """Whether a stop was requested."""
    twice: bool = False
    """Whether Ctrl-C was pressed twice, which kills the ranks immediately."""
    said: str = ""
    """The end of their standard error, as this process received it."""


def launch(ranks: int, program: Sequence[str], stop: StopRequest, *, tolerant: bool = False) -> Ended:
    """Launch the ranks of a program, and wait for them. Nothing is launched if a stop has already been requested.

    SIGTERM, SIGUSR1, SIGUSR2 and Ctrl-C reach every rank. If this process dies for any reason, so do the ranks: the
    kernel signals mpiexec, and its death terminates them.
    """
    line = command(find_mpiexec(), ranks, program, tolerant=tolerant)
    asked = False
    interrupts: list[int] = []

    def forward(number: int, _frame: FrameType | None) -> None:
        nonlocal asked
        asked = True
        # mpiexec passes USR1 on to its ranks; USR2 would end mpiexec itself, TERM some versions, a second INT all.
        interrupts.extend([number] if number == signal.SIGINT else [])
        if number == signal.SIGINT and len(interrupts) > 1:
            child.kill()  # a second Ctrl-C means: do not wait; the ranks end with mpiexec
        else:
            child.send_signal(signal.SIGUSR1)

    # Block signals while mpiexec starts, so that none is lost between the old handlers and the new ones.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    try:
        if stop.requested:
            return Ended(0, asked=True)
        child = _start(line, environment(ranks))
        outputs = ((child.stdout, sys.stdout), (child.stderr, sys.stderr))
        said: list[bytes] = []
        passing_on = [
            threading.Thread(target=_pass_on, args=(*output, keep), daemon=True)
            for output, keep in zip(outputs, ([], said), strict=True)
        ]
        before = {number: signal.signal(number, forward) for number in SIGNALS}
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    for thread in passing_on:
        thread.start()
    try:
        code = child.wait()
        for thread in passing_on:
            thread.join()
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    text = b"".join(said).decode(errors="replace")
    return Ended(code if code >= 0 else 128 - code, asked, len(interrupts) > 1, text)


def _start(line: Sequence[str], env: dict[str, str]) -> subprocess.Popen[bytes]:
    """Start mpiexec in its own process group, so that Ctrl-C reaches the ranks only once, through this process."""
    here = os.getpid()

    def prepare() -> None:
        end_with_parent(here)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)

    pipe = subprocess.PIPE
    return subprocess.Popen(line, env=env, stdout=pipe, stderr=pipe, preexec_fn=prepare, process_group=0)  # noqa: PLW1509 - needed for prctl


def _pass_on(pipe: IO[bytes], out: TextIO | None, keep: list[bytes]) -> None:
    """Copy the ranks' output to `out` for as long as it is writable, and keep the last reads in `keep`.

    MPICH's mpiexec dies if it cannot write its output (``| head``, a full disk), and takes the ranks with it.
    """
    descriptor = None
    with contextlib.suppress(OSError, ValueError, AttributeError):  # closed, or not a file
        descriptor = out.fileno()  # type: ignore[union-attr]
    with pipe:
        while text := os.read(pipe.fileno(), 1 << 16):
            keep[:] = [*keep[-_KEPT:], text]
            while descriptor is not None and text:
                try:
                    text = text[os.write(descriptor, text) :]
                except BlockingIOError:  # a terminal that is busy
                    select.select([], [descriptor], [])
                except OSError:
                    descriptor = None
