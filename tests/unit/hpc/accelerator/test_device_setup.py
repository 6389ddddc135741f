"""The device of a rank."""

import os
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from structlearn.hpc.accelerator import device_setup, gpu_check
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.runtime.errors import RunError
from structlearn.torch_utils.backend_precision import full_precision


class Rank(SingleProcess):
    """One of several ranks; the identities of the others are known before."""

    def __init__(self, rank: int = 0, others: tuple[str, ...] = (), local_rank: int | None = None, local_size: int = 1):
        self.rank, self.size, self.others = rank, len(others) + 1, list(others)
        self.local_rank, self.local_size = rank if local_rank is None else local_rank, local_size

    def all_gather(self, value, what):
        others = [["cpu" if name.startswith("cpu") else "cuda", name] for name in self.others]
        return [*others[: self.rank], value, *others[self.rank :]]


@pytest.fixture
def cuda(monkeypatch):
    """A machine that seems to have CUDA devices: their identities."""

    def install(*identities):
        used = []
        monkeypatch.setattr(torch.cuda, "is_available", lambda: bool(identities))
        monkeypatch.setattr(torch.cuda, "device_count", lambda: len(identities))
        monkeypatch.setattr(
            torch.cuda, "get_device_properties", lambda place: SimpleNamespace(uuid=identities[place.index])
        )
        monkeypatch.setattr(torch.cuda, "set_device", used.append)
        monkeypatch.setattr(gpu_check, "_run_kernels", lambda _, run=gpu_check._run_kernels: run(torch.device("cpu")))
        return used

    return install


@pytest.mark.parametrize("wanted", ["auto", "cpu"])
def test_without_cuda_it_is_the_cpu(cuda, wanted):
    cuda()
    assert device_setup.select_device(Compute(device=wanted), SingleProcess()) == torch.device("cpu")


def test_cuda_asked_for_and_not_there_is_an_error_that_says_what_to_do(cuda):
    cuda()
    with pytest.raises(RunError, match=r"compute\.device: got cuda, but .* no CUDA device here; use cpu or auto"):
        device_setup.select_device(Compute(device="cuda"), SingleProcess())


def test_cpu_is_the_cpu_where_there_is_cuda(cuda):
    assert not cuda("A")
    assert device_setup.select_device(Compute(device="cpu"), SingleProcess()).type == "cpu"


@pytest.mark.parametrize("wanted", ["auto", "cuda"])
def test_each_rank_takes_the_device_of_its_place_on_the_machine(cuda, wanted):
    used = cuda("A", "B", "C")
    chosen = device_setup.select_device(
        Compute(device=wanted), Rank(rank=5, others=("X",) * 5, local_rank=1, local_size=3)
    )
    assert chosen == torch.device("cuda", 1)
    assert used == [chosen]


def test_two_ranks_on_one_device_are_refused_and_named(cuda):
    """Seen by its identity: to both it is cuda:0."""
    cuda("A")
    with pytest.raises(RunError, match=r"ranks \[0, 2\] would all use the CUDA device A") as caught:
        device_setup.select_device(Compute(), Rank(rank=0, others=("B", "A"), local_rank=0))
    assert "--gpus-per-node" in str(caught.value)
    assert "compute.share_devices: true" in str(caught.value)


def test_more_ranks_than_devices_are_refused(cuda):
    cuda("A", "B")
    with pytest.raises(RunError, match=r"ranks \[0, 2\]"):
        device_setup.select_device(Compute(), Rank(rank=2, others=("A", "B"), local_rank=2, local_size=3))


def test_they_may_share_where_that_is_asked_for(cuda):
    cuda("A", "B")
    config = Compute(share_devices=True)
    assert device_setup.select_device(config, Rank(rank=2, others=("A", "B"), local_rank=2)).index == 0


def test_ranks_on_cpus_never_count_as_sharing(cuda):
    cuda()
    assert device_setup.select_device(Compute(), Rank(rank=1, others=("cpu of rank 0",))).type == "cpu"


# --- threads and determinism -------------------------------------------------------------------------------


@pytest.fixture
def called(monkeypatch):
    """What is asked of torch, which these tests must not change."""
    called = {}
    monkeypatch.setattr(torch, "set_num_threads", lambda number: called.update(threads=number))
    monkeypatch.setattr(torch, "use_deterministic_algorithms", lambda on: called.update(deterministic=on))
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(8)))
    monkeypatch.setenv("OMP_NUM_THREADS", "set")
    monkeypatch.delenv("OMP_NUM_THREADS")
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", "set")
    monkeypatch.delenv("CUBLAS_WORKSPACE_CONFIG")
    return called


@pytest.mark.parametrize(("ranks", "threads"), [(1, 8), (2, 4), (3, 2), (8, 1), (20, 1)])
def test_the_cores_are_shared_among_the_ranks_of_the_machine(called, ranks, threads):
    device_setup.configure_torch(Compute(), Rank(local_size=ranks))
    assert called == {"threads": threads}


