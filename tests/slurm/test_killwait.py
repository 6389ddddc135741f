"""Cancelling on a real SLURM whose KillWait is shorter than a step."""

import json
import subprocess
import sys

import pytest

from structlearn.hpc.config import yaml_io
from structlearn.jobs.sweep.state.attempts import read_attempts
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

pytestmark = [pytest.mark.slurm, pytest.mark.slow]

SWEEP = {
    "run_dir": "sweep",
    "data": {"name": "digits"},
    "optimizer": {"name": "sgd"},
    "model": {"name": "lengthy:build"},
    "sweep": {"seeds": 2},
    "resources": {"ranks": 2, "nodes": 2, "parallel": 1},
}


def test_ranks_write_their_checkpoint_before_their_job_ends(cluster, environment, tmp_path):
    (tmp_path / "sweep.yaml").write_text(yaml_io.dump_yaml(SWEEP))
    with cluster(kill_wait_s=1) as slurm:

        def structlearn(*arguments: str) -> bytes:
            line = [sys.executable, "-m", "structlearn.jobs", *arguments]
            return subprocess.check_output(line, env=slurm.env() | environment, cwd=tmp_path, timeout=240)

        training, _ = json.loads(structlearn("submit", "sweep.yaml", "--cluster", "slurm", "--json"))["jobs"]
        slurm.wait((tmp_path / "stepping").exists, "the run does not train", 240)
        assert structlearn("cancel", "sweep") == b"cancelled 2 runs\n"
        ended = slurm.wait_for(training.partition("_")[0], "COMPLETED", "CANCELLED")
    assert {each["Restarts"] for each in ended} == {"0"}
    folder = SweepFolder(tmp_path / "sweep")
    first, second = (read_attempts(folder.run_dir(run)) for run in folder.runs())
    assert [(each.how, each.code) for each in first] == [("cancelled", 0), ("stopped", 75)]
    assert first[-1].place.startswith("step-")
    assert [each.how for each in second] == ["cancelled"]
