"""A study of a script on a real SLURM: one submit does both stages, with a preemption in each."""

import json
import sys

import pytest

from structlearn import analysis
from structlearn.jobs.sweep.state.attempts import read_attempts
from tests.slurm import faults

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.slow,
    pytest.mark.timeout(1300),  # its own waits say more
]

SCRIPT = """
import pathlib, sys, time
import structlearn

x, seed = float(sys.argv[1]), int(sys.argv[2])
mark = pathlib.Path(f"held-{seed}")
if x == 2 and seed in (1_000_000, 0) and not mark.exists():
    mark.touch()
    time.sleep(600)
structlearn.job().log({"val/error": abs(x - 2), "test/error": x}, epoch=1)
"""


def test_a_study_survives_a_preemption_in_each_stage(slurm, tmp_path, environment):
    (tmp_path / "train.py").write_text(SCRIPT)
    sweep = faults.Sweep(slurm, tmp_path / "sweep", environment=environment)
    sweep.submit({
        "command": [sys.executable, "train.py", "{x}", "{seed}"],
        "sweep": {"seeds": 2, "variants": {"tuned": {"tune": {"x": [1, 2, 3]}}}},
        "resources": {"timeout_min": 20, "signal_s": 20, "partition": "low"},
    })  # fmt: skip
    for seed in (1_000_000, 0):
        slurm.wait((tmp_path / f"held-{seed}").exists, f"the run with seed {seed} does not start", 600)
        faults.preempted(sweep, [])
    slurm.wait(lambda: not sweep.ask("squeue", "-h"), "the study does not end", 600)
    status = json.loads(sweep.structlearn("status", "sweep", "--json"))
    assert (status["tuning"]["tuning"], status["tuning"]["final"]) == ({"done": 3}, {"done": 2})
    runs = analysis.load(sweep.folder).runs.set_index(["stage", "config.x", "config.seed"])["run"]
    assert sorted(runs["final"].index) == [(2, 0), (2, 1)]
    for held in (("tuning", 2, 1_000_000), ("final", 2, 0)):
        assert [attempt.how for attempt in read_attempts(sweep.folder / runs[held])] == ["stopped", "done"]


OPTIMIZER = """
import torch


class Mine(torch.optim.SGD):
    def __init__(self, params, lr=0.1, weight_decay=0.0, mask=True):
        super().__init__(params, lr=lr, weight_decay=weight_decay, momentum=0.9 if mask else 0.0)
"""


def test_a_study_without_ranges_runs_itself_through_a_preemption(slurm, tmp_path, environment):
    (tmp_path / "mine.py").write_text(OPTIMIZER)
    rate, decay = {"start": 0.1, "factor": 10, "min": 0.01, "max": 1}, {"start": 0.001, "factor": 10, "min": 0.0001}
    variants = {
        "AdamW": {"optimizer": {"name": "adamw", "lr": 0.02}, "tune": ["optimizer.lr"]},
        "Mine": {"optimizer": {"name": "mine:Mine"}, "tune": {"optimizer.lr": rate, "optimizer.weight_decay": decay}},
        "No mask": {"extends": "Mine", "optimizer.mask": False},
        "Pruned": {"model.weights": {"variant": "AdamW"}, "pruning": {"name": "budget", "flops": 0.5}},
    }
    sweep = faults.Sweep(slurm, tmp_path / "sweep", environment=environment)
    sweep.submit({
        "epochs": 3, "model": {"name": "mlp", "widths": [32]},
        "sweep": {"seeds": 2, "tuning": {"proxy": {"steps": 40}}, "variants": variants},
        "resources": {"timeout_min": 20, "signal_s": 20, "partition": "low"},
    })  # fmt: skip
    slurm.wait(lambda: len(list(sweep.folder.glob("*/record.h5"))) >= 4, "no trial ends", 600)
    faults.preempted(sweep, [])
    slurm.wait(lambda: not sweep.ask("squeue", "-h"), "the study does not end", 1000)
    status = json.loads(sweep.structlearn("status", "sweep", "--json"))
    cells = {cell["label"]: cell for cell in status["tuning"]["cells"]}
    assert (status["counts"].keys(), status["tuning"]["final"]) == ({"done"}, {"done": 8})
    assert cells["No mask"]["inherited"] == cells["Mine"]["winner"]["values"]
    assert cells["Mine"]["round"] > 1
