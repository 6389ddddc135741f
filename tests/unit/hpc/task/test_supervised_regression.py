"""Regressions: a run learns standardised targets, and speaks in their own units."""

import json
import sys
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest
import torch
from devices import DEVICE
from torch import nn

from structlearn.hpc import data
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.frozen_config import freeze_config, resolve_run_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.engine import Engine
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.trained.export_model import export_run
from tests.support.with_sgd import resolve_with_sgd

X = np.random.default_rng(0).normal(size=(240, 4))
Y = 40 * X[:, 0] + 30 * np.sin(X[:, 1]) + 150
UNITS = {"as it is": (1.0, 0.0), "thousands": (1000.0, 0.0), "years": (0.01, 2000.0), "times": (1.0, 1.7e9)}


def values(folder, y=Y, *, more=None, **sections):
    folder.mkdir(exist_ok=True, parents=True)
    np.savez(folder / "rows.npz", x=X, y=y)
    return {
        "data": {"name": "tabular", "root": str(folder / "rows.npz"), "task": "regression", **(more or {})},
        "run_dir": str(folder / "run"), "model": {"name": "mlp", "widths": [12]}, "epochs": 3,
        "optimizer": {"name": "sgd"},
        "record": {"every_steps": 1}, "compute": {"device": DEVICE.type, "threads": 1}, **sections,
    }  # fmt: skip


def engine_of(given, stop=None):
    config = resolve_run_config(given)
    check_config(config, 1, 1)
    freeze_config(config)
    engine = Engine(build_components(config, SingleProcess(), stop or SimpleNamespace(requested=False), lambda _: None))
    if (loaded := engine.components.checkpoints.load()) is not None:
        restore_checkpoint(engine, loaded)
    return engine


def trained(given):
    engine = engine_of(given)
    assert engine.run(SilentDisplay()) == "done"
    return engine


def losses(engine):
    epochs = engine.state.record["epochs"].columns
    return np.array([epochs[key] for key in ("train_loss", "valid_loss", "test_loss")])


@pytest.mark.parametrize("optimizer", ["sgd", "alrao"])
def test_the_units_of_the_targets_do_not_matter(optimizer, tmp_path):
    """a y + b: the same network, and errors a times as large."""
    runs = {
        name: trained(values(tmp_path / name, a * Y + b, optimizer={"name": optimizer}))
        for name, (a, b) in UNITS.items()
    }
    plain = runs["as it is"]
    assert losses(plain)[:, -1].max() < Y.var()
    for name, (a, _) in UNITS.items():
        np.testing.assert_allclose(losses(runs[name]), a**2 * losses(plain), rtol=1e-3)
        for one, other in zip(
            runs[name].components.model.parameters(), plain.components.model.parameters(), strict=True
        ):
            torch.testing.assert_close(one, other, rtol=1e-3, atol=1e-4)


def test_losses_are_mean_squared_errors_over_columns_each_in_its_own_units(tmp_path):
    """With the weights 0, the answer is the mean of the training targets: the loss is the mean of their variances."""
    engine = engine_of(values(tmp_path, np.stack([Y, 0.01 * Y, np.full(240, 7.0)], 1)))
    with torch.no_grad():
        for each in engine.components.model.parameters():
            each.zero_()
    dataset = data.load_dataset(engine.components.config.data, 0)
    found = engine.components.task
    targets = dataset.scaler.apply(dataset.train.targets).to(DEVICE)
    _, loss = found.total_loss(engine.components.model, (torch.zeros(len(dataset.train), 4, device=DEVICE), targets))
    expected = dataset.train.targets.var(0, correction=0).mean()
    assert dataset.scaler.std[2] == 1
    assert float(loss) == pytest.approx(float(expected), rel=1e-5)
    rest = dataset.test.targets - dataset.train.targets.mean(0)
    assert engine._evaluate("test").loss == pytest.approx(float(rest.square().mean()), rel=1e-5)


class Positive(nn.Module):
    """A network that ends with an activation."""

    def __init__(self, outputs):
        super().__init__()
        self.layer = nn.Linear(4, outputs)

    def forward(self, x):
        return nn.functional.softplus(self.layer(x))


@pytest.mark.parametrize(
    "sections",
    [{}, {"optimizer": {"name": "alrao"}}, {"model": {"name": "mine:positive"}}],
    ids=["sgd", "alrao", "own"],
)
def test_the_network_of_a_run_answers_in_the_units_of_the_table(sections, tmp_path, monkeypatch):
    onnxruntime = pytest.importorskip("onnxruntime")
    module = ModuleType("mine")
    module.positive = lambda **sizes: Positive(sizes["outputs"])
    monkeypatch.setitem(sys.modules, "mine", module)
    targets = np.stack([Y, 2000 + Y / 100], 1)
    engine = trained(values(tmp_path, targets, **sections))
    dataset = data.load_dataset(engine.components.config.data, 0)
    x = (dataset.test.inputs - dataset.mean) / dataset.std
    extra = {"structlearn.json": ""}
    for kind in ("pt2", "onnx", "safetensors"):
        export_run(tmp_path / "run", kind, tmp_path / f"net.{kind}")
    program = torch.export.load(tmp_path / "net.pt2", extra_files=extra).module()
    session = onnxruntime.InferenceSession(tmp_path / "net.onnx")
    answers = [
        load_finished_run(tmp_path / "run").model(x),
        program(x),
        torch.tensor(session.run(None, {"input": x.numpy()})[0]),
    ]
    for answer in answers:
        error = (answer.double() - dataset.test.targets).square().mean()
        assert error.item() == pytest.approx(engine.state.record.selected_row()["test_loss"], rel=1e-4)
    assert "targets" not in json.loads(extra["structlearn.json"])["data"], "there is nothing left to scale"


