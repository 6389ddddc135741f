"""Test bodies that hold for any number of ranks: the same body runs on the one-process communicator and on MPI.

mpiexec -n 3 python bodies.py sum_is_over_all_ranks max_is_the_largest
"""

import os
import sys
import time
from unittest.mock import patch

import numpy as np
import pytest
import torch

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.runtime.errors import RankTimeoutError


def sum_is_over_all_ranks(comm: Communicator) -> None:
    for count in (1, 1000, 300_000):
        values = torch.arange(count, dtype=torch.float32) + comm.rank
        comm.all_reduce_(values, "test")
        ranks = comm.size * (comm.size - 1) / 2
        assert torch.equal(values, torch.arange(count, dtype=torch.float32) * comm.size + ranks)


def more_than_mpi_can_count_arrives_whole(comm: Communicator) -> None:
    """With a small limit; ``large_messages.py`` has the real sizes."""
    with patch("structlearn.hpc.comm.transfer.MAX_COUNT", 999):
        for count in (999, 1000, 1998, 20_001):
            whole = torch.arange(count, dtype=torch.float32)
            summed, mean, told = (whole + 2 * comm.rank for _ in range(3))
            comm.all_reduce_(summed, "test")
            comm.start_mean(mean, "test").wait()
            comm.broadcast_(told, "test")
            assert torch.equal(mean, whole + comm.size - 1)
            assert torch.equal(summed, mean * comm.size)
            assert torch.equal(told, whole)
            if comm.size > 1:
                channel, room = comm.open_channel(), np.zeros(20_001, np.uint8)
                sent = np.random.default_rng(0).integers(1, 256, count, np.uint8)
                flights = [channel.receive(room), channel.send(sent, (comm.rank + 1) % comm.size)]
                while flights := [flight for flight in flights if not flight.done()]:
                    time.sleep(0.001)
                assert np.array_equal(np.trim_zeros(room, "b"), sent)


def all_to_all_transposes_the_rows_beside_other_collectives(comm: Communicator) -> None:
    group = comm.open_all_to_all()
    for count in (1, 300_000):
        rows = torch.randint(256, (comm.size, comm.size, count), generator=torch.Generator().manual_seed(0)).byte()
        into = torch.zeros_like(rows[0])
        if comm.rank == 0:  # in another order than on the other ranks
            maximum = comm.start_max(comm.rank, "test")
        pending = group.start(rows[comm.rank], into, "test")
        if comm.rank != 0:
            maximum = comm.start_max(comm.rank, "test")
        pending.wait()
        assert torch.equal(into, rows[:, comm.rank])
        assert maximum.wait() == comm.size - 1
        group.start(rows[comm.rank, :1].expand_as(into), into, "test").wait()
        assert torch.equal(into, rows[:, 0])


def sum_is_bit_identical_on_all_ranks(comm: Communicator) -> None:
    generator = torch.Generator().manual_seed(comm.rank)
    values = torch.randn(100_003, generator=generator)
    comm.all_reduce_(values, "test")
    digests = comm.all_gather(values.view(torch.int32).sum(dtype=torch.int64).item(), "test")
    assert len(set(digests)) == 1


def broadcast_comes_from_the_root(comm: Communicator) -> None:
    for root in range(comm.size):
        values = torch.full((7,), float(comm.rank))
        comm.broadcast_(values, "test", root)
        assert torch.equal(values, torch.full((7,), float(root)))


def gather_keeps_order_and_content(comm: Communicator) -> None:
    mine = {"rank": comm.rank, "text": "ä" * comm.rank, "none": None, "list": list(range(comm.rank))}
    everyone = comm.all_gather(mine, "test")
    assert [value["rank"] for value in everyone] == list(range(comm.size))
    assert everyone[comm.rank] == mine


def subgroup_has_only_its_members(comm: Communicator) -> None:
    members = list(range(comm.size))[-2:]
    comm.barrier("test")
    if comm.rank in members:
        group = comm.subgroup(members)
        assert (group.rank, group.size) == (members.index(comm.rank), len(members))
        assert group.all_gather(comm.rank, "test") == members
    comm.barrier("test")


def max_is_the_largest(comm: Communicator) -> None:
    pending = comm.start_max(comm.rank, "test")
    assert pending.wait() == comm.size - 1


def local_ranks_are_known(comm: Communicator) -> None:
    everyone = comm.all_gather([comm.local_rank, comm.local_size], "test")
    apart = os.environ.get("MPIR_CVAR_NOLOCAL") == "1" and comm.vendor.startswith("MPICH")  # told that no rank is near
    assert everyone == [[0, 1] if apart else [rank, comm.size] for rank in range(comm.size)]


def what_mpi_cannot_name_is_a_rank_that_is_gone(comm: Communicator) -> None:
    assert not comm.is_rank_failure(ValueError("something else"))
    if comm.size > 1:
        from mpi4py import MPI

        assert comm.is_rank_failure(MPI.Exception(MPI.ERR_OTHER))
        assert comm.is_rank_failure(MPI.Exception(MPI.ERR_IN_STATUS))
        assert not comm.is_rank_failure(MPI.Exception(MPI.ERR_TRUNCATE))


def a_rank_that_never_comes_is_an_error(comm: Communicator) -> None:
    if comm.size == 1:
        comm.barrier("nobody to wait for")
        return
    if comm.rank == 0:
        with comm.limit_deadline(1.0), pytest.raises(RankTimeoutError, match="the test's barrier"):
            comm.barrier("the test's barrier")
        print("passed", "a_rank_that_never_comes", flush=True)
        comm.abort(0)
    time.sleep(200)  # then comes after all: a rank that still waits fails, for its barrier ends well


BODIES = [body for name, body in list(globals().items()) if getattr(body, "__module__", "") == __name__]

if __name__ == "__main__":
    chosen = [body for body in BODIES if body.__name__ in sys.argv[1:]]
    communicator = connect_ranks(deadline_s=300.0)
    assert not isinstance(communicator, SingleProcess)
    assert communicator._deadline_s == 300.0
    try:
        for body in chosen:
            body(communicator)
            communicator.barrier("end")
            print(f"passed {body.__name__}\n", end="", flush=True)  # in one piece: other ranks write, too
    except BaseException:  # noqa: BLE001 - one rank must end all
        import traceback

        traceback.print_exc()
        sys.stderr.flush()
        communicator.abort(1)
