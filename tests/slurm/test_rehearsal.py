"""``submit --rehearse`` on a real SLURM, which it takes by itself."""

import json
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slurm, pytest.mark.slow]
SWEEP = """
run_dir: runs/sweep
optimizer: {name: sgd}
exchange: {name: gossip}
pruning: {name: budget, flops: 0.5}
resources: {ranks: 2, nodes: 2}
sweep: {seeds: 2}
"""


@pytest.fixture
def start(slurm, tmp_path, environment):
    def begin(*overrides: str) -> subprocess.Popen[str]:
        (tmp_path / "sweep.yaml").write_text(SWEEP)
        line = [sys.executable, "-m", "structlearn.jobs", "submit", "sweep.yaml", "--rehearse", "--json", *overrides]
        pipe = subprocess.PIPE
        return subprocess.Popen(line, env=slurm.env() | environment, cwd=tmp_path, stdout=pipe, stderr=pipe, text=True)

    return begin


def test_two_nodes_rehearse_and_leave_nothing(start, tmp_path):
    child = start()
    out, err = child.communicate(timeout=400)
    assert child.returncode == 0, out + err
    report = json.loads(out)
    assert (report["cluster"], report["runs"], len(report["kinds"])) == ("slurm", 2, 1)
    assert report["core_hours"] == 2 * report["hours"]
    assert list((tmp_path / "runs").iterdir()) == []


def test_an_interrupted_rehearsal_cancels_its_jobs(start, slurm, tmp_path):
    child = start("--resources.sbatch.begin", "now+1hour")
    assert any("0 of 1 have ended" in line for line in child.stderr)
    child.terminate()
    child.communicate(timeout=120)
    assert child.returncode == 130
    assert "rehearsal" not in slurm.run("squeue", "--noheader", "--states=PENDING", "--format=%j")
    assert list((tmp_path / "runs").iterdir()) == []