def test_the_environments_number_of_threads_stays(called, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    device_setup.configure_torch(Compute(), SingleProcess())
    assert called == {}


def test_the_configs_number_of_threads_comes_first(called, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    device_setup.configure_torch(Compute(threads=5), SingleProcess())
    assert called == {"threads": 5}


def test_determinism_is_asked_for_with_what_cublas_needs(called):
    device_setup.configure_torch(Compute(deterministic=True, threads=1), SingleProcess())
    assert called["deterministic"] is True
    assert os.environ["CUBLAS_WORKSPACE_CONFIG"] == ":4096:8"


def test_without_asking_nothing_is_made_deterministic(called):
    device_setup.configure_torch(Compute(), SingleProcess())
    assert "deterministic" not in called
    assert "CUBLAS_WORKSPACE_CONFIG" not in os.environ


# --- kinds of devices --------------------------------------------------------------------------------------


def test_devices_that_torch_cannot_use_are_told_and_not_passed_over_in_silence(cuda, monkeypatch, capsys):
    cuda()
    monkeypatch.setattr(device_setup, "count_cuda_devices", lambda: 4)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    assert device_setup.select_device(Compute(), SingleProcess()).type == "cpu"
    assert "finds 4 CUDA devices here, which torch cannot use" in capsys.readouterr().err
    assert device_setup.select_device(Compute(device="cpu"), SingleProcess()).type == "cpu"
    monkeypatch.setattr(torch.version, "cuda", None)  # a torch without CUDA was installed on purpose
    assert device_setup.select_device(Compute(), SingleProcess()).type == "cpu"
    assert not capsys.readouterr().err


def test_ranks_on_devices_of_two_kinds_are_refused(cuda):
    cuda("A")
    with pytest.raises(RunError, match=r"ranks \[1\] would train on cpu, and rank 0 on cuda"):
        device_setup.select_device(Compute(), Rank(rank=0, others=("cpu of rank 1",)))


def test_ranks_that_share_a_device_share_its_memory(cuda):
    cuda("A", "B")
    assert device_setup.ranks_per_device(torch.device("cuda", 0), Rank(local_size=5)) == 3
    assert device_setup.ranks_per_device(torch.device("cpu"), Rank(local_size=5)) == 1


def test_a_layer_without_a_deterministic_backward_pass_is_named_before_the_first_step():
    net = nn.Sequential(nn.Conv2d(3, 4, 3), nn.AdaptiveAvgPool2d(1), nn.AdaptiveAvgPool2d(7))
    for config, where in ((Compute(), "cuda"), (Compute(deterministic=True), "cpu")):
        device_setup.check_deterministic(config, net, torch.device(where))
    with pytest.raises(RunError, match=r"deterministic: true, but 2, an AdaptiveAvgPool2d to 7"):
        device_setup.check_deterministic(Compute(deterministic=True), net, torch.device("cuda"))


@pytest.mark.parametrize(
    ("ranks", "expected"),
    [
        ([["a", [0, 1, 2, 3]], ["a", [0, 1, 2, 3]]], 2),  # mpiexec leaves all cores to both
        ([["a", [0, 1, 2, 3]], ["a", [4, 5, 6, 7]]], 4),  # srun gives each its own
        ([["a", [0, 1, 2, 3]], ["b", [0, 1, 2, 3]]], 4),  # on two nodes
        ([["a", [0, 1, 2, 3]]] * 8, 1),
    ],
)
def test_a_rank_counts_its_part_of_the_cores(monkeypatch, ranks, expected) -> None:
    class Ranks(SingleProcess):
        def all_gather(self, value, what):
            assert value == ranks[0]
            return ranks

    monkeypatch.setattr("socket.gethostname", lambda: "a")
    monkeypatch.setattr(device_setup, "usable_cores", lambda: [0, 1, 2, 3])
    assert device_setup.cores_per_rank(Ranks()) == expected


@pytest.mark.parametrize(
    ("keys", "device", "capability", "is_shown"),
    [
        ({}, "cuda", (8, 0), True),
        ({}, "cuda", (7, 5), False),
        ({}, "cpu", (8, 0), False),
        ({"tf32": False}, "cuda", (9, 0), False),
        ({"tf32": True}, "cuda", (9, 0), False),
        ({"precision": "bfloat16"}, "cuda", (9, 0), False),
    ],
)
def test_only_unchosen_float32_on_a_gpu_with_tf32_gets_the_notice(monkeypatch, keys, device, capability, is_shown):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
    assert bool(device_setup.slow_precision_notice(Compute(**keys), torch.device(device))) == is_shown


def test_a_program_that_has_allowed_tf32_gets_no_notice(monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (8, 0))
    with full_precision():  # it restores the switches
        torch.set_float32_matmul_precision("high")
        assert device_setup.slow_precision_notice(Compute(), torch.device("cuda")) is None
