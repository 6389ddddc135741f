"""The runner of experiments keeps each run's record under a readable name, and trains nothing twice."""

import shutil
import subprocess
import sys
from pathlib import Path

from experiments._shared.sweep import keep_records
from structlearn.analysis import load

SCRIPT = Path(__file__).parents[3] / "experiments" / "_shared" / "sweep.py"

SWEEP = """
epochs: 1
data: {name: digits, train_size: 64}
model: {name: mlp, widths: [8]}
sweep: {zip: {optimizer.name: [sgd, adam]}}
"""


def test_records_are_kept_by_name_and_not_made_again(tmp_path, environment):
    file, work, results = tmp_path / "one" / "small.yaml", tmp_path / "work", tmp_path / "one" / "results"
    file.parent.mkdir()
    file.write_text(SWEEP)
    subprocess.run([sys.executable, SCRIPT, file, "--records", "--work", work], env=environment, check=True)
    runs = load(results, strict=True).runs
    assert runs[["run", "state", "config.optimizer.name"]].to_numpy().tolist() == [
        ["small-0-sgd-x1-seed0", "done", "sgd"],
        ["small-1-adam-x1-seed0", "done", "adam"],
    ]
    assert (work / "one" / "small-0-sgd-x1-seed0" / "checkpoints").is_dir()
    assert bytes(tmp_path) not in (results / "small-0-sgd-x1-seed0" / "record.h5").read_bytes()
    shutil.rmtree(work)
    keep_records(file, work, results)
    assert not work.exists()
