"""Run a command with a timeout, and the small Python programs with which ``doctor`` probes a machine.

Each probe runs in its own process: importing torch takes seconds, importing mpi4py initializes MPI, a broken
installation of either crashes the process, and a dead file server or scheduler never responds.
"""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

# The alarm ends a program that signals no longer reach, for example behind an mpiexec that was killed.
_PRELUDE: Final = "import json, os, signal, sys; signal.alarm({limit}); "

TORCH_PROBE: Final = """
import torch
from structlearn.hpc.accelerator.gpu_check import check_all_gpus
devices = [torch.cuda.get_device_properties(i) for i in range(torch.cuda.device_count())]
print(json.dumps({"version": torch.__version__, "built_for": torch.version.cuda or torch.version.hip,
                  "devices": [[device.name, device.total_memory] for device in devices],
                  "failures": [failure._asdict() for failure in check_all_gpus()]}))
"""

MPI_PROBE: Final = """
from structlearn.hpc.comm.connect import start_mpi
MPI = start_mpi()
from structlearn.hpc.machine.cores_and_mpi import is_cuda_aware_mpi
levels = {MPI.THREAD_SINGLE: "MPI_THREAD_SINGLE", MPI.THREAD_FUNNELED: "MPI_THREAD_FUNNELED",
          MPI.THREAD_SERIALIZED: "MPI_THREAD_SERIALIZED", MPI.THREAD_MULTIPLE: "MPI_THREAD_MULTIPLE"}
library = " ".join(MPI.Get_library_version().split("\\n")[0].strip("\\x00 ").split())
print(json.dumps({"library": library, "standard": MPI.Get_version(), "level": levels[MPI.Query_thread()],
                  "cuda": is_cuda_aware_mpi(MPI.__file__)}))
"""

# One write of one short line, so that the lines of two ranks never interleave.
RANK_PROBE: Final = """
from structlearn.hpc.comm.connect import start_mpi
MPI = start_mpi()
os.write(1, json.dumps({"rank": MPI.COMM_WORLD.rank, "size": MPI.COMM_WORLD.size}).encode() + b"\\n")
"""

TRANSPORT_PROBE: Final = """
from structlearn.hpc.comm.connect import start_mpi
MPI = start_mpi()
from structlearn.hpc.accelerator.backend_selection import find_transport
transport = find_transport(MPI)
if MPI.COMM_WORLD.rank == 0:
    print(json.dumps({"transport": transport}))
"""

# The programs of the test job's ranks. Each result is printed at once, on its own line: a crash does not lose it.
# Their argument is the folder in which locks are tried. Locks and the link are tried between the first rank and the
# last, which are on different nodes if there are two. SLURM_JOB_GPUS lists the job's GPUs on its first node only.
_REPORTING: Final = """
import socket
from pathlib import Path
def say(**words):
    os.write(1, json.dumps({"task": os.environ.get("SLURM_PROCID", "0"), **words}).encode() + b"\\n")
def introduce(world, **words):
    say(rank=world.rank, size=world.size, node=os.environ.get("SLURMD_NODENAME") or socket.gethostname(),
        cores=len(os.sched_getaffinity(0)), **words)
def check_torch():
    try:
        import torch
        from structlearn.hpc.machine.gpus import visible_devices_variable
        from structlearn.hpc.accelerator.gpu_check import check_all_gpus
        devices = [torch.cuda.get_device_properties(i) for i in range(torch.cuda.device_count())]
        say(torch=torch.__version__, chooser=visible_devices_variable(),
            cuda=os.environ.get(visible_devices_variable()),
            job_gpus=os.environ.get("SLURM_JOB_GPUS") if os.environ.get("SLURM_NODEID") == "0" else None,
            devices=[[device.name, str(getattr(device, "uuid", ""))] for device in devices])
        say(failures=[failure._asdict() for failure in check_all_gpus()])
    except Exception as error:
        say(problem=f"{type(error).__name__}: {error}")
def check_transport(world):
    if "torch" in sys.modules and sys.modules["torch"].cuda.device_count():
        try:
            from structlearn.hpc.accelerator.backend_selection import find_transport
            say(transport=find_transport(world))
        except Exception as error:
            say(transport=None, transport_problem=f"{type(error).__name__}: {error}")
"""

