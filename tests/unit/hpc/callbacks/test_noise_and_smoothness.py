"""Runs that measure noise and smoothness, in this process: they train as those that do not, and record what is so."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.errors import ConfigError

BASE = {"epochs": 2, "model": {"name": "mlp", "widths": [16, 12]}, "data": {"name": "digits", "batch_size": 128}}
WATCHED = {"noise_every": 3, "smoothness_every": 4}
REGULARIZERS = [
    {"name": "reve", "refresh": 5},
    *({"name": name} for name in ("shade", "dropout", "dropconnect", "input_noise", "weight_noise", "label_noise")),
    {"name": "variational"},
]
NORMED = {"name": "mlp", "widths": [16, 12], "batch_norm": True}
RUNS = {
    "regularisers": {"regularizers": [*REGULARIZERS, {"name": "norm_noise"}], "model": NORMED},
    "cut": {"pruning": {"name": "scalp", "threshold": 0.02, "strength": 0.05}, "optimizer": {"name": "sgd", "lr": 1.0}},
    "switches": {"pruning": {"name": "shrinknets", "strength": 0.02}, "optimizer": {"name": "adam"}},
    "sparse": {"sparsity": {"name": "ticket", "rounds": 1}, "epochs": 1},
    "accumulated, averaged": {"accumulate": 2, "ema": {"decay": 0.9}, "model": NORMED},
    "REVE": {"regularizers": REGULARIZERS[:1]},
    "bfloat16": {"compute": {"precision": "bfloat16"}},
    "Alrao": {"optimizer": {"name": "alrao"}, "regularizers": REGULARIZERS},
    "text": {"model": {"name": "lstm", "hidden": 8, "embedding": 6}},
}
CHECKPOINTED = """
from torch import nn
from torch.utils.checkpoint import checkpoint


class Net(nn.Module):
    def __init__(self, input_shape, outputs):
        super().__init__()
        self.first, self.last = nn.Linear(64, 8), nn.Linear(8, outputs)

    def forward(self, x):
        x = self.first(x.flatten(1))
        return checkpoint(self.last, x, use_reentrant=True) if x.requires_grad else self.last(x)
"""
STATEFUL = """
import numpy as np
import torch
from torch import nn


class Net(nn.Linear):
    def __init__(self, input_shape, outputs):
        super().__init__(64, outputs)
        self.chance = np.random.default_rng(0)

    def forward(self, x):
        return super().forward(x.flatten(1)) * self.chance.uniform(0.9, 1.1) ** self.training


class Loss:
    calls = 0

    def __call__(self, answers, targets):
        self.calls += torch.is_grad_enabled()
        return nn.functional.cross_entropy(answers, targets, label_smoothing=1 / (1 + self.calls))
