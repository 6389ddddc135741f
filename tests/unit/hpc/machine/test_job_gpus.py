"""A job that holds GPUs never trains on the CPU in silence."""

import pytest
import torch

from structlearn.hpc.accelerator.device_setup import select_device
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.machine.job_gpus import GPU_JOB_VARIABLE
from structlearn.hpc.runtime.errors import ConfigError

pytestmark = pytest.mark.cpu("torch must find no GPU")


@pytest.mark.parametrize(
    ("name", "value", "warns"),
    [("SLURM_JOB_GPUS", "0", True), ("SLURM_GPUS_PER_NODE", "a100:2", True), ("SLURM_GPUS_ON_NODE", "0", False)],
)
def test_a_run_in_any_slurm_job_with_gpus_warns(monkeypatch, capsys, name, value, warns):
    monkeypatch.setenv(name, value)
    assert select_device(Compute(), SingleProcess()) == torch.device("cpu")
    assert ("this job holds GPUs" in capsys.readouterr().err) == warns


def test_a_run_of_a_sweep_fails_unless_it_asks_for_the_cpu(monkeypatch, capsys):
    monkeypatch.setenv(GPU_JOB_VARIABLE, "1")
    with pytest.raises(ConfigError, match="this job holds GPUs, but torch finds none"):
        select_device(Compute(), SingleProcess())
    assert select_device(Compute(device="cpu"), SingleProcess()) == torch.device("cpu")
    assert "stay idle" in capsys.readouterr().err
