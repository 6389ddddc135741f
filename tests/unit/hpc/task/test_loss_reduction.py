"""Losses that are no plain mean, and targets of -100: in accumulated steps, in evaluation, and in whole runs."""

import json

import h5py
import numpy as np
import pytest
import torch
from devices import DEVICE, rng_state
from torch import nn
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode

import structlearn
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.loading import resolve_for_resume
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import ReadLimits
from structlearn.hpc.data.custom.target_encoding import TargetEncoding, infer_task
from structlearn.hpc.data.custom_data import read_arrays
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.task.custom_loss import build_custom_loss
from structlearn.hpc.task.evaluation import evaluate_model
from structlearn.hpc.task.gradient_accumulation import GradientAccumulator
from structlearn.hpc.task.loss_buffer import NO_LOSS, LossBuffer
from structlearn.hpc.task.loss_reduction import detect_reduction, trial_targets
from structlearn.hpc.task.supervised import SupervisedTask
from structlearn.hpc.trained.score_samples import evaluate as evaluate_run
from structlearn.regularizers import LabelSmoothing, Regularizers
from tests.support.with_sgd import resolve_with_sgd

pytestmark = pytest.mark.placed

WEIGHTS = torch.tensor([1.0, 0.2, 30.0], device=DEVICE)


def focal(outputs, targets):
    right = outputs.log_softmax(-1).gather(-1, targets[:, None]).squeeze()
    return (-WEIGHTS[targets] * right * (1 - right.exp()) ** 2).mean()


def masked_error(outputs, targets):
    known = targets != -1
    return ((outputs - targets).square() * known).sum() / known.sum()


def hard_examples(outputs, targets):
    losses = functional.cross_entropy(outputs, targets, reduction="none")
    return losses[losses > 0.3].mean()


def dice(outputs, targets):
    shares, right = outputs.softmax(-1), functional.one_hot(targets, 3)
    return 1 - (2 * (shares * right).sum(0) / (shares + right).sum(0)).mean()


def contrastive(outputs, targets):
    return -((outputs @ outputs.T).log_softmax(1) * (targets[:, None] == targets)).mean()


LOSSES = {
    "focal": ("classification", focal, "mean"),
    "huber": ("regression", nn.HuberLoss(), "mean"),
    "class weights": ("classification", nn.CrossEntropyLoss(WEIGHTS), "weighted"),
    "smoothed class weights": ("classification", nn.CrossEntropyLoss(WEIGHTS, label_smoothing=0.1), "weighted"),
    "ignore_index": ("classification", lambda x, y: functional.cross_entropy(x, y, ignore_index=0), "weighted"),
    "mask": ("regression", masked_error, "weighted"),
    "hard examples": ("classification", hard_examples, "weighted"),
    "probabilities": ("regression", lambda x, y: functional.binary_cross_entropy(x.sigmoid(), y.sigmoid()), "mean"),
    "sum": ("classification", nn.CrossEntropyLoss(WEIGHTS, reduction="sum"), "sum"),
    "dice": ("classification", dice, "joint"),
    "contrastive": ("classification", contrastive, "joint"),
    "rmse": ("regression", lambda x, y: functional.mse_loss(x, y).sqrt(), "joint"),
}


def problem(task, samples=96):
    """Return a model, inputs and targets, of which the first eight are class 0, or missing (-1)."""
    torch.manual_seed(0)
    if task == "regression":
        targets = torch.randn(samples, 3).masked_fill(torch.rand(samples, 3) < 0.3, -1)
    else:
        targets = torch.multinomial(torch.tensor([0.6, 0.3, 0.1]), samples, replacement=True)
    targets[:8] = -1 if task == "regression" else 0
    return nn.Linear(4, 3), torch.randn(samples, 4), targets


def objective_for(task, loss, targets):
    reduction = detect_reduction(loss, torch.empty(3), trial_targets(targets, 3))
    return SupervisedTask(task, DEVICE, torch.float32, 3, criterion=loss, reduction=reduction)


