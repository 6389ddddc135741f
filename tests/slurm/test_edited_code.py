"""On a real SLURM, runs train what was submitted, despite an edit in the queue and another before a requeue."""

import sys

import pytest

from structlearn import analysis
from structlearn.jobs.sweep.state.attempts import read_attempts
from tests.slurm import faults

pytestmark = [pytest.mark.slurm, pytest.mark.slow, pytest.mark.timeout(1300)]  # its own waits say more

FILES = {
    "level.py": "LEVEL = 1\n",
    "base.json": "1",
    "mine.py": """
import os, pathlib, time
from level import LEVEL
HERE = pathlib.Path(__file__).parent
print(LEVEL, file=open(HERE / "seen-by-ranks", "a"), flush=True)

def loss(outputs, targets):
    if not (HERE / "go").exists():
        time.sleep(0.2)
    return outputs.mean() * 0 + LEVEL
""",
    "train.py": """
import json, os, sys, time
from level import LEVEL
print(LEVEL * json.load(open(sys.argv[1])), file=open("seen-by-script", "a"), flush=True)
while not os.path.exists("go"):
    time.sleep(0.2)
""",
}


def test_edits_in_the_queue_and_before_a_requeue_change_nothing(slurm, tmp_path, cold):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    blocker = slurm.sbatch("sleep 900", "-p", "high", "-N2", "--exclusive")
    slurm.wait_for(blocker, "RUNNING", within_s=180)
    training, script = (faults.Sweep(slurm, tmp_path / name, environment=cold) for name in ("training", "script"))
    resources = {"timeout_min": 15, "signal_s": 30, "partition": "low", "mem_gb": 1}
    training.submit({
        "epochs": 100, "data": {"name": "digits", "train_size": 64, "batch_size": 16}, "loss": {"name": "mine:loss"},
        "model": {"name": "mlp", "widths": [4]}, "optimizer": {"name": "sgd", "lr": 0.1}, "exchange": {"name": "sync"},
        "resources": resources | {"ranks": 2, "nodes": 2},
    })  # fmt: skip
    script.submit(
        {
            "command": f"{sys.executable} train.py base.json",
            "resources": resources | {"python": f"env {sys.executable}"},
        }
    )
    assert [state["kind"] for sweep in (training, script) for state in sweep.runs.values()] == ["pending"] * 2
    (tmp_path / "seen-by-ranks").unlink()  # submit's check has imported the module

    (tmp_path / "level.py").write_text("LEVEL = 2\n")
    (tmp_path / "base.json").write_text("3")
    slurm.run("scancel", blocker)
    slurm.wait(lambda: any(training.folder.glob("*/record.h5")), "the training does not start", 600)
    slurm.wait((tmp_path / "seen-by-script").exists, "the script does not start", 600)

    (tmp_path / "level.py").unlink()
    for name in ("mine.py", "train.py"):
        (tmp_path / name).write_text("half an edit (")
    faults.preempted(training, list(training.runs))
    (tmp_path / "go").touch()
    slurm.wait(lambda: training.over() and script.over(), "the runs are not done", 600)

    assert (tmp_path / "seen-by-ranks").read_text().split() == ["1"] * 4
    assert (tmp_path / "seen-by-script").read_text().split() == ["1"] * 2
    records = analysis.load(training.folder)
    assert list(records.epochs["valid_loss"]) == pytest.approx([1] * 100)
    assert records.changes.empty
    for sweep in (training, script):
        (run,) = sweep.runs
        assert read_attempts(sweep.folder / run)[-1].how == "done"
        assert "changed" not in sweep.structlearn("status", str(sweep.folder))
