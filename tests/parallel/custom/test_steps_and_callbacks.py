"""A budget in steps and the user's callbacks, on several ranks."""

import json
import shutil
from pathlib import Path

import pytest

from structlearn.analysis import load
from tests.support.identical import differences

pytestmark = pytest.mark.parallel
SUPPORT = Path(__file__).parents[2] / "support"
RUN = (
    *("--model.name", "troubled:build", "--steps", "47", "--evaluation.every_steps", "20", "--progress", "none"),
    *("--schedule", "{name: 'torch.optim.lr_scheduler:OneCycleLR', max_lr: 0.05}", "--checkpoint.every_steps", "15"),
    *("--callbacks", "['counting:Count']"),
)


@pytest.fixture(autouse=True)
def _modules(tmp_path):
    for name in ("troubled.py", "counting.py"):
        shutil.copy(SUPPORT / name, tmp_path)


def finish(train, run_dir, *options):
    done = train(*RUN, "--run_dir", run_dir, "--json", *options)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def seen(run_dir, rank):
    return json.loads((run_dir / f"seen-{rank}.json").read_text())


def test_a_killed_run_ends_as_a_whole_one_and_other_ranks_keep_its_steps(train, tmp_path):
    assert finish(train, "whole", "--ranks", "2")["ended_by"] == "steps"
    assert train(*RUN, "--run_dir", "broken", "--ranks", "2", env={"TROUBLE": "kill 1 36"}).returncode == 75
    shutil.copytree(tmp_path / "broken", tmp_path / "resized")
    finish(train, "broken", "--ranks", "2")
    assert not differences(tmp_path / "whole", tmp_path / "broken")
    for rank in range(2):
        assert seen(tmp_path / "broken", rank) == seen(tmp_path / "whole", rank) | {"began": 30}

    finish(train, "resized", "--ranks", "3")
    whole, resized = (load(tmp_path / name).epochs for name in ("whole", "resized"))
    assert resized["step"].tolist() == [20, 40, 47]
    assert resized["lr"].tolist() == whole["lr"].tolist()
    for rank in range(3):
        assert seen(tmp_path / "resized", rank)["calls"] == seen(tmp_path / "whole", 0)["calls"]


@pytest.mark.parametrize(
    "exchange", ["persyn --exchange.tau 3", "gossip --exchange.rho 0.5", "downpour --exchange.tau 2"]
)
def test_every_kind_of_exchange_takes_the_steps(exchange, train, tmp_path):
    summary = finish(train, "run", "--ranks", "2", "--exchange.name", *exchange.split())
    assert (summary["ended_by"], summary["epochs"]) == ("steps", 3)
    assert 47 <= summary["steps"] <= (47 if "persyn" in exchange else 52)  # asynchronous ranks may pass the end
    assert seen(tmp_path / "run", 0)["calls"]["epoch_end"] == 3


@pytest.mark.parametrize("exchange", ["sync", "gossip --exchange.rho 0.5"])
def test_one_rank_ends_the_run_for_all(exchange, train):
    options = ("--steps", "5000", "--evaluation.every_steps", "5000", "--exchange.name", *exchange.split())
    summary = finish(train, "run", "--ranks", "2", *options, "--callbacks", "[{name: 'counting:Stop', step: 5}]")
    assert (summary["state"], summary["ended_by"], summary["epochs"]) == ("done", "callback", 1)
    assert summary["steps"] <= (13 if exchange == "sync" else 4999)
    assert summary["test_loss"] is not None