def test_a_run_starts_with_the_answers_of_another(tmp_path, monkeypatch):
    module = ModuleType("mine")
    module.load = lambda: (X, Y)
    monkeypatch.setitem(sys.modules, "mine", module)
    first = trained(values(tmp_path / "first", data={"name": "mine:load"}))
    weights = {"name": "mlp", "widths": [12], "weights": str(tmp_path / "net.safetensors")}
    export_run(tmp_path / "first" / "run", "safetensors", tmp_path / "net.safetensors")
    for more in ({"train_size": 60}, {"standardize_targets": False}):  # other statistics, or none
        engine = engine_of(values(tmp_path / str(len(str(more))), data={"name": "mine:load", **more}, model=weights))
        engine.components.model.eval()
        assert engine._evaluate("test").loss == pytest.approx(first.state.record.selected_row()["test_loss"], rel=1e-4)


def stopped_and_resumed(given):
    state, steps = "stopped", 0
    while state == "stopped":
        stop = SimpleNamespace(requested=False)
        engine = engine_of(given, stop)
        assert engine.state.progress.step == steps
        engine.components.callbacks.after_step = lambda step, stop=stop, steps=steps: setattr(
            stop, "requested", step >= steps + 7
        )
        state, steps = engine.run(SilentDisplay()), engine.state.progress.step
    return engine


def assert_same(one, other):
    assert one.state.record["steps"].columns == other.state.record["steps"].columns
    np.testing.assert_array_equal(losses(one), losses(other))
    for mine, its in zip(one.components.model.parameters(), other.components.model.parameters(), strict=True):
        assert torch.equal(mine, its)


def test_a_stopped_and_resumed_run_ends_bit_identical(tmp_path):
    assert_same(trained(values(tmp_path / "whole")), stopped_and_resumed(values(tmp_path / "broken")))


def test_a_run_of_an_earlier_version_goes_on_with_the_targets_as_they_are(tmp_path):
    given = {"more": {"standardize_targets": False}, "optimizer": {"name": "sgd", "lr": 1e-5}}
    whole = trained(values(tmp_path / "whole", **given))
    engine = engine_of(values(tmp_path / "old", **given), SimpleNamespace(requested=True))
    assert engine.run(SilentDisplay()) == "stopped"
    path = tmp_path / "old" / "run" / "config.yaml"
    before = yaml_io.load_yaml(path)
    assert before["data"].pop("standardize_targets") is False
    del before["defaults_version"]
    path.write_text(yaml_io.dump_yaml(before))
    again = engine_of(values(tmp_path / "old", optimizer=given["optimizer"]))
    assert again.state.progress.step == engine.state.progress.step > 0
    assert again.run(SilentDisplay()) == "done"
    assert again.components.config.data.standardize_targets is False
    assert "targets" not in again.components.data
    assert_same(whole, again)
    torch.testing.assert_close(
        load_finished_run(tmp_path / "old" / "run").model.head.weight, whole.components.model.head.weight
    )


def test_only_regressions_are_other_runs_than_before(tmp_path):
    def identity(**more):
        return compute_run_id(resolve_with_sgd({"data": {"name": "tabular", "root": "t.csv", **more}}))

    assert identity() == identity(task="classification", standardize_targets=False) == "e94b5ae778c2"
    assert identity(task="regression", standardize_targets=False) == "2edacacf275d"
    assert identity(task="regression") == identity(task="regression", standardize_targets=True) != "2edacacf275d"
    with pytest.raises(
        ConfigError, match=r"data\.standardize_targets: true is for a regression, but data\.task is cla"
    ):
        check_config(
            resolve_with_sgd(values(tmp_path, more={"task": "classification", "standardize_targets": True})), 1, 1
        )


def test_samples_read_one_by_one_are_standardised_alike(tmp_path, monkeypatch):
    class Rows:
        def __len__(self):
            return len(X)

        def __getitem__(self, i):
            return X[i], Y[i] + 1.7e9

    module = ModuleType("mine")
    module.rows, module.arrays = Rows, lambda: (X, Y + 1.7e9)
    monkeypatch.setitem(sys.modules, "mine", module)
    runs = [trained(values(tmp_path / name, data={"name": f"mine:{name}"}, epochs=1)) for name in ("arrays", "rows")]
    np.testing.assert_allclose(losses(runs[0]), losses(runs[1]), rtol=1e-5)
    assert losses(runs[0])[2, 0] < 2 * Y.var()


def test_noise_on_labels_is_in_their_own_units(tmp_path):
    engine = engine_of(values(tmp_path, regularizers=[{"name": "label_noise", "deviation": 5.0}]))
    std = float(data.load_dataset(engine.components.config.data, 0).scaler.std)
    engine.components.model.train()
    noise = engine.components.task.regularizers.targets(torch.zeros(100_000, 1))
    assert float(noise.std()) == pytest.approx(5 / std, rel=0.02)
