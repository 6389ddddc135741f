"""A script whose job holds GPUs is warned if its torch cannot use them."""

import os
import subprocess
import sys

import pytest

from structlearn.hpc.machine.job_gpus import GPU_JOB_VARIABLE
from structlearn.jobs.scripts.launch_file import ScriptLaunch

GUARD_ON_A_GPU_NODE = """
from structlearn.hpc.machine import gpus
from structlearn.jobs.scripts import guard
gpus.count_cuda_devices = lambda: 4
guard.Guard.run_script = lambda *_: 0
guard.main([".", "", "1", "1", "60"])
"""


@pytest.mark.parametrize(("cuda", "is_available"), [(None, False), ("12.8", False), ("12.8", True)])
def test_a_script_is_warned_unless_torch_itself_finds_a_gpu(tmp_path, cuda, is_available):
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch" / "version.py").write_text(f"cuda = {cuda!r}")
    (tmp_path / "torch" / "__init__.py").write_text(f"class cuda:\n  is_available = lambda: {is_available}")
    ScriptLaunch(["true"], str(tmp_path)).write(tmp_path)
    env = os.environ | {"PYTHONPATH": str(tmp_path), GPU_JOB_VARIABLE: "1"}
    command = [sys.executable, "-c", GUARD_ON_A_GPU_NODE]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=120, check=True)
    assert ("this job holds GPUs, but torch finds none" in done.stderr) != is_available
