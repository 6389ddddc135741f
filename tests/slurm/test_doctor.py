"""The doctor on a real SLURM: what it finds there, and a job that proves it."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

BARE = """
from structlearn.jobs import cli
from structlearn.jobs.commands import doctor
doctor.CHECKS = {}
cli.main()
"""
"""The command without its questions to this machine, which cost time and are no matter of the cluster."""
CLUSTER_ONLY = BARE.replace("{}", '{"slurm": doctor.CHECKS["slurm"]}')
pytestmark = [pytest.mark.slurm, pytest.mark.slow]


@pytest.fixture
def start(tmp_path, environment):
    """The command on a login node, in a folder of its own."""

    def begin(cluster, *arguments: str) -> subprocess.Popen[str]:
        (tmp_path / "here").mkdir(exist_ok=True)
        program = ["-c", BARE] if "--test-job" in arguments else ["-m", "structlearn.jobs"]
        if cluster.accounting:  # the whole command is tested without accounting
            program = ["-c", CLUSTER_ONLY]
        line = [sys.executable, *program, "doctor", "--json", *arguments]
        pipe = subprocess.PIPE
        return subprocess.Popen(
            line, env=cluster.env() | environment, cwd=tmp_path / "here", stdout=pipe, stderr=pipe, text=True
        )

    return begin


@pytest.fixture
def doctor(start):
    """(exit code, findings by name, standard error)."""

    def ask(cluster, *arguments: str) -> tuple[int, dict, str]:
        child = start(cluster, *arguments)
        out, err = child.communicate(timeout=400)
        assert out, err + cluster.logs()
        return child.returncode, {each["what"]: each for each in json.loads(out)["checks"]}, err

    return ask


def left(tmp_path: Path) -> list[str]:
    return [path.name for path in (tmp_path / "here").iterdir()]


def queue(cluster) -> str:
    return cluster.run("squeue", "--noheader", "--name=structlearn-doctor", "--states=PENDING,RUNNING")


def test_what_a_cluster_without_accounting_offers(doctor, slurm):
    code, found, err = doctor(slurm)
    assert code == 0, (found, err)
    assert found["partition main"]["finding"] == (
        "default; 2 nodes, 2 idle; 2 cores, 3.9 GB, no GPU each; at most 1:00:00"
    )
    assert "(requeue, 10 s after the notice)" in found["partition low"]["finding"]
    assert found["srun"]["status"] == "ok"
    assert "the MPI library here needs" in found["srun"]["finding"]
    assert found["arrays"]["finding"].startswith("up to 1,001 jobs")
    assert "waits at least 5 s" in found["requeue"]["finding"]
    assert "signalled at once (SIGUSR2)" in found["preemption"]["finding"]
    assert "after 5 s (KillWait)" in found["end"]["finding"]
    assert "sacct does not respond, and is not needed" in found["accounting"]["finding"]
    assert found["accounts"]["status"] == "ok"
    assert "test job" not in found


def test_two_ranks_on_two_nodes_find_each_other(doctor, slurm, tmp_path):
    _, found, err = doctor(slurm, "--test-job")
    assert {each["status"] for each in found.values()} == {"ok"}, (found, err)
    assert "rank 0 on n1, rank 1 on n2" in found["ranks"]["finding"]
    assert found["messages"]["status"] == "ok"
    assert found["locks"]["finding"] == "flock holds between n1 and n2"
    assert found["network"]["finding"].endswith("GB/s each way between n1 and n2")
    assert "structlearn forecast RUN_DIR --latency-us" in found["exchange"]["remedy"]
    assert "structlearn: job " in err
    assert (left(tmp_path), queue(slurm)) == ([], "")


TORCH = """
import os, numpy
__version__ = "9.9"
VISIBLE = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1,2,3").split(",")
class device:
    def __init__(self, kind, index): pass
def ones(*shape, device): return numpy.ones(shape)
class cuda:
    device_count = staticmethod(lambda: len(VISIBLE))
    class get_device_properties:
        name = "sim"
        def __init__(self, number): self.uuid = VISIBLE[number]
