"""Runs on physical fields and on partly missing targets: each score and each step equals one computed by hand."""

import re
from pathlib import Path

import h5py
import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.utils.data import Subset, TensorDataset

import structlearn
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.config.sections.data import Tabular
from structlearn.hpc.data import PriorTraining, read_dataset
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.trained.export_model import export_run

SCALES = torch.tensor([1e-24, 1, 1e20])
NOISE = torch.randn(48, 6, 3, generator=torch.Generator().manual_seed(0))
INPUTS, TARGETS = (NOISE + 2) * SCALES, (NOISE.roll(1, 2) + 2) * SCALES
HOLED = NOISE.roll(1, 2).where(NOISE.roll(1, 1) < NOISE[:, :1, :1], torch.nan)


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(model, inputs, targets, data=(), form=tuple, **keys):
    parts = {"train": form((inputs[:32], targets[:32])), "test": form((inputs[32:], targets[32:]))}
    data = {"name": parts, "validation": 0, "batch_size": 32, **dict(data)}
    keys = {
        "optimizer": {"name": "sgd", "momentum": 0},
        "lr": 0.1,
        "epochs": 1,
        "progress": "none",
        "compute": {"device": "cpu"},
    } | keys
    return structlearn.train(model=model, data=data, run_dir="run", **keys)


def train_loss():
    with h5py.File("run/record.h5") as file:
        return file["epochs/train_loss"][0]


def relative_l2(outputs, targets):
    """The definition, for (samples, points, fields)."""
    ratios = [
        (predicted - true)[~true.isnan()].norm() / true[~true.isnan()].norm()
        for predicted, true in zip(outputs.mT.flatten(0, 1), targets.mT.flatten(0, 1), strict=True)
        if true.nan_to_num().any()
    ]
    return torch.stack(ratios).mean()


def squared_error(outputs, targets):
    return (outputs - targets)[~targets.isnan()].square().mean()


def assert_took_step(model, loss):
    """Compare the run's only step with SGD on a loss of the model as it was given."""
    assert train_loss() == pytest.approx(loss.item(), rel=1e-5, abs=0)
    loss.backward()
    torch.optim.SGD(model.parameters(), lr=0.1).step()


@pytest.mark.parametrize("axis", [0, -1])
def test_fields_from_1e_minus_24_to_1e20_are_learned_scored_and_returned_in_their_units(axis):
    def lay_out(values):
        return values.mT.contiguous() if axis == 0 else values

    model = nn.Sequential(nn.Conv1d(3, 3, 1) if axis == 0 else nn.Linear(3, 3))
    data = {"normalize": "channel", "standardize_targets": True, "channel_axis": axis, "batch_size": 8}
    metrics = ["relative_l2", "rmse", "mape"]
    summary = train(model, lay_out(INPUTS), lay_out(TARGETS), data, lr=0.3, epochs=3, metrics=metrics)
    predicted = torch.as_tensor(structlearn.predict("run", lay_out(INPUTS[32:]))["prediction"])
    errors, true = lay_out(predicted) - TARGETS[32:].double(), TARGETS[32:].double()
    assert (errors.square().mean((0, 1)).sqrt() < 0.2 * SCALES).all()
    expected = {
        "test_loss": errors.square().mean(),
        "test_rmse": errors.square().mean((0, 1)).sqrt().mean(),
        "test_mape": (errors / true).abs().mean(),
        "test_relative_l2": relative_l2(lay_out(predicted), true),
    }
    expected = {key: value.item() for key, value in expected.items()}
    for scores in (summary, structlearn.evaluate("run")):
        assert {key: scores[key] for key in expected} == pytest.approx(expected, rel=1e-3)
    assert 1e38 < train_loss() < 1e42
    loaded = structlearn.load("run")
    scaled = (lay_out(INPUTS[32:]) - loaded.input_mean) / loaded.input_std
    export_run(Path("run"), "pt2", Path("model.pt2"))
    for outputs in (loaded(scaled), torch.export.load("model.pt2").module()(scaled)):
        torch.testing.assert_close(lay_out(outputs).double() / SCALES, lay_out(predicted) / SCALES, atol=1e-5, rtol=0)


