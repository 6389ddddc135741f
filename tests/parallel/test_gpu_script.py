"""benchmarks/gpu.py, the timings on a GPU, with tiny models."""

import subprocess
import sys
from pathlib import Path

import pytest
from devices import DEVICE

from benchmarks.gpu_cases import EXCHANGES, METHODS

pytestmark = [pytest.mark.parallel, pytest.mark.slow]

SCRIPT = Path(__file__).parents[2] / "benchmarks" / "gpu.py"


@pytest.fixture
def run_script(environment, tmp_path):
    """Run the script, and return the cells of each row of its file."""

    def run(*arguments, exit_code=0):
        size, out = "--small" if DEVICE.type == "cuda" else "--stand-in", tmp_path / "gpu.md"
        program = [sys.executable, str(SCRIPT), size, "--out", str(out), *arguments]
        done = subprocess.run(program, env=environment, capture_output=True, text=True, check=False, timeout=390)
        assert done.returncode == exit_code, done.stderr[-3000:]
        return [line.strip("| ").split(" | ") for line in out.read_text().splitlines() if line.startswith("| ")]

    return run


def test_the_whole_script_times_every_case_and_the_device(run_script):
    rows = run_script()
    assert {row[1] for row in rows if row[0] == "small CNN" and float(row[3]) > 0} >= {*METHODS, *EXCHANGES}
    device = dict(row for row in rows if len(row) == 2)
    assert "of plain PyTorch's" in device["resnet18, batch 8"]
    assert "images/s" in device["images, read beside the steps"]
    assert "GB/s with" in device["all-reduce on two ranks"]


def test_a_failed_run_costs_only_its_own_row(run_script):
    rows = run_script("--only", "bn_lasso", "clip", "--set", "data.validation=0", exit_code=1)
    cells = {row[1]: row[2:] for row in rows[1:]}
    assert list(cells) == ["baseline", "bn_lasso", "clip", "baseline, again"]
    assert cells["bn_lasso"][0].startswith("failed: pruning.name: bn_lasso")
    assert float(cells["clip"][1]) == pytest.approx(
        float(cells["clip"][0]) / float(cells["baseline"][0]), abs=0.01, rel=0.01
    )
