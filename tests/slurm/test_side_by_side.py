"""Runs side by side in one job, on a real SLURM that allocates GPUs."""

import json
import sys
from pathlib import Path

import pytest

from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.state.attempts import read_attempts
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

pytestmark = [pytest.mark.slurm, pytest.mark.slow, pytest.mark.timeout(900)]

SCRIPT = """
[ $1 = 0 ] && exit 2
echo $CUDA_VISIBLE_DEVICES > start-$1.tmp && mv start-$1.tmp start-${SLURM_RESTART_COUNT:-0}-$1
[ -n "$SLURM_RESTART_COUNT" ] || exec sleep 600
"""


def test_runs_have_their_own_gpus_outlive_a_failure_and_resume_together(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.sh").write_text(SCRIPT)
    resources = {"side_by_side": 2, "pack": 2, "gpus_per_rank": 1, "gpu_type": "sim", "partition": "low"}
    resources |= {"sbatch": {"gpus-per-node": True}, "setup": [f"export INSIDE={sys.executable}"], "python": "$INSIDE"}
    sweep = {"run_dir": "runs", "command": "bash train.sh {seed}", "sweep": {"seeds": 3}, "resources": resources}
    Path("sweep.yaml").write_text(json.dumps(sweep))
    with cluster(gpus=2, grace_s=60) as slurm:
        monkeypatch.setenv("SLURM_CONF", str(slurm.conf))
        submit_sweep(Path("sweep.yaml"), [], "slurm", dry_run=False, as_json=False)
        folder = SweepFolder(Path("runs"))
        (job,) = folder.submissions()[0].jobs
        slurm.wait(lambda: len(list(tmp_path.glob("start-0-*"))) == 2, "two runs do not train together", 300)
        slurm.sbatch("true", "--partition=high", "--nodes=2", "--exclusive")
        slurm.wait(lambda: len(list(tmp_path.glob("start-1-*"))) == 2, "the runs do not resume", 300)
        slurm.wait_for(job, "FAILED")
    assert {file.read_text() for file in tmp_path.glob("start-0-*")} == {"0\n", "1\n"}
    failing, *others = ([attempt.how for attempt in read_attempts(folder.run_dir(run))] for run in folder.runs())
    assert set(failing) == {"failed"}
    assert others == [["stopped", "done"]] * 2