def test_relative_l2_takes_the_step_of_one_batch_in_physical_units_on_standardized_targets():
    targets, model = TARGETS.clone(), nn.Linear(3, 3)
    targets[:3, :, 1] = targets[40] = 0
    targets[5, 2:] = torch.nan
    data = {"standardize_targets": True, "channel_axis": -1, "batch_size": 2}
    summary = train(model, NOISE, targets, data, loss="relative_l2", metrics=["relative_l2"], accumulate=16)
    known = targets[:32].double().numpy()
    mean, std = (torch.from_numpy(each(known, (0, 1))) for each in (np.nanmean, np.nanstd))
    assert_took_step(model, relative_l2(model(NOISE[:32]) * std + mean, targets[:32].double()))
    outputs = model(NOISE[32:]).detach() * std + mean
    torch.testing.assert_close(structlearn.load("run")(NOISE[32:]) / std, outputs / std, atol=1e-5, rtol=0)
    expected = float(relative_l2(outputs, targets[32:].double()))
    assert [summary["test_loss"], summary["test_relative_l2"]] == pytest.approx([expected] * 2, rel=1e-5)
    assert structlearn.evaluate("run")["test_loss"] == pytest.approx(expected, rel=1e-5)


def test_relative_l2_is_a_built_in_loss_of_a_regression():
    values = {"data": {"name": "mine:load"}, "loss": "relative_l2"}
    config = resolve_config(values)
    assert (config.data.standardize_targets, config.data.convert_targets, config.uses_custom_code) == (
        True,
        True,
        False,
    )
    assert not resolve_config(values | {"model": {"name": "mine:build"}}).data.standardize_targets
    with pytest.raises(ConfigError, match="no option p"):
        resolve_config({"loss": {"name": "relative_l2", "p": 1}})
    with pytest.raises(ConfigError, match="is for a regression"):
        train(nn.Linear(3, 3), NOISE[:, 0], NOISE[:, 0].argmax(1), loss="relative_l2")


class Scaled(nn.Linear):
    def forward(self, inputs):
        return 1e-24 * super().forward(inputs)


def test_a_tiny_loss_is_recorded_and_printed_also_without_standardization(capsys):
    model, targets = Scaled(3, 3), 1e-24 * NOISE.roll(1, 2)
    train(model, NOISE, targets, progress="plain")
    expected = squared_error(model(NOISE[:32]).double(), targets[:32].double()).item()
    assert train_loss() == pytest.approx(expected, rel=1e-5, abs=0)
    assert float(re.search(r"train (\S+)", capsys.readouterr().out)[1]) == pytest.approx(expected, rel=1e-3, abs=0)


def as_dataset(pair):
    return Subset(TensorDataset(*pair), range(len(pair[0])))


def as_dicts(pair):
    return [{"input": inputs, "labels": targets} for inputs, targets in zip(*pair, strict=True)]


@pytest.mark.parametrize("form", [tuple, as_dataset, as_dicts])
def test_missing_targets_count_in_neither_the_step_nor_the_scores(form):
    model = nn.Linear(3, 3)
    summary = train(model, NOISE, HOLED, {"batch_size": 2}, form, accumulate=16, metrics=["mae"])
    assert_took_step(model, squared_error(model(NOISE[:32]), HOLED[:32]))
    torch.testing.assert_close(structlearn.load("run").weight, model.weight)
    errors = model(NOISE[32:]).detach() - HOLED[32:]
    expected = [errors.square().nanmean().item(), errors.abs().nanmean().item()]
    assert [summary["test_loss"], summary["test_mae"]] == pytest.approx(expected, rel=1e-5)


def test_the_targets_of_dicts_are_standardized_on_request():
    inputs = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
    summary = train(nn.Linear(3, 3), inputs, 1e6 + inputs, {"standardize_targets": True}, as_dicts)
    assert summary["test_loss"] < 10


def test_a_loss_of_torch_is_refused_on_arrays_with_missing_targets():
    inputs = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
    with pytest.raises(ConfigError, match="masks out NaN"):
        train(nn.Linear(3, 3), inputs, inputs.where(inputs < 1, torch.nan), loss=nn.MSELoss())


def test_a_loss_of_torch_is_refused_if_few_targets_are_missing():
    inputs = torch.randn(2000, 3, generator=torch.Generator().manual_seed(0))
    targets = -inputs
    targets[::500, 1] = torch.nan
    with pytest.raises(ConfigError, match="masks out NaN"):
        train(nn.Linear(3, 3), inputs, targets, loss=nn.MSELoss())


def test_rows_of_several_lengths_get_no_default_rmse():
    rows = [(torch.full((5 + number % 3, 2), number / 40), torch.full((5 + number % 3,), 0.5)) for number in range(40)]
    data = {"name": rows, "collate": "pad", "batch_size": 1}
    model = nn.Sequential(nn.Linear(2, 1), nn.Flatten(1))
    summary = structlearn.train(model=model, data=data, evaluation={"batch_size": 1}, epochs=1, run_dir="run")
    assert summary["state"] == "done"
    assert summary.get("test_rmse") is None