def accumulated(objective, model, inputs, targets, size):
    """Return the loss and the weight's gradient of one step from batches of a size."""
    model.zero_grad()
    step = GradientAccumulator(objective, model, len(inputs) // size, SingleProcess())
    for batch in zip(inputs.split(size), targets.split(size), strict=True):
        step.add(model, batch).backward()
    return step.loss(), model.weight.grad


@pytest.mark.device_ci
@pytest.mark.parametrize("name", LOSSES)
def test_the_reduction_is_detected_and_the_random_state_is_kept(name):
    task, loss, kind = LOSSES[name]
    targets, before = problem(task)[2], rng_state()
    found = objective_for(task, loss, targets).reduction
    assert (found.kind, found.ignored_class) == (kind, 0 if name == "ignore_index" else None)
    assert all(map(torch.equal, rng_state(), before, strict=True))


@pytest.mark.parametrize(("name", "kind"), [("focal", "mean"), ("class weights", "weighted")])
def test_the_reduction_is_detected_for_outputs_in_16_bits(name, kind):
    output, targets = torch.empty(3, dtype=torch.bfloat16), trial_targets(problem("classification")[2], 3)
    assert detect_reduction(lambda x, y: LOSSES[name][1](x.float(), y), output, targets).kind == kind


@pytest.mark.device_ci
@pytest.mark.gpu
def test_a_loss_of_probabilities_gets_no_other_values_on_a_gpu():
    """Its kernel would fail an assertion, after which the process cannot use the GPU."""
    lowest = []

    class Watch(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            if func is torch.ops.aten.binary_cross_entropy.default and args[0].is_cuda:
                lowest.append(args[0].min().item())
            return func(*args, **(kwargs or {}))

    with Watch():
        assert detect_reduction(nn.BCELoss(), torch.empty(3), torch.rand(20, 3)).kind == "mean"
    assert min(lowest) >= 0


def test_the_trials_leave_the_state_of_a_plain_object():
    class Counting:
        def __init__(self):
            self.calls, self.counts, self.history = 0, torch.zeros(3), []

        def __call__(self, outputs, targets):
            self.calls += 1
            self.counts += targets.bincount(minlength=3)
            self.history.append(len(targets))
            return functional.cross_entropy(outputs, targets)

    loss = Counting()
    assert objective_for("classification", loss, problem("classification")[2]).reduction.kind == "mean"
    assert (loss.calls, loss.counts.tolist(), loss.history) == (0, [0, 0, 0], [])


def test_a_single_missing_target_among_many_is_found():
    targets = torch.rand(50_000, 3)
    targets[12_345, 1] = -1
    assert objective_for("regression", masked_error, targets).reduction.kind == "weighted"


def test_a_loss_of_pairs_is_evaluated_on_fewer_samples_at_once():
    targets = problem("classification")[2]
    sizes = [objective_for("classification", loss, targets).reduction.joint_samples for loss in (dice, contrastive)]
    assert sizes == [16_384, 4096]


@pytest.mark.parametrize("name", [name for name, (*_, kind) in LOSSES.items() if kind != "joint"])
def test_accumulated_batches_give_the_loss_and_gradient_of_the_large_one(name):
    task, loss, _ = LOSSES[name]
    model, inputs, targets = problem(task)
    whole = loss(model(inputs), targets)
    value, gradient = accumulated(objective_for(task, loss, targets), model, inputs, targets, 4)
    assert value.item() == pytest.approx(whole.item(), rel=1e-5)
    torch.testing.assert_close(gradient, torch.autograd.grad(whole, model.weight)[0], rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("smoothing", [0.0, 0.2])
def test_targets_of_minus_100_count_in_no_step_and_no_score(smoothing):
    model, inputs, targets = problem("classification")
    targets[:8] = targets[50:53] = -100
    regularizers = Regularizers([LabelSmoothing(model, smoothing, classes=3)])
    objective = SupervisedTask("classification", DEVICE, torch.float32, 3, regularizers=regularizers, padded=True)
    outputs, labels = model(inputs)[targets >= 0], targets[targets >= 0]
    whole = functional.cross_entropy(outputs, labels, label_smoothing=smoothing)
    value, gradient = accumulated(objective, model, inputs, targets, 4)
    assert value.item() == pytest.approx(whole.item(), rel=1e-5)
    torch.testing.assert_close(gradient, torch.autograd.grad(whole, model.weight)[0])
    score = evaluate_model(model, zip(inputs.split(4), targets.split(4), strict=True), objective, SingleProcess(), "x")
    assert score.loss == pytest.approx(functional.cross_entropy(outputs, labels).item(), rel=1e-6)
    assert score.accuracy == (outputs.argmax(1) == labels).double().mean().item()


def test_a_step_without_any_label_has_no_gradient_and_is_in_no_mean():
    model, inputs, _ = problem("classification")
    objective = SupervisedTask("classification", DEVICE, torch.float32, 3, padded=True)
    value, gradient = accumulated(objective, model, inputs, torch.full((96,), -100), 48)
    assert (value, gradient.abs().max()) == (NO_LOSS, 0)
    losses = LossBuffer(3, DEVICE)
    for each in (torch.tensor(1.0), value, torch.tensor(2.0)):
        losses.add(each)
    assert losses.reduce_and_reset(SingleProcess()) == 1.5


@pytest.mark.parametrize("name", LOSSES)
def test_the_evaluated_loss_is_that_of_all_samples_for_any_batch_size(name):
    task, loss, _ = LOSSES[name]
    model, inputs, targets = problem(task)
    for size in (2, 7, 96):
        objective = SupervisedTask(task, DEVICE, torch.float32, 3, criterion=loss)
        score = evaluate_model(
            model, zip(inputs.split(size), targets.split(size), strict=True), objective, SingleProcess(), "x"
        )
        assert score.loss == pytest.approx(loss(model(inputs), targets).item(), rel=1e-5)


def test_a_joint_loss_of_many_samples_is_averaged_over_the_same_groups_for_any_batch_size():
    model, inputs, targets = problem("classification", 20_000)
    objective = objective_for("classification", dice, targets)
    parts = [dice(model(x), y) * len(y) for x, y in zip(inputs.split(16_384), targets.split(16_384), strict=True)]
    for size in (300, 20_000):
        score = evaluate_model(
            model, zip(inputs.split(size), targets.split(size), strict=True), objective, SingleProcess(), "x"
        )
        assert score.loss == pytest.approx(sum(parts).item() / 20_000, rel=1e-6)


@pytest.mark.parametrize("name", ["torch.nn:CrossEntropyLoss", "torch.nn.functional:cross_entropy"])
def test_torch_gets_class_weights_as_a_tensor_and_the_positions_of_a_sequence_as_samples(name):
    loss = build_custom_loss(
        resolve_with_sgd({"loss": {"name": name, "weight": WEIGHTS.tolist(), "align": True}}).loss, DEVICE, "sequence"
    )
    outputs, targets = torch.randn(5, 3, 3, requires_grad=True), torch.randint(3, (5, 3))
    torch.testing.assert_close(loss(outputs, targets), functional.cross_entropy(outputs.mT, targets, WEIGHTS))


# --- targets ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("loss", "standardized"),
    [(None, True), ("torch.nn:L1Loss", True), ("torch.nn:HuberLoss", False), ("mine:poisson", False)],
)
def test_targets_are_standardized_for_the_built_in_loss_and_in_set_15_for_its_like(loss, standardized):
    values = {"data": {"name": "mine:load"}, "loss": loss and {"name": loss}}
    assert resolve_with_sgd(values).data.standardize_targets is (loss is None)
    assert resolve_with_sgd(values, defaults_version=15).data.standardize_targets is standardized
    begun = resolve_with_sgd(values | {"data": {"name": "mine:load", "standardize_targets": True}}, defaults_version=4)
    assert resolve_for_resume(values, begun) == begun


def test_minus_100_is_a_class_only_in_runs_that_have_it():
    config, parts = CustomData(name="m:f", task="classification"), {"train": (np.ones(4), np.array([7, -100, 3, 7]))}
    ignoring, kept = (
        read_arrays(config, parts, "f", 0, PriorTraining(classes=known), ReadLimits())
        for known in ((), ("-100", "3", "7"))
    )
    assert (ignoring.labels, ignoring.train.targets.tolist()) == (("3", "7"), [1, -100, 0, 1])
    assert (kept.labels, kept.train.targets.tolist()) == (("-100", "3", "7"), [2, 0, 1, 2])


def test_refusals_name_the_way_for_padding_and_for_multi_label_targets():
    labels = np.array([[0, 1, 1], [1, 0, 0]])
    with pytest.raises(ConfigError, match="mark padding with -100"):
        TargetEncoding("sequence", is_strict=True).check(-labels, "f")
    with pytest.raises(ConfigError, match=r"multi-label.*BCEWithLogitsLoss"):
        TargetEncoding("classification").check(labels, "f")
    with pytest.raises(ConfigError, match=r"multi-label.*BCEWithLogitsLoss"):
        infer_task([labels], torch.zeros(2, 5), "f")


# --- whole runs ------------------------------------------------------------------------------------------

MODULE = """
import torch
from torch import nn

def rare():
    y = (torch.arange(1200) % 10 == 0).long()
    return torch.randn(1200, 2) + 0.8 * y[:, None], y

def flags():
    x = torch.randn(400, 4)
    return x, (x[:, :2] > 0.5).float()

def words(pad, by_index=False):
    x = torch.randint(1, 9, (200, 10)) * (torch.arange(10) < torch.randint(0, 5, (200, 1)))
    y = torch.where(x > 0, 1 + x % 3, pad)
    return list(zip(x, y)) if by_index else (x, y)

def tagger(input_shape, outputs):
    return nn.Sequential(nn.Embedding(9, 4), nn.Linear(4, outputs))

def rmse(outputs, targets):
    return (outputs - targets).square().mean().sqrt()
"""
SMALL = {"epochs": 2, "model": {"name": "mlp", "widths": [8]}, "optimizer": {"name": "adam", "lr": 0.05}}
TAGGER = {"model": {"name": "reduced:tagger"}}


@pytest.fixture
def train(tmp_path, monkeypatch, capsys):
    """Return a function that trains in this process, and returns the run's summary and its messages."""
    (tmp_path / "reduced.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)

    def call(name, **sections):
        code = run_rank(
            resolve_with_sgd({**SMALL, **sections, "run_dir": name}), StopRequest(), progress="none", as_json=True
        )
        out, err = capsys.readouterr()
        return (json.loads(out) if code == 0 else code), err

    return call


def test_a_run_with_class_weights_follows_the_large_batch_and_has_not_failed_for_its_accuracy(train):
    loss = {"name": "torch.nn:CrossEntropyLoss", "weight": [1, 9]}
    data = {"name": "reduced:rare", "validation": 0.3}
    whole, _ = train("a", loss=loss, data=data | {"batch_size": 48})
    pieces, said = train("b", loss=loss, data=data | {"batch_size": 8}, accumulate=6, evaluation={"batch_size": 9})
    assert pieces["test_loss"] == pytest.approx(whole["test_loss"], rel=1e-4)
    assert evaluate_run("b")["test_loss"] == pytest.approx(pieces["test_loss"], rel=1e-5)
    assert pieces["valid_accuracy"] < 0.9
    assert "failed" not in pieces
    assert "accumulate" not in said
    idle, _ = train("c", loss=loss, data=data, epochs=1, optimizer={"name": "sgd", "lr": 1e-9})
    assert idle["failed"] == "chance"


def test_a_run_warns_of_a_loss_that_does_not_decompose_and_records_its_squared_error(train):
    summary, said = train(
        "a", loss={"name": "reduced:rmse"}, data={"name": "reduced:flags", "task": "regression"}, accumulate=2
    )
    assert "reduced:rmse is no mean or sum over samples: with accumulate: 2" in said
    with h5py.File("a/record.h5") as file:
        assert file["epochs/test_task_loss"][()] == pytest.approx(file["epochs/test_loss"][()] ** 2, rel=1e-5)
    assert summary["test_loss"] < 0.45


def test_a_run_without_its_list_of_samples_still_sums_over_all_of_them(train, tmp_path):
    sections = {"loss": {"name": "torch.nn:CrossEntropyLoss", "reduction": "sum"}, "evaluation": {"batch_size": 10}}
    sections["data"] = {"name": "reduced:rare", "validation": 0.25}
    train("a", epochs=1, **sections)
    (tmp_path / "a" / "samples.npz").unlink()
    train("a", epochs=2, **sections)
    with h5py.File("a/record.h5") as file:
        per_sample = file["epochs/valid_loss"][()] / file["epochs/valid_task_loss"][()]
    assert per_sample[0] > 200
    assert per_sample[1] == pytest.approx(per_sample[0], rel=0.02)


def test_binary_cross_entropy_gets_the_labels_as_given(train):
    summary, _ = train(
        "a", loss={"name": "torch.nn:BCEWithLogitsLoss"}, data={"name": "reduced:flags", "task": "regression"}
    )
    found = structlearn.predict("a")
    logits, labels = torch.tensor(found["prediction"]), torch.tensor(found["target"])
    assert summary["test_loss"] == pytest.approx(functional.binary_cross_entropy_with_logits(logits, labels).item())
    assert summary["test_loss"] < 0.4


@pytest.mark.parametrize(
    "sections",
    [
        {"data": {"name": "reduced:words", "pad": -100, "batch_size": 2}, "accumulate": 4},
        {"data": {"name": "reduced:words", "pad": -100, "by_index": True, "batch_size": 2}},
        {
            "data": {"name": "reduced:words", "pad": 0, "batch_size": 8},
            "loss": {"name": "torch.nn:CrossEntropyLoss", "ignore_index": 0, "align": True},
        },
    ],
    ids=["accumulated", "by index", "ignore_index"],
)
def test_padding_counts_in_no_score_of_a_run(sections, train):
    summary, _ = train("a", **TAGGER, **sections)
    assert (summary["test_accuracy"], summary["ended_by"], summary.get("failed")) == (1, "epochs", None)
    assert evaluate_run("a")["test_accuracy"] == 1


def test_alrao_ignores_padding(train):
    data = {"name": "reduced:words", "pad": -100}
    found, said = train("a", **TAGGER, data=data, optimizer={"name": "alrao", "lr_min": 0.1}, epochs=4)
    assert found["test_accuracy"] == 1
    assert "targets of -100 (padding, or no label) are ignored" in said
