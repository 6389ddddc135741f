"""``compute.tf32`` and ``compute.cudnn_benchmark``. A process of its own, since torch cannot reset these switches."""

import subprocess
import sys

PROGRAM = """
from torch import backends
from structlearn.hpc.accelerator.device_setup import configure_torch
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.sections.compute import Compute
from structlearn.torch_utils.backend_precision import full_precision

for keys in ({}, {"tf32": True}, {"tf32": False, "cudnn_benchmark": True}):
    configure_torch(Compute(**keys), SingleProcess())
    with full_precision():  # as pruning does
        assert not backends.cuda.matmul.allow_tf32
    print(backends.cuda.matmul.allow_tf32, backends.cudnn.allow_tf32, backends.cudnn.benchmark)
"""


def test_the_keys_set_torchs_switches_and_the_defaults_leave_them(environment, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    done = subprocess.run(
        [sys.executable, "program.py"], env=environment, cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.stdout.splitlines() == ["False True False", "True True False", "False False True"], done.stderr