def write_table(targets):
    columns = torch.cat([NOISE[:, 0], targets], 1).double().numpy()
    frame = pd.DataFrame(columns, columns=["a", "b", "c", "u", "v", "w"])
    frame[:32].to_csv("train.csv", index=False)
    frame[32:].to_csv("test.csv", index=False)
    return {"name": "tabular", "root": ".", "target": ["u", "v", "w"], "validation": 0, "batch_size": 8}


def train_on_table(data, **keys):
    model = nn.Sequential(nn.Linear(3, 8), nn.ReLU(), nn.Linear(8, 3))
    return structlearn.train(model=model, data=data, epochs=1, run_dir="run", progress="none", **keys)


CELLS = NOISE[:, 0].roll(1, 1).where(torch.arange(48)[:, None] % 4 != torch.arange(3), torch.nan)


@pytest.mark.parametrize("optimizer", ["auto", "alrao"])
def test_the_empty_cells_of_a_table_are_missing_targets(optimizer):
    data = write_table(1e-9 * CELLS) | {"task": "regression", "standardize_targets": True}
    summary = train_on_table(data, optimizer=optimizer)
    true = 1e-9 * CELLS[32:].double().numpy()
    squares = (structlearn.predict("run")["prediction"] - true) ** 2
    expected = {
        "test_loss": np.nanmean(squares),
        "test_rmse": np.sqrt(np.nanmean(squares, 0)).mean(),
        "test_r2": np.mean(1 - np.nanmean(squares, 0) / np.nanvar(true, 0)),
    }
    assert {key: summary[key] for key in expected} == pytest.approx(expected, rel=1e-4, abs=0)
    assert 1e-20 < train_loss() < 1e-15


def test_the_empty_cells_of_labels_are_unknown_and_refused_beside_a_loss_of_torch():
    labels = (CELLS.sign() + 1).div(2).where(~CELLS.isnan(), torch.nan)
    data = write_table(labels) | {"task": "multilabel"}
    with pytest.raises(ConfigError, match="masks out -100"):
        train_on_table(data, loss="torch.nn:BCEWithLogitsLoss")
    summary, known = train_on_table(data), ~labels[32:].isnan()
    is_right = torch.from_numpy(structlearn.predict("run")["prediction"]) == labels[32:]
    assert summary["test_accuracy"] == pytest.approx(is_right[known].double().mean().item())


def test_only_a_row_without_any_target_is_unlabelled_except_in_a_begun_run():
    cells = CELLS.clone()
    cells[3] = torch.nan
    keys = write_table(cells) | {"task": "regression"}
    with pytest.raises(RunError, match="in line 5, as are the others"):
        read_dataset(Tabular(**keys), 0)
    config = Tabular(**keys, unlabelled="drop")
    new = read_dataset(config, 0)
    for recorded, rows in ((None, 31), (new.details, 31), ({"name": "tabular"}, 7)):
        assert len(read_dataset(config, 0, PriorTraining(recorded=recorded)).train) == rows
    cells[:32, 1] = torch.nan
    write_table(cells)
    with pytest.raises(RunError, match="'v' is missing in every row"):
        read_dataset(config, 0)


@pytest.mark.parametrize("form", [tuple, as_dataset, as_dicts])
def test_complex_targets_under_the_built_in_loss_get_advice(form):
    with pytest.raises(ConfigError, match="view_as_real"):
        train(nn.Linear(3, 3), NOISE, NOISE * 1j, form=form)


def complex_distance(outputs, targets):
    return (outputs - targets).abs().square().mean()


class ComplexTask:
    def loss(self, model, batch):
        return complex_distance(model(batch[0]), batch[1])


@pytest.fixture
def _repeated_warnings():
    """torch gives some of its warnings only once in a process."""
    before = torch.is_warn_always_enabled()
    torch.set_warn_always(True)
    yield
    torch.set_warn_always(before)


@pytest.mark.usefixtures("_repeated_warnings")
@pytest.mark.parametrize("keys", [{"loss": complex_distance}, {"task": ComplexTask()}], ids=["loss", "task"])
def test_complex_fields_train_with_code_of_ones_own_and_no_part_is_discarded(keys, recwarn):
    model, inputs = nn.Linear(3, 3, dtype=torch.complex64), torch.complex(NOISE, NOISE.roll(1, 0))
    summary = train(model, inputs, 1j * inputs, **keys)
    assert not [f"{each.filename}:{each.lineno}" for each in recwarn if "imaginary" in str(each.message)]
    assert_took_step(model, complex_distance(model(inputs[:32]), 1j * inputs[:32]))
    assert summary["test_loss"] == pytest.approx(
        complex_distance(model(inputs[32:]), 1j * inputs[32:]).item(), rel=1e-5
    )