TEST_JOB_PROBE: Final = f"""{_REPORTING}
from structlearn.hpc.comm.connect import start_mpi
MPI = start_mpi()
import numpy
world = MPI.COMM_WORLD
introduce(world, library=" ".join(MPI.Get_library_version().split("\\n")[0].strip("\\x00 ").split()))
values = numpy.ones(1 << 17)
world.Allreduce(MPI.IN_PLACE, values)
say(sum=float(values[-1]))
check_torch()
from structlearn.jobs.doctor.lock_check import try_locks
from structlearn.jobs.doctor.network_benchmark import measure_link
if world.size > 1:
    say(locks=try_locks(Path(sys.argv[1]), world.rank, world.Barrier, world.size - 1), link=None)
    if world.rank in (0, world.size - 1):
        say(link=measure_link(world, world.size - 1))
from structlearn.hpc.machine.cores_and_mpi import slingshot_problem
say(slingshot=slingshot_problem(MPI.Get_library_version()))
world.Barrier()
check_transport(MPI)
from structlearn.hpc.comm.mpi_communicator import MpiCommunicator
from structlearn.hpc.comm.channel_trial import DEADLINE_S, try_channel
say(channel=None)
say(channel=try_channel(MpiCommunicator(MPI, world, DEADLINE_S)))
"""

TEST_JOB_PROBE_WITHOUT_MPI: Final = f"""{_REPORTING}
import torch
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.jobs.doctor.lock_check import try_locks
seconds_left, _ = signal.getitimer(signal.ITIMER_REAL)
world = connect_ranks(0.8 * seconds_left, run_dir=Path(sys.argv[1]))
introduce(world, library=world.transport, without_mpi=not world.has_channels)
values = torch.ones(1 << 17)
world.all_reduce_(values, "test a sum")
say(sum=float(values[-1]))
check_torch()
say(locks=try_locks(Path(sys.argv[1]), world.rank, lambda: world.barrier("try the locks"), world.size - 1))
check_transport(world)
"""

FILES_PROBE: Final = """
import fcntl, shutil, tempfile
import h5py, numpy
found = {"h5py": h5py.__version__, "hdf5": h5py.version.hdf5_version, "free": shutil.disk_usage(".").free}
try:
    with tempfile.TemporaryDirectory(dir=".") as folder:
        with open(os.path.join(folder, "lock"), "w") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                found["lock"] = str(error)
        path = os.path.join(folder, "probe.h5")
        with h5py.File(path, "w") as file:
            file["values"] = numpy.arange(1000)
        with h5py.File(path, "r") as file:
            found["same"] = bool((file["values"][()] == numpy.arange(1000)).all())
except OSError as error:
    found["problem"] = str(error)
print(json.dumps(found))
"""


@dataclass(frozen=True)
class CommandResult:
    """The result of a subprocess."""

    ok: bool
    """Whether it exited with code 0 before the timeout."""
    out: str
    problem: str
    """Why it is not ok: its last line of output, or a note that it did not start or finish."""
    err: str = ""
    """Standard error, even on success."""


def python_command(program: str, limit_s: int, python: Sequence[str] = (sys.executable,)) -> list[str]:
    """Return the command that runs a small Python program, which kills itself after `limit_s` seconds."""
    return [*python, "-c", _PRELUDE.format(limit=limit_s) + program]


def run_with_timeout(
    line: Sequence[str | os.PathLike[str]], limit_s: float, env: Mapping[str, str] | None = None
) -> CommandResult:
    """Run a command, and capture its output. On timeout, kill it and every process that it started."""
    try:
        child = subprocess.Popen(
            line,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
            start_new_session=True,
        )
    except OSError as error:
        return CommandResult(ok=False, out="", problem=f"{line[0]} cannot be started ({error.strerror})")
    try:
        out, err = child.communicate(timeout=limit_s)
    except subprocess.TimeoutExpired:
        _kill_process_group(child)
        return CommandResult(ok=False, out="", problem=f"no response within {limit_s:g} s")
    if child.returncode:
        lines = [text.strip() for text in (err.strip() or out.strip()).splitlines()]
        return CommandResult(
            ok=False, out=out, problem=lines[-1] if lines else f"exit code {child.returncode}", err=err
        )
    return CommandResult(ok=True, out=out, problem="", err=err)


def _kill_process_group(child: subprocess.Popen[str]) -> None:
    """Send SIGTERM, so that mpiexec stops its ranks, then SIGKILL. A process stuck in the kernel is left behind."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, number)
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.communicate(timeout=1.0)
            return
