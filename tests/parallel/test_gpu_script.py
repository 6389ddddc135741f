"""benchmarks/gpu.py, the timings on a GPU, with a CPU in the GPU's place."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended

SCRIPT = Path(__file__).parents[2] / "benchmarks" / "gpu.py"


@pytest.mark.parallel
@pytest.mark.slow
@pytest.mark.cpu("the script's sizes for a GPU are too large to simulate")
def test_the_whole_script_runs_without_a_gpu(environment):
    program = [sys.executable, str(SCRIPT), "--stand-in"]
    done = subprocess.run(program, env=environment, capture_output=True, text=True, check=False, timeout=390)
    assert done.returncode == 0, done.stderr[-3000:]
    rows = dict(line.strip("| ").split(" | ") for line in done.stdout.splitlines()[2:])
    assert "of plain PyTorch's" in rows["resnet18, batch 8"]
    assert "images/s" in rows["images, read beside the steps"]
    assert "GB/s with MPI" in rows["all-reduce on two ranks"]
