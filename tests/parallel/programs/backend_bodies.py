"""Test bodies of torch.distributed as the backend: under mpiexec, or with the variables of torchrun.

It runs the bodies of ``bodies.py`` and ``sync_bodies.py`` that are not about MPI itself, and those below.
"""

import os
import signal
import sys
import threading
from contextlib import nullcontext
from unittest.mock import patch

import bodies
import pytest
import sync_bodies
import torch
from rank_placement import place_tensors

from structlearn.hpc.accelerator import backend_selection
from structlearn.hpc.accelerator.backend_selection import select_backend
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.comm.torch_communicator import TorchCommunicator
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.runtime.errors import ConfigError, RankTimeoutError, RunError

CPU = torch.device("cpu")
GLOO = Config(compute=Compute(backend="gloo"))
MPI_ONLY = ("mpi", "relay", "sums_go_the_way", "never")
ROUNDED_BY_SIZE = ("size_of_buckets", "bits_of_packed_ones")
"""With more than two ranks, the order of a ring's sum depends on an element's place in its message."""


def sixteen_bits_are_added_in_32_in_rank_order(comm: Communicator) -> None:
    for dtype in (torch.bfloat16, torch.float16):
        given = (torch.rand(comm.size, 1001, generator=torch.Generator().manual_seed(0)) * 60000).to(dtype)
        values = given[comm.rank].clone()
        comm.start_mean(values, "test").wait()
        assert torch.equal(values, (sum(given.float()) / comm.size).to(dtype))


def a_wait_has_its_deadline_and_label_and_handles_signals(comm: Communicator) -> None:
    """The other ranks start their part only when rank 0 has seen both."""
    group, values, seen = comm.open_all_to_all(), torch.ones(3), []
    if comm.rank == 0:
        pending = comm.start_mean(values, "the test's mean")
        with comm.limit_deadline(0.2), pytest.raises(RankTimeoutError, match=r"in: the test's mean .*0\.2"):
            pending.wait()
        signal.signal(signal.SIGUSR1, lambda *_: seen.append(1 / 0))
        with pytest.raises(ZeroDivisionError):  # noqa: PT012 - on a slow machine, the signal comes before the wait
            threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGUSR1)).start()
            pending.wait()
    rows = torch.zeros((comm.size, 1), dtype=torch.uint8)
    group.start(rows, rows.clone(), "test").wait()
    (pending if comm.rank == 0 else comm.start_mean(values, "test")).wait()
    assert torch.equal(values, torch.ones(3))


def the_default_group_and_the_environment_are_left_alone(comm: Communicator) -> None:
    assert not torch.distributed.is_initialized()
    assert not {"GLOO_SOCKET_IFNAME", "TORCH_NCCL_ASYNC_ERROR_HANDLING"} & os.environ.keys()
    assert ("mpi4py.MPI" in sys.modules) == comm.has_channels == ("MASTER_ADDR" not in os.environ)
    if not comm.has_channels:
        with pytest.raises(ConfigError, match=r"needs MPI.*started by torchrun"):
            comm.open_channel()


def check_failed_trials(mpi: Communicator) -> None:
    """Gloo stands in for NCCL. Whatever happens to one rank, all get the same outcome and the same reason."""
    check_means, start_store = TorchCommunicator._check_means, backend_selection.start_store

    def fails(self, group):
        check_means(self, group)
        if mpi.rank == 1:
            raise RuntimeError("unhandled system\nerror")

    def hangs(self, group):
        check_means(self, group)
        if mpi.rank == 1:
            threading.Event().wait()

    def start_store_patiently(comm, deadline_s, _limit_s):
        return start_store(comm, deadline_s, 120)

    for trial, reason, limit_s in (
        (fails, "on rank 1, its trial failed (unhandled system error)", 60),
        (hangs, "its trial did not end within 1 s", 1),
    ):
        with (
            patch.object(TorchCommunicator, "_check_means", trial),
            patch.object(backend_selection, "_library_to_try", return_value="gloo"),
            patch.object(backend_selection, "TRIAL_TIMEOUT_S", limit_s),
            patch.object(backend_selection, "start_store", start_store_patiently),
        ):
            assert select_backend(Config(), mpi, CPU) is mpi
            assert mpi.transport.startswith("MPI (no NCCL: ")
            assert reason in mpi.transport
            assert len(set(mpi.all_gather(mpi.transport, "test"))) == 1
    with (
        patch.object(TorchCommunicator, "_check_means", fails),
        pytest.raises(RunError, match=r"compute.backend: got gloo, but on rank 1, its trial failed .*; use auto"),
    ):
        select_backend(GLOO, mpi, CPU)
    with (
        patch("socket.create_server", side_effect=OSError("no port")) if mpi.rank == 0 else nullcontext(),
        pytest.raises(RunError, match=r"rank 0 cannot listen on .*no port"),
    ):
        select_backend(GLOO, mpi, CPU)
    with pytest.raises(RunError, match="got nccl, but the ranks train on the CPU"):
        select_backend(Config(compute=Compute(backend="nccl")), mpi, CPU)
    assert select_backend(Config(), mpi, CPU).transport == "MPI (the default on CPUs)"


def check_nccl(connected: Communicator) -> None:
    """With a GPU for each rank, NCCL does the same with their tensors."""
    device = place_tensors(connected.local_rank)
    if device.type != "cuda" or torch.cuda.device_count() < connected.size:
        return
    comm = select_backend(Config(compute=Compute(backend="nccl")), connected, device)
    training = sync_bodies.TRAINING if connected.has_channels else []
    for body in (
        bodies.sum_is_over_all_ranks,
        bodies.sum_is_bit_identical_on_all_ranks,
        bodies.all_to_all_transposes_the_rows_beside_other_collectives,
        sync_bodies.means_are_means_whatever_the_size_and_the_kind,
        sixteen_bits_are_added_in_32_in_rank_order,
        *(body for body in training if not any(word in body.__name__ for word in MPI_ONLY + ROUNDED_BY_SIZE)),
    ):
        body(comm)
        comm.barrier("end")


def main() -> None:
    torch.set_num_threads(1)
    connected = connect_ranks(deadline_s=120.0)
    try:
        comm = select_backend(GLOO, connected, CPU)
        assert comm.transport == "gloo (compute.backend: gloo)"
        skipped = MPI_ONLY + ROUNDED_BY_SIZE
        shared = bodies.BODIES + sync_bodies.BODIES * connected.has_channels  # sync runs the same code either way
        for body in (
            *(body for body in shared if not any(word in body.__name__ for word in skipped)),
            sixteen_bits_are_added_in_32_in_rank_order,
            a_wait_has_its_deadline_and_label_and_handles_signals,
            the_default_group_and_the_environment_are_left_alone,
        ):
            body(comm)
            comm.barrier("end")
        if connected.has_channels:
            check_failed_trials(connected)
        check_nccl(connected)
    except BaseException:  # noqa: BLE001 - one rank must end all
        import traceback

        traceback.print_exc()
        sys.stderr.flush()
        connected.abort(1)
    print("passed\n", end="", flush=True)
    comm.set_exit_deadline()


if __name__ == "__main__":
    main()
