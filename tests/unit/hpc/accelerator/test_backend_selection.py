"""Which path the tensors of GPUs take, and the reason that is given. NCCL and the devices are stand-ins."""

import pytest
import torch

from structlearn.hpc.accelerator import backend_selection
from structlearn.hpc.accelerator.backend_selection import select_backend
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.comm.torch_communicator import TorchCommunicator
from structlearn.hpc.config.checks.distributed_checks import backend_problems, launcher_problems
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.machine import cores_and_mpi
from structlearn.hpc.runtime.errors import RunError

CUDA = torch.device("cuda", 0)
GOSSIP = {"exchange": {"name": "gossip", "rho": 0.1}}
HOST = "the MPI library reports no support for GPU memory"


class Two(SingleProcess):
    """Rank 0 of two on one node. The other says the same, except for the name of its GPU."""

    size = local_size = 2

    def __init__(self, other: str = "B") -> None:
        self.other = other

    def all_gather(self, value, label):
        return [value, self.other if label == "compare devices" else value]


@pytest.fixture
def machine(monkeypatch):
    def set_up(*, nccl: bool = True, visible: bool = True, error: Exception | None = None) -> None:
        def start(self, limit_s):
            if error:
                raise error

        monkeypatch.setattr(backend_selection, "device_identity", lambda _: "A")
        monkeypatch.setattr(backend_selection, "devices_mutually_visible", lambda *_: visible)
        monkeypatch.setattr(backend_selection, "start_store", lambda *_: type("Store", (), {"deadline_s": 9}))
        monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: nccl)
        monkeypatch.setattr(TorchCommunicator, "start", start)

    return set_up


@pytest.mark.parametrize(
    ("values", "state", "other", "said"),
    [
        ({}, {}, "B", "NCCL from GPU memory (it passed a trial)"),
        ({}, {"visible": False}, "B", "NCCL from GPU memory (it passed a trial; the ranks of a node cannot see each"),
        ({}, {}, "A", f"MPI via the host (no NCCL: ranks share a GPU, and it needs one for each; {HOST})"),
        ({}, {"nccl": False}, "B", f"MPI via the host (no NCCL: torch {torch.__version__} is built without it;"),
        ({}, {"error": RuntimeError("no\nroute")}, "B", "MPI via the host (no NCCL: its trial failed (no route);"),
        ({"compute": {"backend": "mpi"}}, {}, "B", f"MPI via the host (compute.backend: mpi; {HOST})"),
        ({"compute": {"backend": "gloo"}}, {}, "B", "gloo via the host (compute.backend: gloo)"),
        (GOSSIP, {}, "B", "MPI via the host (gossip sums nothing in a step; the messages of gossip always go"),
    ],
)
def test_the_path_and_its_reason(values, state, other, said, machine):
    machine(**state)
    comm = select_backend(validate_config(values), Two(other), CUDA)
    assert comm.transport.startswith(said)
    assert comm.supports_device(CUDA) == comm.is_stream_ordered(CUDA) == said.startswith("NCCL")


def test_nccl_by_name_does_not_fall_back(machine):
    machine(visible=False, error=RuntimeError("invalid device ordinal"))
    with pytest.raises(RunError, match=r"got nccl, but its trial failed \(invalid device ordinal\).*--gpus-per-node"):
        select_backend(validate_config({"compute": {"backend": "nccl"}}), Two(), CUDA)


@pytest.mark.parametrize(
    ("compute", "words"),
    [
        ({"backend": "nccl", "device": "cpu"}, "needs GPUs"),
        ({"backend": "gloo", "fault_tolerance": "shrink"}, "only MPI can continue"),
    ],
)
def test_what_cannot_work_is_refused_before_any_rank_starts(compute, words):
    (problem,) = backend_problems(validate_config({"compute": compute, **GOSSIP}), None)
    assert words in problem


@pytest.mark.parametrize(
    ("values", "needs_mpi"),
    [
        ({"exchange": {"name": "persyn", "tau": 2}}, False),
        ({"exchange": {"name": "easgd", "tau": 2, "mode": "sync"}}, False),
        ({"exchange": {"name": "none"}}, False),
        ({"exchange": {"name": "easgd", "tau": 2}}, True),
        ({"exchange": {"name": "downpour", "tau": 2}}, True),
        ({"compute": {"backend": "mpi"}}, True),
    ],
)
def test_what_needs_mpi_under_torchrun(values, needs_mpi):
    config = validate_config(values)
    assert ["started by torchrun" in each for each in launcher_problems(config, "torchrun", 2)] == [True] * needs_mpi
    assert not list(launcher_problems(config, "", 2))


@pytest.mark.parametrize(
    ("symbols", "aware"),
    [
        ({"MPIX_Query_cuda_support": lambda: 0, "MPIX_Query_rocm_support": lambda: 1}, True),  # Open MPI
        ({"MPIX_Query_cuda_support": lambda: 0, "MPIX_Query_hip_support": lambda: 1}, True),  # MPICH
        ({"MPIX_GPU_query_support": lambda kind, out: setattr(out._obj, "value", kind == 2)}, True),  # Cray MPICH
        ({"MPIX_Query_cuda_support": lambda: 1, "MPIX_Query_hip_support": lambda: 0}, False),
    ],
)
def test_under_rocm_mpi_is_asked_about_rocm(symbols, aware, monkeypatch):
    monkeypatch.setattr(cores_and_mpi, "torch_gpu_platform", lambda: "hip")
    monkeypatch.setattr(cores_and_mpi.ctypes, "CDLL", lambda _: type("Library", (), symbols))
    assert cores_and_mpi.is_cuda_aware_mpi("MPI.so") is aware


def test_a_wheel_on_slingshot_is_a_problem_and_the_library_of_the_site_is_none(tmp_path, monkeypatch):
    monkeypatch.setattr(cores_and_mpi.metadata, "version", lambda _: "5.0.2")
    assert not cores_and_mpi.slingshot_problem("MPICH Version: 5.0.2", tmp_path)
    (tmp_path / "cxi0").touch()
    assert "Slingshot" in cores_and_mpi.slingshot_problem("MPICH Version: 5.0.2", tmp_path)
    assert not cores_and_mpi.slingshot_problem("MPICH Version: 4.2.3", tmp_path)
    assert "Slingshot" in cores_and_mpi.slingshot_problem("Open MPI v4.1.7rc1, package: Open MPI", tmp_path)
    assert not cores_and_mpi.slingshot_problem("Open MPI v4.1.7rc1", tmp_path / "no-adapter")
    assert not cores_and_mpi.slingshot_problem("Open MPI v5.0.7", tmp_path)
    assert not cores_and_mpi.slingshot_problem("MPI VERSION : CRAY MPICH version 8.1.28", tmp_path)
