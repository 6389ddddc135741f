"""Choose the library that carries the ranks' tensors (``compute.backend``), and say why.

MPI is tested for being CUDA-aware (or ROCm-aware), that is, for accepting pointers to device memory.
A library that does not accept them crashes. So the library is asked first, and tested only if it says yes on all ranks.
The test makes the same calls as training, and checks their results.

Open MPI says yes, but its non-blocking sums crash on such memory (https://github.com/open-mpi/ompi/issues/9845). So
sums and means are point-to-point messages that torch adds up, and not an Iallreduce.

Device pointers help where ranks block on a sum (sync, persyn, synchronous easgd, evaluating a mean), because the copy
to the host is part of that wait. Asynchronous messages (gossip, downpour, easgd with a parameter server) still go
through the host: their copy runs on a separate stream at no cost to training, and their header, the push-sum weights
and the center variable are in host memory.
"""

import socket
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch
from torch import distributed

from structlearn.hpc.accelerator.device_setup import device_identity, select_device
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.flat_buffer import FlatBuffer
from structlearn.hpc.comm.gloo_communicator import GlooCommunicator
from structlearn.hpc.comm.mpi_communicator import MpiCommunicator
from structlearn.hpc.comm.rendezvous import Library, start_store
from structlearn.hpc.comm.torch_communicator import TorchCommunicator
from structlearn.hpc.config.checks.distributed_checks import launcher_problems
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.config.sections.exchange import NoExchange
from structlearn.hpc.machine.cores_and_mpi import SLINGSHOT_ADVICE, slingshot_problem
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import EXIT_STOPPED, ConfigError, RankTimeoutError, RunError

TRIAL_TIMEOUT_S: Final = 120.0
"""Longest time for NCCL or gloo to start and pass the trial."""
_NAMES: Final = {"nccl": "NCCL", "gloo": "gloo"}
_CPU: Final = torch.device("cpu")
_HIDDEN_GPUS: Final = (
    "the ranks of a node cannot see each other's GPUs, which rules out direct copies between them: ask SLURM "
    "with --gpus-per-node, and without --gpus-per-task or --gpu-bind"
)

_PROBE_DEADLINE_S: Final = 60.0
_TEST_SIZES: Final = (7, 2**22)
"""Sizes of the tested messages: a short one, and a long one, which libraries send in another way."""
TEST_TIMEOUT_S: Final = 30.0
"""Timeout of the test, in seconds: a rank whose call has failed never arrives."""
_LEAKED_BUFFERS: Final[list[torch.Tensor]] = []
"""Buffers of failed tests. MPI may still write to them, so they are never freed."""
_OPERATION: Final = "try device pointers (compute.device_pointers: never does without)"


def select_backend(
    config: Config, comm: Communicator, device: torch.device, on_error: Callable[[Exception], object] | None = None
) -> Communicator:
    """Return the communicator to train with. Its ``transport`` says which path tensors take, and why. Collective.

    Args:
        config: the run; its sections ``compute`` and ``exchange`` are read.
        comm: the ranks, from ``connect_ranks``.
        device: this rank's device; of one kind on all ranks.
        on_error: reports an error of NCCL and ends all ranks, from another thread; None: print it and abort.

    Raises:
        RunError: on all ranks, if a backend that was asked for by name does not work.
    """
    if comm.size == 1:
        return comm
    launcher = comm.launcher if isinstance(comm, GlooCommunicator) else ""
    if problems := list(launcher_problems(config, launcher, comm.size)):
        raise ConfigError(problems)
    backend, on_gpu = config.compute.backend, device.type == "cuda"
    hidden = [_HIDDEN_GPUS] if on_gpu and not devices_mutually_visible(comm, device) else []
    chosen, name, reasons = comm, "gloo" if launcher else "MPI", [_default_reason(config, launcher, on_gpu=on_gpu)]
    if library := _library_to_try(config, launcher, on_gpu=on_gpu):
        on_error = on_error or partial(_print_and_abort, comm)
        started = _start_library(comm, library, device, config.compute.deadline_s, on_error)
        if not isinstance(started, str):
            chosen, name = started, _NAMES[library]
            reasons = ["it passed a trial"] if backend == "auto" else reasons
        elif backend == "auto":
            reasons = [f"no NCCL: {started}"]
        else:
            debug = " (NCCL_DEBUG=INFO shows more)" if library == "nccl" and on_gpu else ""
            raise RunError(f"compute.backend: got {backend}, but {'; '.join([started, *hidden])}{debug}; use auto")
    if config.exchange.is_asynchronous and (on_gpu or name != "MPI"):
        reasons.append(f"the messages of {config.exchange.name} always go through MPI and the host")
    if on_gpu:
        reasons += [configure_device_pointers(config, comm, device)] if name == "MPI" else []
        name += " from GPU memory" if chosen.supports_device(device) else " via the host"
    if comm.local_size < comm.size and (problem := slingshot_problem(comm.vendor)):
        reasons.append(f"{problem}: {SLINGSHOT_ADVICE}")
    chosen.transport = f"{name} ({'; '.join(filter(None, [*reasons, *hidden]))})"
    return chosen


