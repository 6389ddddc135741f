"""A script that knows nothing of structlearn, on a real SLURM: under each launcher, preempted, and out of time."""

import sys
from pathlib import Path

import psutil
import pytest

from structlearn.hpc.run_folder import read_status
from structlearn.jobs.sweep.state.attempts import read_attempts
from tests.slurm import faults

pytestmark = [pytest.mark.slurm, pytest.mark.slow, pytest.mark.timeout(1300)]  # its own waits say more

SCRIPT = """
cd "$1"
echo "$LOCAL_RANK $WORLD_SIZE $MASTER_ADDR:$MASTER_PORT $2" > place-$RANK
[ -e started-$RANK ] && exit 0
(setsid sleep 600 & echo $! > child-$RANK)
trap 'touch saved-$RANK; exit 0' TERM
touch started-$RANK
while :; do sleep 1; done
"""


def is_alive(pid_file: Path) -> bool:
    try:
        return psutil.Process(int(pid_file.read_text())).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_preempted_scripts_leave_no_process_and_start_again(slurm, tmp_path, cold):
    (tmp_path / "train.sh").write_text(SCRIPT)
    sweep = faults.Sweep(slurm, tmp_path / "sweep", environment=cold)
    sweep.submit({
        "command": "sh train.sh {run_dir} {text}",
        "sweep": {"zip": {"launcher": ["srun", "torchrun"], "text": ["a $(b)", "c; d"]}},
        "resources": {"ranks": 2, "nodes": 2, "timeout_min": 10, "signal_s": 20, "partition": "low"},
    })  # fmt: skip
    slurm.wait(lambda: len(list(sweep.folder.glob("*/started-*"))) == 4, "the scripts do not start", 600)
    faults.preempted(sweep, list(sweep.runs))
    assert not any(map(is_alive, sweep.folder.glob("*/child-*")))
    slurm.wait(sweep.over, "the runs are not done", 600)
    for run, text in zip(sweep.runs, ["a $(b)", "c; d"], strict=True):
        run_dir = sweep.folder / run
        assert [(each.how, each.cause) for each in read_attempts(run_dir)] == [("stopped", ""), ("done", "")]
        assert len(list(run_dir.glob("saved-*"))) == 2
        (place,) = {(run_dir / f"place-{rank}").read_text() for rank in range(2)}
        assert place.startswith("0 2 ")
        assert place.endswith(f" {text}\n")


def test_a_script_that_cannot_finish_in_time_fails(slurm, tmp_path, cold):
    sweep = faults.Sweep(slurm, tmp_path / "sweep", environment=cold)
    sweep.submit({"command": "sleep 600", "max_requeues": 0, "resources": {"timeout_min": 1, "signal_s": 50}})
    (run,) = sweep.runs
    slurm.wait(lambda: read_attempts(sweep.folder / run) and not sweep.ask("squeue", "-h"), "the job goes on", 600)
    assert "reached its time limit 1 time" in read_status(sweep.folder / run)["error"]
    assert [each["kind"] for each in sweep.states()] == ["failed"]


def test_one_rank_runs_as_by_hand_and_can_still_start_mpi(slurm, tmp_path, cold):
    (tmp_path / "train.py").write_text(
        "import os, sys\nnames = ' '.join(os.environ)\nfrom mpi4py import MPI\n"
        "open(sys.argv[1] + '/seen', 'w').write(f'{MPI.COMM_WORLD.size} {names}')"
    )
    sweep = faults.Sweep(slurm, tmp_path / "sweep", environment=cold)
    sweep.submit({"command": f"{sys.executable} train.py {{run_dir}}", "resources": {"timeout_min": 10}})
    slurm.wait(sweep.over, "the run is not done", 600)
    (run,) = sweep.runs
    size, *names = (sweep.folder / run / "seen").read_text().split()
    assert (size, "SLURM_JOB_ID" in names) == ("1", True)
    assert {"RANK", "LOCAL_RANK", "MASTER_PORT", "SLURM_PROCID", "SLURM_NTASKS", "PMI_RANK"}.isdisjoint(names)