"""


@pytest.fixture(autouse=True)
def _torch_as_before():
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def engine_of(run_dir, record, stop=None, tell=print, **sections):
    config = validate_config({**BASE, **sections, "record": record, "run_dir": str(run_dir)})
    freeze_config(config)
    engine = Engine(build_components(config, SingleProcess(), stop or SimpleNamespace(requested=False), tell))
    if (loaded := engine.components.checkpoints.load()) is not None:
        restore_checkpoint(engine, loaded)
    return engine


def trained(run_dir, record, **sections):
    engine = engine_of(run_dir, record, **sections)
    assert engine.run(SilentDisplay()) == "done"
    return engine


@pytest.mark.parametrize("name", RUNS)
def test_measuring_changes_no_bit_of_the_training(name, tmp_path):
    sections, watched = dict(RUNS[name]), {"noise_every": 3} if name == "Alrao" else WATCHED
    if name == "text":
        for part in ("train", "valid", "test"):
            (tmp_path / f"{part}.txt").write_text("".join("abcdefgh"[i * i // 7 % 8] for i in range(500)))
        sections["data"] = {"name": "text", "root": str(tmp_path), "length": 9, "batch_size": 5, "carry": True}
    plain = trained(tmp_path / "plain", {"noise_every": None}, **sections)
    measured = trained(tmp_path / "measured", watched, **sections)
    torch.testing.assert_close(
        measured.components.model.state_dict(), plain.components.model.state_dict(), rtol=0, atol=0
    )
    assert measured.state.record["epochs"].columns["train_loss"] == plain.state.record["epochs"].columns["train_loss"]
    for key, every in watched.items():
        table = key.removesuffix("_every")
        assert not len(plain.state.record[table])
        assert measured.state.record[table].columns["step"] == list(range(every, plain.state.local_steps + 1, every))
        assert np.isfinite(list(measured.state.record[table].columns.values())).all()


def test_a_stopped_run_has_the_rows_of_a_whole_one(tmp_path):
    whole, state = trained(tmp_path / "whole", WATCHED, model=NORMED), "stopped"
    while state == "stopped":
        stop = SimpleNamespace(requested=False)
        engine = engine_of(tmp_path / "broken", WATCHED, stop, model=NORMED)
        engine.components.callbacks.after_step = lambda step, stop=stop: setattr(stop, "requested", step % 7 == 0)
        state = engine.run(SilentDisplay())
    for table in ("noise", "smoothness"):
        assert engine.state.record[table].columns == whole.state.record[table].columns


@pytest.mark.parametrize("accumulate", [1, 2])
def test_a_network_that_stands_still_has_the_noise_of_its_samples(accumulate, tmp_path):
    still = {"optimizer": {"name": "sgd", "lr": 1e-12}, "data": {"name": "digits", "batch_size": 8}, "epochs": 3}
    engine = trained(tmp_path / "run", {"noise_every": 1}, accumulate=accumulate, **still)
    model, parameters = engine.components.model, list(engine.components.model.parameters())
    objective = engine.components.task
    single = torch.stack([
        torch.cat([each.flatten() for each in torch.autograd.grad(objective.total_loss(model, (x, y))[0], parameters)])
        for inputs, targets in engine.components.loader.epoch_batches(0)
        for x, y in zip(inputs.split(1), targets.split(1), strict=True)
    ])  # fmt: skip
    rows = engine.state.record["noise"].arrays()
    assert set(rows["batch"]) == {8 * accumulate}
    for column, true in (("variance", single.var(0).sum()), ("signal", single.mean(0).square().sum())):
        error = rows[column].std() / np.sqrt(len(rows[column]))
        assert abs(rows[column].mean() - true.item()) < 3 * error < true.item()


def test_by_default_every_sync_run_measures_its_noise_and_no_other_does(tmp_path):
    small = {"data": {"name": "digits", "batch_size": 4}}
    assert trained(tmp_path / "sync", {}, **small).state.record["noise"].columns["step"] == [500]
    assert not len(trained(tmp_path / "none", {}, exchange={"name": "none"}, **small).state.record["noise"])


@pytest.mark.parametrize("key", ["model", "loss"])
def test_code_of_ones_own_is_called_a_second_time_only_if_one_asks_for_it(key, tmp_path, monkeypatch):
    (tmp_path / "own_stateful.py").write_text(STATEFUL)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("structlearn.hpc.callbacks.gradient_statistics.SINGLE_RANK_INTERVAL", 5)
    own = {key: {"name": "own_stateful:Net" if key == "model" else "own_stateful:Loss"}}
    never, auto, asked = (trained(tmp_path / str(each), {"noise_every": each}, **own) for each in (None, "auto", 5))
    torch.testing.assert_close(auto.components.model.state_dict(), never.components.model.state_dict(), rtol=0, atol=0)
    assert asked.state.record["noise"].columns["step"] == [5, 10, 15, 20]


def test_a_network_that_allows_no_second_pass_is_trained_all_the_same(tmp_path, monkeypatch):
    (tmp_path / "own_checkpointed.py").write_text(CHECKPOINTED)
    monkeypatch.syspath_prepend(tmp_path)
    told, model = [], {"name": "own_checkpointed:Net"}
    engine = trained(tmp_path / "run", {"noise_every": 2}, tell=told.append, model=model)
    assert sum("noise is not measured" in text for text in told) == 1
    plain = trained(tmp_path / "plain", {"noise_every": None}, model=model)
    torch.testing.assert_close(
        engine.components.model.state_dict(), plain.components.model.state_dict(), rtol=0, atol=0
    )


@pytest.mark.parametrize(
    ("record", "sections", "ranks", "said"),
    [
        (
            {"noise_every": 5},
            {"exchange": {"name": "persyn", "tau": 2}},
            2,
            "record.noise_every: .* exchange.name: sync",
        ),
        ({"noise_every": 5}, {"data": {"name": "digits", "batch_size": 1}}, 1, "record.noise_every: .* two halves"),
        ({"smoothness_every": 5}, {"optimizer": {"name": "alrao"}}, 1, "record.smoothness_every: .* alrao"),
        (
            {"smoothness_every": 5},
            {"exchange": {"name": "downpour", "tau": 2, "master": "own"}},
            3,
            "record.smoothness_every: .* master",
        ),
    ],
)
def test_what_cannot_be_measured_is_refused(record, sections, ranks, said, tmp_path):
    with pytest.raises(ConfigError, match=said):
        check_config(
            validate_config({**BASE, **sections, "record": record, "run_dir": str(tmp_path / "run")}), ranks, ranks
        )
