"""Measuring a step changes nothing in the training, and noise does not make a straggler."""

import importlib
import random
from pathlib import Path

import pytest
import torch
from torch import nn

from structlearn.hpc.auto_exchange import step_timing

REGULARIZERS = ("shade", "reve", "targeted_dropout", "input_noise", "weight_noise", "label_noise", "variational")
RUNS = {
    "regularizers": {"regularizers": [{"name": name} for name in REGULARIZERS], "optimizer": {"name": "adam"}},
    "alrao": {"optimizer": {"name": "alrao"}, "accumulate": 2},
    "a budget": {"model": {"name": "mlp", "norm": "batch"}, "pruning": {"name": "budget", "flops": 0.5}},
    "custom code": {"model": {"name": "test_step_timing:Restless"}, "task": {"name": "test_step_timing:Counting"}},
}


class Restless(nn.Module):
    """Its forward pass changes weights, buffers and attributes, and draws from Python's generator."""

    def __init__(self, input_shape, outputs):
        super().__init__()
        self.linear, self.norm, self.calls = nn.Linear(64, outputs), nn.BatchNorm1d(outputs), 0

    def forward(self, images):
        if self.training:
            self.calls += 1
            self.linear.weight.data.mul_(0.99)
        noise = self.training * (random.random() + torch.rand(()))
        return self.norm(self.linear(images.flatten(1).add_(noise) / (1 + self.calls % 3)))


class Counting:
    def __init__(self):
        self.calls = []

    def loss(self, model, batch):
        self.calls.append(1)
        return nn.functional.cross_entropy(model(batch[0]), batch[1]) * (1 + len(self.calls) % 7)


@pytest.mark.parametrize("name", RUNS)
def test_measuring_leaves_the_training_as_it_is(name, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "support")
    monkeypatch.syspath_prepend(Path(__file__).parent)
    runs = []
    for measures in (False, True):
        data = {"name": "digits", "train_size": 320, "batch_size": 16}
        run = importlib.import_module("auto_runs").Run(tmp_path / str(measures), epochs=1, data=data, **RUNS[name])
        random.seed(0)
        if measures:
            parts = run.parts
            times = step_timing.time_steps(
                parts.config, parts.model, parts.task, parts.loader.first_batch(), parts.comm
            )
            assert len(times) >= 2
        runs.append(run.train())
    runs[0].assert_same_bits(runs[1])


def test_a_rank_is_slow_only_if_its_fastest_step_is():
    assert step_timing.find_straggler([[1.0, 1.0], [1.01, 3.0]]) == pytest.approx((1.0, 1.01))
    assert step_timing.find_straggler([[0.9, 1.0], [0.95, 3.0]]) == (1.0, 1.0)
    assert step_timing.find_straggler([[4.0, 4.4], [0.9, 1.0], [2.9, 3.0]]) == pytest.approx((1.5, 4 / 1.5))
