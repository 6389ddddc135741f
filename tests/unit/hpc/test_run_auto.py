"""Whole runs with ``auto`` and ``schedule_free`` on one rank: their steps, results, messages and checkpoints."""

import importlib
import json
import math
import sys
from copy import deepcopy
from itertools import islice
from pathlib import Path

import h5py
import pytest
import schedulefree
import torch
from devices import DEVICE
from safetensors.torch import load_file, save_file
from torch.nn.functional import cross_entropy
from torch.nn.utils import fuse_linear_bn_eval

import structlearn
from structlearn.hpc.config.loading import resolve_config
from structlearn.jobs import cli

BATCH_NORM = {"name": "mlp", "widths": [24], "norm": "batch", "dropout": 0.1}


@pytest.fixture
def run(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support")
    threads = torch.get_num_threads()
    yield importlib.import_module("auto_runs").Run
    torch.set_num_threads(threads)


@pytest.mark.device_ci
def test_schedule_free_takes_the_steps_of_the_package(run, tmp_path):
    options = {"lr": 0.01, "weight_decay": 0.1, "warmup_steps": 5}
    ours = run(tmp_path, epochs=1, optimizer={"name": "schedule_free", **options})
    model = deepcopy(ours.parts.model)
    optimizer = schedulefree.AdamWScheduleFree(model.parameters(), **options)
    optimizer.train()
    for x, y in ours.parts.loader.epoch_batches(0):
        cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    optimizer.eval()
    torch.testing.assert_close(ours.train().answer.state_dict(), model.state_dict(), rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize("epochs", [1, 3], ids=["within the probe", "past it"])
def test_auto_equals_the_loop_and_states_its_rate_once(epochs, run, tmp_path):
    ours = run(tmp_path / "run", epochs=epochs)
    model = deepcopy(ours.parts.model)
    loop = structlearn.prepare(model, structlearn.methods.auto(), trained=False)
    optimizer, rates = loop.optimizer(), []
    for epoch in range(epochs):
        for x, y in ours.parts.loader.epoch_batches(epoch):
            loop.loss(loop.model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            rates.append(loop.learning_rate)
    torch.testing.assert_close(ours.train().answer.state_dict(), loop.export_model().state_dict())
    assert ours.epochs["lr"] == pytest.approx(rates[79::80])
    (message,) = ours.said("learning rate")
    batch_factor = math.sqrt(16 / 24)
    assert rates[0] == pytest.approx(0.015)
    span = f"0.015 to {0.2 * batch_factor / math.sqrt(32):.2g}"
    assert message.startswith(f"auto: chose the learning rate {span} for new layers: the whole model\n")


def test_a_file_declares_the_trained_layers_and_the_record_keeps_the_account(run, tmp_path):
    ours = run(tmp_path, epochs=1, optimizer={"name": "auto", "pretrained": ["head"], "lr_scale": 0.5}).train()
    with h5py.File(tmp_path / "record.h5") as record:
        account = record.attrs["optimizer_account"].decode()
    assert account == ours.parts.optimizer.explain()
    assert "for trained layers: head\n" in account
    assert "lr_scale=0.5" in account


@pytest.mark.parametrize(
    "keys", [{"optimizer": {"name": "auto"}}, {"pruning": {"name": "scalp", "target": {"flops": 0.5}}}]
)
def test_the_defaults_of_a_begun_run_keep_the_rule_in_its_identity(keys):
    rules = [resolve_config(keys, version).optimizer.rule for version in (10, 11, 12, 13, 15, 16)]
    assert rules == [2, 3, 3, 4, 4, 5]


class KilledError(Exception):
    """Ends a run without a checkpoint."""


@pytest.mark.parametrize(
    "sections",
    [{"model": BATCH_NORM}, {"pruning": {"name": "norm", "threshold": 1.7, "strength": 0.0, "patience": 5}}],
    ids=["batch norm", "pruning"],
)
def test_stops_a_crash_and_more_epochs_change_no_bit(sections, run, tmp_path):
    sections = {**sections, "checkpoint": {"every_steps": 110}}
    whole = run(tmp_path / "whole", epochs=3, **sections).train()
    assert ("pruning" in sections) == (whole.epochs["parameters"][-1] < 65 * 24 + 250)
    parts = [run(tmp_path / "broken", epochs=2, **sections).train(stop_after=step) for step in (2, 101, None)]
    crashing = run(tmp_path / "broken", epochs=3, **sections)

    def crash(*_):
        if crashing.average.steps == 230:
            raise KilledError

    crashing.parts.optimizer.register_step_post_hook(crash)
    with pytest.raises(KilledError):
        crashing.train()
    resumed = run(tmp_path / "broken", epochs=3, **sections)
    assert resumed.average.steps == 220
    resumed.train().assert_same_bits(whole)
    assert [len(each.said("chose")) for each in (*parts, crashing, resumed)] == [1, 0, 0, 0, 0]


@pytest.mark.device_ci
def test_export_and_evaluate_use_the_average_with_its_own_statistics(run, tmp_path, monkeypatch, capsys):
    done = run(tmp_path / "run", model=BATCH_NORM, answer="best", monitor="valid_loss").train()
    assert done.engine.state.record.selected_epoch == 2
    answer, trained = done.answer, done.parts.model.features[1].weight
    assert torch.equal(answer.features[1].weight, trained - done.parts.optimizer.lead(trained))
    assert not torch.equal(answer.features[1].weight, trained)
    with torch.no_grad():
        variances = [answer.features[:2](x.cpu()).var(0) for x, _ in islice(done.parts.loader.epoch_batches(0), 64)]
    torch.testing.assert_close(answer.features[2].running_var, torch.stack(variances).mean(0))
    for arguments in (("export", "--out", str(tmp_path / "net.safetensors")), ("evaluate", "--json")):
        capsys.readouterr()
        monkeypatch.setattr(sys, "argv", ["structlearn", arguments[0], str(done.run_dir), *arguments[1:]])
        with pytest.raises(SystemExit) as end:
            cli.main()
        assert not end.value.code
    assert json.loads(capsys.readouterr().out)["test_loss"] == pytest.approx(done.epochs["test_loss"][-1], rel=1e-5)
    exported, merged = load_file(tmp_path / "net.safetensors"), fuse_linear_bn_eval(*answer.features[1:3])
    torch.testing.assert_close(exported["features.1.weight"], merged.weight)
    assert torch.equal(exported["head.weight"], answer.head.weight)


def test_a_resumed_run_remembers_which_layers_are_new(run, tmp_path):
    weights = run(tmp_path / "source", optimizer={"name": "sgd"}).parts.model.state_dict()
    pattern = torch.outer(torch.linspace(-1, 1, 24), torch.linspace(-1, 1, 64)).sign()
    weights["features.1.weight"] += 0.3 * pattern.to(DEVICE)
    save_file(weights, tmp_path / "weights.safetensors")
    model = {"name": "mlp", "widths": [24], "weights": str(tmp_path / "weights.safetensors")}
    whole = run(tmp_path / "whole", epochs=1, model=model).train()
    run(tmp_path / "broken", epochs=1, model=model).train(stop_after=30)
    resumed = run(tmp_path / "broken", epochs=1, model=model)
    assert set(resumed.parts.optimizer.factors) == set(resumed.parts.model.head.parameters())
    resumed.train().assert_same_bits(whole)
    assert "for new layers: head\n" in resumed.parts.optimizer.explain()
