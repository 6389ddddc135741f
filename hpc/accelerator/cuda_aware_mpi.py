"""Test whether MPI is CUDA-aware (or ROCm-aware), that is, accepts pointers to device memory.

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
from typing import Final

import torch

from structlearn.hpc.accelerator.device_setup import device_identity
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.flat_buffer import FlatBuffer
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import NoExchange
from structlearn.hpc.runtime.errors import RunError

_TEST_SIZES: Final = (7, 2**22)
"""Sizes of the tested messages: a short one, and a long one, which libraries send in another way."""
TEST_TIMEOUT_S: Final = 30.0
"""Timeout of the test, in seconds: a rank whose call has failed never arrives."""
_LEAKED_BUFFERS: Final[list[torch.Tensor]] = []
"""Buffers of failed tests. MPI may still write to them, so they are never freed."""
_OPERATION: Final = "try device pointers (compute.device_pointers: never does without)"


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
