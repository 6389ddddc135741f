"""Real ranks report the length of their rounds, and warn once. No round meets the limit that these tests set."""

import pytest

from structlearn import analysis
from structlearn.hpc.run_warnings import read_warnings_and_notes

pytestmark = [pytest.mark.parallel, pytest.mark.slow]
WARNING = "a round of messages takes"
STRICT = """
import torch
from structlearn.hpc.exchange.compressed import async_mean

async_mean.MAX_STEPS_PER_MEAN = 0.5

def build(input_shape, outputs):
    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, outputs))
"""
OWN_LOOP = """
import structlearn

run = structlearn.prepare(build(None, 2), structlearn.methods.async_mean())
optimizer = run.optimizer(torch.optim.SGD, lr=0.01)
for _ in range(3):
    for _ in range(60):
        optimizer.zero_grad()
        run.model(torch.rand(4, 64) + run.rank).square().mean().backward()
        optimizer.step()
    with run.consensus():
        assert run.exchange_statistics["steps_per_round"] >= 1
run.finish()
"""


def test_a_run_records_its_rounds_and_keeps_one_warning(train, tmp_path):
    (tmp_path / "strict.py").write_text(STRICT)
    done = train(
        *("--run_dir", "run", "--ranks", "2", "--epochs", "3", "--data.name", "digits", "--data.batch_size", "8"),
        *("--model.name", "strict:build", "--exchange.name", "async_mean"),
    )
    assert done.returncode == 0, done.stderr
    assert (done.stdout + done.stderr).count(WARNING) == 1
    assert sum(WARNING in text for text in read_warnings_and_notes(tmp_path / "run")[0]) == 1
    assert (analysis.load(tmp_path / "run").exchange["steps_per_round"] >= 1).tolist() == [True, True]


def test_a_users_loop_gets_one_warning(ranks, tmp_path):
    (tmp_path / "loop.py").write_text(STRICT + OWN_LOOP)
    done = ranks(2, str(tmp_path / "loop.py"))
    assert done.returncode == 0, done.stderr
    assert done.stderr.count(WARNING) == 1
