"""A loss of one's own: what it is called with, what it may return, and what a run makes of it."""

import json
import math

import h5py
import numpy as np
import pytest
import torch
from devices import DEVICE
from torch.nn.functional import cross_entropy, one_hot

from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.rank import run_rank as run
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.task.custom_loss import build_custom_loss
from structlearn.hpc.task.loss_reduction import Reduction
from structlearn.hpc.task.supervised import SupervisedTask

pytestmark = pytest.mark.placed

DIGITS = {"epochs": 2, "model": {"name": "mlp", "widths": [16]}, "data": {"name": "digits", "train_size": 320}}
MINE = """
import torch
from torch import nn


def focal(answers, targets, gamma=2.0):
    right = answers.log_softmax(-1).gather(-1, targets[:, None])[:, 0]
    return (-right * (1 - right.exp()) ** gamma).mean()

def each(answers, targets):
    return (answers.logsumexp(-1) - answers.amax(-1))

def number(answers, targets):
    return 0.5

def wrong(answers, targets):
    return (answers.argmax(-1) != targets).float().mean()

def failing(answers, targets):
    return (answers - targets).mean()
"""


@pytest.fixture(autouse=True)
def _mine(tmp_path, monkeypatch):
    (tmp_path / "my_losses.py").write_text(MINE)
    monkeypatch.syspath_prepend(tmp_path)


def made(**section):
    return build_custom_loss(validate_config({"loss": section}).loss, DEVICE)


def batch():
    generator = torch.Generator().manual_seed(1)
    answer = torch.randn(12, 5, generator=generator).requires_grad_()
    return answer, torch.randint(0, 5, (12,), generator=generator)


def trained(run_dir, capsys, **sections):
    """Train; (the JSON summary, the columns of /epochs)."""
    assert (
        run(
            validate_config({**DIGITS, **sections, "run_dir": str(run_dir)}),
            StopRequest(),
            progress="none",
            as_json=True,
        )
        == 0
    )
    with h5py.File(run_dir / "record.h5") as file:
        return json.loads(capsys.readouterr().out), {name: column[()] for name, column in file["epochs"].items()}


def test_the_tasks_loss_as_ones_own_trains_the_same_network(tmp_path, capsys):
    usual, ours = trained(tmp_path / "a", capsys)
    own, theirs = trained(tmp_path / "b", capsys, loss={"name": "torch.nn.functional:cross_entropy"})
    assert theirs["train_loss"].tolist() == ours["train_loss"].tolist()
    assert theirs["test_accuracy"].tolist() == ours["test_accuracy"].tolist()
    assert theirs["test_loss"] == pytest.approx(ours["test_loss"], rel=1e-6)
    assert own["test_accuracy"] == usual["test_accuracy"] > 0.5


@pytest.mark.parametrize("standardised", [True, False])
def test_the_loss_of_a_regression_is_in_the_units_that_are_learnt(standardised, tmp_path, capsys):
    inputs = np.random.default_rng(0).normal(size=(200, 3))
    unit = 1000 if standardised else 1
    np.savez(tmp_path / "rows.npz", x=inputs, y=unit * inputs.sum(1) + 5)
    rows = {"name": "tabular", "root": str(tmp_path / "rows.npz"), "task": "regression"}
    rows["standardize_targets"] = standardised
    _, usual = trained(tmp_path / "a", capsys, data=rows)
    _, own = trained(tmp_path / "b", capsys, data=rows, loss={"name": "torch.nn.functional:mse_loss"})
    ratios = np.concatenate([usual[column] / own[column] for column in ("train_loss", "valid_loss", "test_loss")])
    assert ratios == pytest.approx(ratios[0], rel=1e-4)
    assert ratios[0] == pytest.approx(3 * unit**2 if standardised else 1, rel=0.3 if standardised else 1e-4)


def test_the_record_has_the_loss_that_is_trained_on(tmp_path, capsys):
    """The focal loss of a network is below its cross-entropy, by a factor between 0 and 1 for each sample."""
    _, usual = trained(tmp_path / "a", capsys)
    _, focal = trained(tmp_path / "b", capsys, loss={"name": "my_losses:focal", "gamma": 50.0})
    for column in ("train_loss", "valid_loss", "test_loss"):
        assert (focal[column] > 0).all()
        assert (focal[column] < 0.2 * usual[column]).all()


@pytest.mark.parametrize("name", ["torch.nn.functional:cross_entropy", "torch.nn:CrossEntropyLoss"])
def test_a_function_and_a_class_get_their_options(name):
    answer, targets = batch()
    smooth = 0.8 * one_hot(targets, 5) + 0.2 / 5
    assert made(name=name, label_smoothing=0.2)(answer, targets).item() == pytest.approx(
        cross_entropy(answer, smooth).item(), rel=1e-6
    )


@pytest.mark.parametrize("task", ["classification", "sequence", "regression"])
def test_a_score_is_the_mean_over_answers_and_sees_their_shape(task):
    shape = (6, 4, 5) if task == "sequence" else (6, 5)
    answer, targets = torch.randn(shape), torch.randn(shape) if task == "regression" else torch.zeros(shape[:-1]).long()
    seen = []

    def loss(answers, targets):
        seen.append((tuple(answers.shape), tuple(targets.shape)))
        return answers.mean()

    objective = SupervisedTask(task, DEVICE, torch.float32, criterion=loss, reduction=Reduction("mean"))
    with torch.no_grad():
        score = objective.score_from_sums(objective.score_outputs(iter([(answer, targets)])).tolist())
    assert score.loss == pytest.approx(answer.mean().item(), rel=1e-5)
    assert seen == [(shape, tuple(targets.shape))]
    right = int((answer.argmax(-1) == 0).sum())
    assert math.isnan(score.accuracy) if task == "regression" else score.accuracy == right / targets.numel()


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("each", r"each returned a tensor \(12,\), but a loss is one number"),
        ("number", "number returned float, but a loss is one number"),
        ("wrong", "wrong returned a loss without gradients"),
        (
            "failing",
            r"failing failed with .*\(12, 5\).*int64 \(12,\): RuntimeError: .*my_losses.py",
        ),
    ],
)
def test_what_cannot_be_minimised_is_refused(name, message):
    with pytest.raises(RunError, match=f"^loss.name: my_losses:{message}"):
        made(name=f"my_losses:{name}")(*batch())


def test_a_full_device_is_not_the_functions_fault(monkeypatch):
    def full(*_):
        raise torch.cuda.OutOfMemoryError

    monkeypatch.setattr("my_losses.each", full, raising=False)
    with pytest.raises(torch.cuda.OutOfMemoryError):
        made(name="my_losses:each")(*batch())


@pytest.mark.parametrize(
    ("sections", "message"),
    [
        (
            {"loss": {"name": "my_losses:focal"}, "optimizer": {"name": "alrao"}},
            "optimizer.name: alrao has its own loss; leave loss out",
        ),
        ({"loss": {"name": "nowhere:focal"}}, "loss.name: no module 'nowhere'"),
    ],
)
def test_a_loss_that_does_not_go_is_refused_before_a_rank_starts(sections, message, tmp_path):
    with pytest.raises(ConfigError, match=f"^{message}"):
        check_config(validate_config({**DIGITS, **sections, "run_dir": str(tmp_path / "r")}), 1, 1)


def test_only_a_loss_that_is_given_is_part_of_the_identity():
    assert compute_run_id(validate_config({"loss": None})) == compute_run_id(validate_config({}))
    assert compute_run_id(validate_config({"loss": {"name": "my_losses:focal"}})) != compute_run_id(validate_config({}))