def _library_to_try(config: Config, launcher: str, *, on_gpu: bool) -> Library | None:
    """Return the library to start beside the ranks' own, which is gloo under torchrun and otherwise MPI."""
    match config.compute.backend:
        case "nccl":
            return "nccl"
        case "gloo" if not launcher:
            return "gloo"
        case "auto" if on_gpu and uses_allreduce(config):
            return "nccl"
    return None


def _default_reason(config: Config, launcher: str, *, on_gpu: bool) -> str:
    if config.compute.backend != "auto":
        return f"compute.backend: {config.compute.backend}"
    if launcher:
        return f"started by {launcher}"
    return f"{config.exchange.name} sums nothing in a step" if on_gpu else "the default on CPUs"


def _start_library(
    comm: Communicator,
    library: Library,
    device: torch.device,
    deadline_s: float,
    on_error: Callable[[Exception], object],
) -> TorchCommunicator | str:
    """Return a communicator that has passed a trial on all ranks, or else the reason; the same on all ranks."""
    if obstacle := _agree_on_failure(comm, _find_obstacle(comm, library, device)):
        return obstacle
    # Ranks that fail at once wait for those that time out. Their own deadline must not expire meanwhile.
    limit_s, rendezvous, failure = min(TRIAL_TIMEOUT_S, deadline_s / 2), None, ""
    try:
        rendezvous = comm.rendezvous if isinstance(comm, GlooCommunicator) else start_store(comm, deadline_s, limit_s)
    except (OSError, RuntimeError, RankTimeoutError) as error:
        failure = f"the ranks cannot reach each other over TCP ({_describe(error)})"
    if failure := _agree_on_failure(comm, failure):
        return failure
    assert rendezvous is not None
    candidate = TorchCommunicator(comm, rendezvous, library, device if library == "nccl" else _CPU, on_error)
    timed_out = ""
    try:
        candidate.start(limit_s)
    except RankTimeoutError:
        timed_out = f"its trial did not end within {limit_s:g} s"
    except Exception as error:  # noqa: BLE001 - whatever it is, the ranks must agree on it
        failure = f"its trial failed ({_describe(error)})"
    if failure := _agree_on_failure(comm, failure) or _agree_on_failure(comm, timed_out):  # the cause comes first
        candidate.abandon()
        return failure
    return candidate


def _find_obstacle(comm: Communicator, library: Library, device: torch.device) -> str:
    """Return why the library need not even be tried, or an empty string. Collective."""
    missing = f"torch {torch.__version__} is built without it"
    if library == "gloo":
        return "" if distributed.is_available() and distributed.is_gloo_available() else missing
    if device.type != "cuda":
        return "the ranks train on the CPU, and it needs GPUs"
    if len(set(comm.all_gather(device_identity(device), "compare devices"))) < comm.size:
        return "ranks share a GPU, and it needs one for each"
    return "" if distributed.is_available() and distributed.is_nccl_available() else missing


