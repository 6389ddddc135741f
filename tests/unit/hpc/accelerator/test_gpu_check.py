"""The test kernel on GPUs, at the start of a run and in the doctor. The GPUs are mocks that compute on the CPU."""

import json
import os
from types import SimpleNamespace

import pytest
import torch

from structlearn.hpc.accelerator import device_setup, gpu_check
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.doctor import machine_checks
from structlearn.jobs.doctor.slurm_test_report import rank_findings
from structlearn.jobs.ranks import probes
from structlearn.jobs.sweep.file.resources import Resources

NO_KERNEL = "CUDA error: no kernel image is available for execution on the device\nFor debugging consider ..."


@pytest.fixture
def gpus(monkeypatch):
    """Install GPUs; each raises the given error in its first kernel, or works (None)."""

    def install(*errors, capability=(7, 0)):
        def ones(*shape, device):
            if errors[device.index]:
                raise RuntimeError(errors[device.index])
            return torch.full(shape, 1.0)

        properties = SimpleNamespace(name="Tesla V100", total_memory=2**34, uuid="A")
        monkeypatch.setattr(torch, "ones", ones)
        monkeypatch.setattr(torch.version, "cuda", "13.0")
        for name, value in {
            "is_available": True, "device_count": len(errors), "get_device_properties": properties, "set_device": None,
            "get_device_name": "Tesla V100", "get_device_capability": capability,
            "get_arch_list": ["sm_75", "sm_90"],
        }.items():  # fmt: skip
            monkeypatch.setattr(torch.cuda, name, lambda *_, value=value: value)

    return install


def test_a_run_refuses_a_gpu_that_torch_has_no_kernels_for(gpus):
    gpus(NO_KERNEL)
    with pytest.raises(RunError, match=r"no kernels for GPU 0 \(Tesla V100\).* 7\.0.*sm_75, sm_90.*cu126") as caught:
        device_setup.select_device(Compute(), SingleProcess())
    assert "\n" not in str(caught.value)
    assert device_setup.select_device(Compute(device="cpu"), SingleProcess()).type == "cpu"


def test_evaluate_and_predict_try_their_gpu(gpus):
    gpus(None)
    assert gpu_check.default_device().type == "cuda"
    gpus(NO_KERNEL)
    with pytest.raises(RunError, match=r"no kernels for GPU 0.*CUDA_VISIBLE_DEVICES=-1"):
        gpu_check.default_device()


def test_a_gpu_that_is_too_new_is_not_sent_to_an_older_cuda(gpus):
    gpus(NO_KERNEL, capability=(12, 0))
    assert "cu126" not in gpu_check.check_gpu(0).remedy


def test_a_wrong_result_is_a_failure(gpus, monkeypatch):
    gpus(None)
    assert gpu_check.check_gpu(0) is None
    monkeypatch.setattr(torch, "ones", lambda *shape, **_: torch.zeros(shape))
    assert "gave 0.0, not 512" in gpu_check.check_gpu(0).problem


@pytest.mark.parametrize(
    ("error", "status", "words"),
    [
        (None, "ok", "Tesla V100 (16 GiB), Tesla V100 (16 GiB)"),
        (NO_KERNEL, "fail", "no kernels for GPU 1"),
        ("CUDA error: uncorrectable ECC error encountered", "fail", "GPU 1 (Tesla V100) cannot run a kernel"),
        ("CUDA error: out of memory", "warn", "GPU 1 (Tesla V100) is occupied"),
    ],
)
def test_the_doctor_runs_a_kernel_on_each_gpu(error, status, words, gpus, monkeypatch, capsys):
    gpus(None, error)
    exec(probes.TORCH_PROBE, {"json": json, "os": os})
    printed = capsys.readouterr().out
    monkeypatch.setattr(
        machine_checks, "run_with_timeout", lambda *_: probes.CommandResult(ok=True, out=printed, problem="")
    )
    monkeypatch.setattr(machine_checks, "count_cuda_devices", lambda: 2)
    (finding,) = [each for each in machine_checks.CHECKS["torch"]() if each.what == "devices"]
    assert (finding.status, words in finding.finding, bool(finding.remedy)) == (status, True, error is not None)


@pytest.mark.parametrize(("crashed", "words"), [(False, "rank 1 on n1: torch"), (True, "crashed or hung")])
def test_the_test_job_fails_if_a_kernel_does(crashed, words, gpus):
    gpus(NO_KERNEL)
    common = {"size": 2, "sum": 2, "library": "MPICH", "cores": 1, "torch": "2.9", "cuda": "0"}
    tasks = [common | {"task": n, "rank": n, "node": f"n{n}", "devices": [["V100", str(n)]]} for n in range(2)]
    tasks[0]["failures"] = []
    if not crashed:
        tasks[1]["failures"] = [failure._asdict() for failure in gpu_check.check_all_gpus()]
    last = rank_findings("\n".join(map(json.dumps, tasks)), 0, "pmi2", Resources(ranks=2, nodes=2, gpus_per_rank=1))[-1]
    assert (last.what, last.status, words in last.finding) == ("gpus", "fail", True)
