"""torch.distributed as the backend, through gloo: beside MPI, and under torchrun without it."""

import json
import socket
import subprocess
import sys
from pathlib import Path

import h5py
import pytest
import torch
from devices import ON_CUDA

from tests.support import identical

SUPPORT = Path(__file__).parent.parent / "support"

pytestmark = [pytest.mark.device_ci, pytest.mark.parallel]

BODIES = str(Path(__file__).parent / "programs" / "backend_bodies.py")
RUN = (
    *("--data.name", "digits", "--data.train_size", "512", "--model.name", "troubled:build", "--epochs", "3"),
    *("--optimizer.name", "sgd"),
    *("--progress", "plain"),
)
"""Epochs of 8 steps: the ranks read each vote on a stop at the end of one."""
TRAIN = ("-m", "structlearn.jobs", "train", *RUN)


def free_port() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return str(server.getsockname()[1])


@pytest.fixture
def env(environment):
    return environment | {"PYTHONPATH": f"{environment['PYTHONPATH']}:{SUPPORT}"}


@pytest.fixture
def as_torchrun(env, tmp_path):
    """Start two processes with torchrun's variables and its store; this shows each one's exit code and output."""
    from torch.distributed import TCPStore

    def run(*program: str, **more: str) -> list[tuple[int, str]]:
        listener = socket.create_server(("127.0.0.1", 0))
        port = listener.getsockname()[1]
        store = TCPStore("127.0.0.1", port, is_master=True, master_listen_fd=listener.detach())
        shared = {
            "WORLD_SIZE": "2",
            "LOCAL_WORLD_SIZE": "2",
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(store.port),
        }
        shared |= {"TORCHELASTIC_RUN_ID": "none", "TORCHELASTIC_USE_AGENT_STORE": "True", **more}
        processes = [
            subprocess.Popen(
                [sys.executable, *program], env=env | shared | {"RANK": rank, "LOCAL_RANK": rank}, cwd=tmp_path,
                stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            )
            for rank in "01"
        ]  # fmt: skip
        try:
            outputs = [process.communicate(timeout=300)[0] for process in processes]
        finally:
            for process in processes:
                process.kill()
        return [(process.returncode, output) for process, output in zip(processes, outputs, strict=True)]

    return run


def test_gloo_beside_mpi_does_what_every_communicator_does_and_ranks_agree_on_failed_trials(ranks):
    done = ranks(3, BODIES)
    assert (done.returncode, done.stdout) == (0, "passed\n" * 3), done.stderr


def test_gloo_alone_does_what_every_communicator_does(as_torchrun):
    assert as_torchrun(BODIES) == [(0, "passed\n")] * 2


def test_ranks_connect_although_their_agents_have_counted_different_restarts(as_torchrun, tmp_path):
    (tmp_path / "restarted.py").write_text(
        "import os\n"
        "from structlearn.hpc.comm.connect import connect_ranks\n"
        "os.environ['TORCHELASTIC_RESTART_COUNT'] = os.environ['RANK']\n"
        "print(connect_ranks(60).all_gather(os.environ['RANK'], 'test'))\n"
    )
    assert as_torchrun("restarted.py") == [(0, "['0', '1']\n")] * 2


@pytest.mark.slow
@pytest.mark.skipif(ON_CUDA and torch.cuda.device_count() < 2, reason="NCCL needs a GPU for each rank")
def test_a_run_is_stopped_fails_and_resumes_under_torchrun_to_the_bits_of_mpi(as_torchrun, train, env, tmp_path):
    transport = "NCCL from GPU memory (it passed a trial)" if ON_CUDA else "gloo (started by torchrun)"
    stopped = as_torchrun(*TRAIN, "--run_dir", "r", TROUBLE="term 1 2")
    assert [code for code, _ in stopped] == [75, 75], stopped
    assert f"tensors go through {transport}" in stopped[0][1]

    failed = as_torchrun(*TRAIN, "--run_dir", "r", TROUBLE="raise 1 2")
    assert failed[0][0] != 0
    assert failed[1][0] == 1
    (message,) = [line for _, output in failed for line in output.splitlines() if line.startswith("structlearn:")]
    assert message.startswith("structlearn: rank 1: ValueError: the model has had enough")
    assert json.loads((tmp_path / "r" / "status.json").read_text())["state"] == "failed"

    torchrun = ["-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1"]
    done = train(
        *RUN, "--run_dir", "r", env=env, program=(*torchrun, f"--master-port={free_port()}", "-m", "structlearn.jobs")
    )
    assert done.returncode == 0, done.stderr
    assert "resumed at" in done.stdout
    with h5py.File(tmp_path / "r" / "record.h5") as record:
        versions = json.loads(record.attrs["versions"])
    assert (versions["mpi"], versions["transport"]) == ("none", transport)

    whole = train(*RUN, "--run_dir", "mpi", "--ranks", "2", env=env)
    assert f"tensors go through {transport if ON_CUDA else 'MPI (the default on CPUs)'}" in whole.stdout, whole.stderr
    assert identical.differences(tmp_path / "r", tmp_path / "mpi") == []


def test_what_needs_mpi_is_one_error_that_names_the_launcher(as_torchrun, tmp_path):
    refused = as_torchrun(*TRAIN, "--run_dir", "r", "--exchange", "{name: gossip, rho: 0.1}")
    assert [code for code, _ in refused] == [2, 2]
    (message,) = "".join(output for _, output in refused).splitlines()
    assert "exchange.name: gossip needs MPI, but this is one of 2 processes started by torchrun" in message
    assert not (tmp_path / "r").exists()