def _agree_on_failure(comm: Communicator, failure: str) -> str:
    """Return the failure of the first rank that has one, or an empty string. Collective."""
    failures: list[str] = comm.all_gather(failure, "agree on compute.backend")
    if len(set(failures)) == 1:
        return failure
    return next(f"on rank {rank}, {each}" for rank, each in enumerate(failures) if each)


def _describe(error: Exception) -> str:
    """Return an error on one line. NCCL's messages have their cause in the last one."""
    return " ".join(str(error).split()) or type(error).__name__


def _print_and_abort(comm: Communicator, error: Exception) -> None:
    print_notice(f"rank {comm.rank}: {error}")
    comm.abort(EXIT_STOPPED)


def find_transport(ranks: Any) -> str:
    """Return the path that a run's tensors would take, on the ranks of ``doctor``. Collective.

    It chooses devices and a backend as a run with ``exchange: sync`` does, with its trials.

    Args:
        ranks: their communicator, or the module ``mpi4py.MPI``.
    """
    config = Config(compute=Compute(deadline_s=_PROBE_DEADLINE_S))
    comm = ranks
    if not isinstance(ranks, Communicator):
        comm = MpiCommunicator(ranks, ranks.COMM_WORLD.Dup(), _PROBE_DEADLINE_S)
    return select_backend(config, comm, select_device(config.compute, comm)).transport


def configure_device_pointers(config: Config, comm: Communicator, device: torch.device) -> str:
    """Find out whether ``comm`` accepts tensors on the ranks' devices, and set its ``device_pointers``. Collective.

    Returns:
        The reason, for the user; empty if no sums of device memory are needed.
    """
    comm.device_pointers = False
    if device.type != "cuda" or not uses_allreduce(config):
        return ""
    if config.compute.device_pointers == "never":
        return "compute.device_pointers: never"
    if not all(comm.all_gather(comm.cuda_aware(), "ask whether MPI takes device pointers")):
        return "the MPI library reports no support for GPU memory"
    if not devices_mutually_visible(comm, device):
        return "MPI cannot read the memory of hidden GPUs"
    comm.device_pointers = all(comm.all_gather(device_pointers_work(comm, device), "agree on device pointers"))
    return f"MPI {'passed' if comm.device_pointers else 'failed'} a trial with device pointers"


def devices_mutually_visible(comm: Communicator, device: torch.device) -> bool:
    """Return whether every rank sees the devices of all ranks on its machine. Collective.

    A library opens the memory of another rank's device by itself. Where SLURM hides that device (--gpus-per-task), it
    ends the run in its first message.
    """
    seen = [device_identity(torch.device("cuda", number)) for number in range(torch.cuda.device_count())]
    everyone = comm.all_gather([socket.gethostname(), device_identity(device), seen], "compare which devices ranks see")
    return all(local in seen for host, local, _ in everyone for there, _, seen in everyone if host == there)


def uses_allreduce(config: Config) -> bool:
    """Return whether the strategy blocks on sums. Otherwise trials, which may crash a library, are skipped."""
    return not config.exchange.is_asynchronous and not isinstance(config.exchange, NoExchange)


def device_pointers_work(comm: Communicator, device: torch.device) -> bool:
    """Return whether sums and means of tensors on a device are right on this rank. Collective.

    If a call fails on this rank but not on the others, these end after TRIAL_S.
    """
    right, used = True, list[torch.Tensor]()
    try:
        for count in _TEST_SIZES:
            shared = (torch.arange(count, device=device) % 251).float()
            local, total = shared + comm.rank, shared * comm.size + comm.size * (comm.size - 1) // 2
            buffer = FlatBuffer([local], direct=True)
            values = buffer.pack([local])
            used += [shared, local, total, values]
            with comm.limit_deadline(TEST_TIMEOUT_S):
                comm.all_reduce_(values, _OPERATION)
            right &= torch.equal(values, total)
            values = buffer.pack([local])
            with comm.limit_deadline(TEST_TIMEOUT_S):
                comm.start_mean(values, _OPERATION).wait()
            right &= torch.allclose(values, total / comm.size)
    except RunError:  # another rank timed out
        raise
    except Exception:  # noqa: BLE001 - whatever it is, messages can still go through the host
        _LEAKED_BUFFERS.extend(used)
        return False
    return right
