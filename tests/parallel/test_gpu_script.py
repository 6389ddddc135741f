"""benchmarks/gpu.py, the script for a first machine with a GPU, with a CPU in the GPU's place."""

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "benchmarks" / "gpu.py"


@pytest.mark.parallel
@pytest.mark.slow
@pytest.mark.timeout(900)  # fifty runs, beside the other steps of the gate
def test_the_whole_script_runs_without_a_gpu_and_finds_nothing_amiss(environment):
    program = [sys.executable, str(SCRIPT), "--stand-in"]
    done = subprocess.run(program, env=environment, capture_output=True, text=True, check=False, timeout=890)
    assert done.returncode == 0, done.stderr[-3000:]
    rows = dict(line.strip("| ").split(" | ") for line in done.stdout.splitlines()[2:])
    assert rows["in all"].endswith("look at: nothing"), done.stdout
    assert len(rows) > 50
    assert rows["two ranks, sync"].startswith("stopped, resumed, and ends at")
    assert rows["a rank out of memory"].startswith(("2 of 3 go on", "not tried"))
