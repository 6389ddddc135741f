"""The groups of ranks that each share one model (``compute.shard``)."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from structlearn.hpc.comm.communicator import Communicator, uses_nccl
from structlearn.hpc.comm.deadlines import ConnectionLostError
from structlearn.hpc.comm.gloo_communicator import GlooCommunicator
from structlearn.hpc.comm.rendezvous import start_store
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.comm.torch_communicator import TorchCommunicator
from structlearn.hpc.runtime.errors import RunError


class ShardGroups(NamedTuple):
    """A rank's place among the groups. Consecutive ranks form a group, so that it is within a node if it fits."""

    within: Communicator
    """The ranks of its group."""
    across: Communicator
    """The ranks that hold the same shard, one of each group."""
    mesh: Any
    """The `DeviceMesh` of its group, which FSDP2 takes."""


def open_shard_groups(
    comm: Communicator,
    size: int,
    device: torch.device,
    deadline_s: float,
    select_backend: Callable[[Communicator], Communicator],
) -> ShardGroups:
    """Divide the ranks into groups of a size. Collective. Raises RunError on GPUs without NCCL."""
    if device.type == "cuda" and not uses_nccl(comm, device):  # over gloo, DTensor's gather may crash (pytorch#132471)
        raise RunError(
            f"compute.shard: got {size}, which needs NCCL on GPUs, but tensors go through {comm.transport}. Give each "
            f"rank a GPU of its own and compute.backend: auto (NCCL_DEBUG=INFO shows why a trial fails), or give 1"
        )
    host = comm.host if isinstance(comm, TorchCommunicator) else comm
    rendezvous = host.rendezvous if isinstance(host, GlooCommunicator) else start_store(host, deadline_s, deadline_s)
    mesh = rendezvous.create_mesh("nccl" if device.type == "cuda" else "gloo", device, size)
    if size == comm.size:
        return ShardGroups(comm, SingleProcess(), mesh)

    def connect(members: range) -> Communicator:
        comm.barrier("form the groups of compute.shard")
        return select_backend(comm.subgroup(list(members)))

    position = comm.rank % size
    first = comm.rank - position
    return ShardGroups(connect(range(first, first + size)), connect(range(position, comm.size, size)), mesh)


@contextmanager
def reporting_lost_ranks() -> Iterator[None]:
    """Turn a failure or timeout of FSDP's own collectives into the error after which a run is resumed."""
    try:
        yield
    except RuntimeError as error:
        if "gloo/transport" not in str(error) and type(error).__name__ != "DistBackendError":
            raise
        raise ConnectionLostError(f"in: exchange shards: {str(error).partition('. This is typically')[0]}") from None
