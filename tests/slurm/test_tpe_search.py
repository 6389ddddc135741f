"""A search with TPE over a script, on a real SLURM: its job is preempted, and draws what an undisturbed one would."""

import json
import sys

import pytest

from structlearn.jobs.sweep.search.tpe.sampler import Result, suggest_setting
from structlearn.jobs.sweep.search.tpe.state import SearchState
from structlearn.jobs.sweep.state.attempts import read_attempts
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from tests.slurm import faults

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.slow,
    pytest.mark.timeout(1300),  # its own waits say more
]

SPACE = {"x": {"uniform": [0, 1]}}
SCRIPT = """
import pathlib, sys, time
import structlearn

if len(list(pathlib.Path().glob("sweep/*/config.yaml"))) == 11 and not pathlib.Path("held").exists():
    pathlib.Path("held").touch()
    time.sleep(600)
structlearn.job().log({"val/score": float(sys.argv[1])}, epoch=1)
"""


def test_a_preempted_search_draws_the_settings_of_an_undisturbed_one(slurm, tmp_path, environment):
    (tmp_path / "train.py").write_text(SCRIPT)
    sweep = faults.Sweep(slurm, tmp_path / "sweep", environment=environment)
    sweep.submit({
        "command": [sys.executable, "train.py", "{x}"],
        "monitor": {"name": "val/score", "mode": "max"},
        "sweep": {"sampler": "tpe", "random": SPACE, "runs": 12, "concurrent": 1},
        "resources": {"timeout_min": 20, "signal_s": 20, "partition": "low", "pack": 10},
    })  # fmt: skip
    slurm.wait((tmp_path / "held").exists, "the search does not draw its eleventh setting", 600)
    faults.preempted(sweep, [])
    slurm.wait(lambda: not sweep.ask("squeue", "-h"), "the search does not end", 600)
    history = []
    for _ in range(12):
        setting, _ = suggest_setting(SPACE, history, bool, seed=0, runs=12)
        history.append((setting, Result("done", 1, -setting["x"])))
    search = SearchState.read(SweepFolder(sweep.folder))
    assert search.history() == history
    assert [each.how for each in read_attempts(sweep.folder / search.settings[10].runs[0])] == ["stopped", "done"]
    status = json.loads(sweep.structlearn("status", "sweep", "--json"))
    assert (status["counts"], status["search"]["remaining"]) == ({"done": 12}, 0)