"""
"""What torch sees on a node with four GPUs and no cgroups."""


def test_ranks_that_share_a_node_are_checked_for_the_gpus_of_their_job(doctor, cluster, tmp_path):
    (tmp_path / "torch.py").write_text(TORCH)
    options = ("--test-job", "--resources.gpus_per_rank=1", "--resources.mem_gb=1", "--resources.mpi=pmi2")
    python = f"PYTHONPATH={tmp_path} {sys.executable}"
    with cluster(gpus=4, cpus=4) as slurm:
        slurm.wait_for(slurm.sbatch("sleep 600", "--nodes=2", "--gpus-per-node=2", "--mem=1G"), "RUNNING")
        _, found, err = doctor(slurm, *options, f"--resources.python={python}")
        assert "rank 0 on n1, rank 1 on n1, rank 2 on n2, rank 3 on n2" in found["ranks"]["finding"], (found, err)
        assert {found[name]["status"] for name in ("gpus", "messages", "network", "locks")} == {"ok"}, found
        assert found["gpus"]["finding"].count("CUDA_VISIBLE_DEVICES 2,3") == 4
        assert found["network"]["finding"].endswith("between n1 and n2")
        code, found, _ = doctor(slurm, *options, f"--resources.python=env -u CUDA_VISIBLE_DEVICES {python}")
        assert (code, found["gpus"]["status"]) == (1, "fail")
        assert "only the GPUs 2,3" in found["gpus"]["finding"]


def test_accounts_are_told_where_there_is_accounting(doctor, slurm_accounting):
    slurm_accounting.run("sacctmgr", "-i", "add", "account", "physics")
    slurm_accounting.run("sacctmgr", "-i", "add", "user", "root", "account=physics")
    _, found, _ = doctor(slurm_accounting)
    assert found["accounting"]["finding"].startswith("sacct responds")
    assert "physics" in found["accounts"]["finding"].partition(";")[0].split(", ")


def test_a_plugin_that_does_not_suit_is_named(doctor, slurm, tmp_path):
    (tmp_path / "here").mkdir()
    (tmp_path / "here" / "sweep.yaml").write_text("run_dir: x\nresources: {mpi: none, partition: high, ranks: 6}\n")
    _, found, _ = doctor(slurm, "--test-job", "--sweep", "sweep.yaml")
    assert {name: check["status"] for name, check in found.items() if check["status"] != "ok"} == {"exchange": "warn"}
    assert "rank 0 on n1, rank 1 on n2; gloo" in found["ranks"]["finding"]
    assert found["exchange"]["finding"].startswith("without MPI, gossip")
    code, found, _ = doctor(slurm, "--test-job", "--resources.mpi", "nonsense")
    assert (code, found["ranks"]["status"]) == (1, "fail")
    assert "srun --mpi=list" in found["ranks"]["remedy"]


def test_what_the_site_refuses_is_told_with_its_remedy(doctor, slurm, tmp_path):
    code, found, _ = doctor(slurm, "--test-job", "--resources.partition", "nowhere")
    assert code == 1
    assert "Invalid partition name" in found["test job"]["finding"]
    assert "resources.partition" in found["test job"]["remedy"]
    assert left(tmp_path) == []


def test_a_job_that_fails_before_its_ranks_says_so(doctor, slurm):
    code, found, _ = doctor(slurm, "--test-job", "--resources.setup", "['module load mpi || exit 3']")
    assert code == 1
    assert "command not found" in found["test job"]["finding"]
    assert "resources.setup" in found["test job"]["remedy"]


def test_a_job_that_waits_too_long_is_cancelled(doctor, slurm, tmp_path):
    blocker = slurm.sbatch("sleep 600", "-N2", "--exclusive", "-p", "high")
    slurm.wait_for(blocker, "RUNNING")
    try:
        code, found, _ = doctor(slurm, "--test-job", "--wait", "0.1")
    finally:
        slurm.run("scancel", blocker)
    assert code == 1
    assert "has not started in time" in found["test job"]["finding"]
    assert (left(tmp_path), queue(slurm)) == ([], "")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_one_leaves_nothing_behind(number, start, slurm, tmp_path):
    blocker = slurm.sbatch("sleep 600", "-N2", "--exclusive", "-p", "high")
    slurm.wait_for(blocker, "RUNNING")
    try:
        child = start(slurm, "--test-job")
        slurm.wait(lambda: queue(slurm), "there is no test job", 120)
        assert any("waiting for it" in line for line in child.stderr)  # only now does it know its job's name
        os.kill(child.pid, number)
        child.communicate(timeout=120)
        assert child.returncode == 130
    finally:
        slurm.run("scancel", blocker)
    assert (left(tmp_path), queue(slurm)) == ([], "")
