"""Beside a custom loss, a run reports only what it is certain of, and every command reads the outputs alike."""

import shutil

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import structlearn
from structlearn import ConfigError
from structlearn.hpc.task.final_activation import ends_in_probabilities

pytestmark = pytest.mark.cpu

X = torch.randn(96, 4, generator=torch.Generator().manual_seed(0))
CLASSES = X[:, :3].argmax(1)
LABELS = (X[:, 0] > 0).float()
TEST = slice(64, None)


class Squeezing(nn.Linear):
    def forward(self, x):
        return super().forward(x).squeeze()


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def focal(outputs, targets):
    right = outputs.log_softmax(1).gather(1, targets[:, None])
    return (-right * (1 - right.exp()) ** 2).mean()


def of_distances(outputs, targets):
    return focal(-outputs, targets)


def of_positive(outputs, targets):
    return (outputs - targets)[targets > 0].square().mean()


def masked(outputs, targets):
    values, mask = targets
    return ((outputs - values).square() * mask).sum() / mask.sum()


def of_flags(outputs, targets):
    return functional.binary_cross_entropy_with_logits(outputs, targets.float())


def squared(outputs, targets):
    return (outputs - targets).square().mean()


def with_auxiliary(outputs, targets):
    return functional.cross_entropy(outputs[0], targets) + outputs[1].square().mean()


class TwoOutputs(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.head, self.auxiliary = nn.Linear(inputs, outputs), nn.Linear(inputs, 1)

    def forward(self, x):
        return self.head(x), self.auxiliary(x)


def train(model, loss, targets, *, run_dir="r", data=None, **keys):
    cuts = {"train": slice(48), "valid": slice(48, 64), "test": TEST}
    parts = {name: TensorDataset(X[rows], targets[rows]) for name, rows in cuts.items()}
    keys = {"optimizer": {"name": "sgd", "lr": 0.3}, "epochs": 3, "batch_size": 16, "progress": "none"} | keys
    return structlearn.train(model=model, loss=loss, data={"name": parts, **(data or {})}, run_dir=run_dir, **keys)


def outputs_of(run_dir="r"):
    with torch.no_grad():
        return structlearn.load(run_dir)(X[TEST])


def accuracy(right):
    return pytest.approx(right.float().mean().item())


def test_outputs_under_an_unknown_loss_get_no_accuracy_and_are_predicted_as_they_are():
    summary = train(nn.Linear(4, 3), of_distances, CLASSES)
    assert summary.get("test_accuracy") is None
    assert summary["test_loss"] == pytest.approx(of_distances(outputs_of(), CLASSES[TEST]).item(), 1e-5)
    torch.testing.assert_close(torch.from_numpy(structlearn.predict("r")["prediction"]), outputs_of())
    with pytest.raises(ConfigError, match=r"data\.task"):
        structlearn.predict(["r", shutil.copytree("r", "copy")])


@pytest.mark.parametrize(
    ("loss", "keys"),
    [(focal, {}), (of_distances, {"data": {"task": "classification"}}), (of_distances, {"monitor": "valid_accuracy"})],
)
def test_an_accuracy_appears_where_it_is_certain_or_asked_for(loss, keys):
    summary = train(nn.Linear(4, 3), loss, CLASSES, **keys)
    assert summary["test_accuracy"] == accuracy(outputs_of().argmax(1) == CLASSES[TEST])
    assert structlearn.predict("r")["class"].tolist() == list(map(str, outputs_of().argmax(1).tolist()))


def test_probabilities_are_not_taken_for_logits():
    found = []
    for seed in range(2):
        model = nn.Sequential(nn.Linear(4, 1), nn.Sigmoid(), nn.Flatten(0))
        summary = train(model, nn.BCELoss(), LABELS, run_dir=f"r{seed}", seed=seed)
        found.append(outputs_of(f"r{seed}"))
        assert summary["test_accuracy"] == accuracy((found[-1] > 0.5) == LABELS[TEST])
        predicted = structlearn.predict(f"r{seed}")
        assert predicted["prediction"].ravel().tolist() == (found[-1] > 0.5).tolist()
        assert predicted["probability"].ravel() == pytest.approx(found[-1].numpy())
    mean = structlearn.predict(["r0", "r1"])["probability"]
    assert mean.ravel() == pytest.approx(torch.stack(found).mean(0).numpy(), abs=1e-6)


def weighted_bce(probabilities, targets):
    return functional.binary_cross_entropy(probabilities, targets, weight=1 + 2 * targets)


def of_probabilities(probabilities, targets):
    return functional.nll_loss(probabilities.log(), targets)


@pytest.mark.parametrize("task", ["auto", "multilabel"])
def test_a_final_sigmoid_gives_probabilities_under_any_loss(task):
    labels = LABELS[:, None]
    data = {"name": {"train": (X[:64], labels[:64]), "test": (X[TEST], labels[TEST])}, "task": task}
    model = nn.Sequential(nn.Linear(4, 1), nn.Sigmoid())
    summary = structlearn.train(model=model, data=data, loss=weighted_bce, metrics=["f1"], epochs=3, run_dir="r")
    positive = outputs_of() > 0.5
    assert not positive.all()
    expected = 2 * (positive * labels[TEST]).sum() / (positive.sum() + labels[TEST].sum())
    assert summary["test_f1"] == pytest.approx(expected.item())


def test_a_final_softmax_gives_probabilities_under_any_loss():
    found = []
    for seed in range(2):
        model = nn.Sequential(nn.Linear(4, 3), nn.Softmax(1))
        summary = train(model, of_probabilities, CLASSES, run_dir=f"r{seed}", seed=seed)
        found.append(outputs_of(f"r{seed}"))
    assert summary["test_accuracy"] == accuracy(found[1].argmax(1) == CLASSES[TEST])
    assert structlearn.predict("r1")["probability"] == pytest.approx(found[1].amax(1).numpy(), abs=1e-6)
    mean = structlearn.predict(["r0", "r1"])["probability"]
    assert mean == pytest.approx(torch.stack(found).mean(0).amax(1).numpy(), abs=1e-6)


def test_logits_between_zero_and_one_are_no_probabilities():
    model = nn.Sequential(nn.Linear(4, 1), nn.Sigmoid(), nn.Linear(1, 1))
    nn.init.constant_(model[2].weight, 0.5)
    nn.init.constant_(model[2].bias, 0.1)
    assert not ends_in_probabilities(model(X), lambda: model(X))
    assert ends_in_probabilities(model[:2](X).T, lambda: model[:2](X).T)


class Pinball(nn.Module):
    def __init__(self, quantile):
        super().__init__()
        self.quantile = quantile

    def forward(self, outputs, targets):
        return torch.maximum(self.quantile * (targets - outputs), (1 - self.quantile) * (outputs - targets)).mean()


def test_a_loss_with_another_setting_does_not_get_the_result_of_a_finished_run():
    summary = train(nn.Linear(4, 1), Pinball(0.5), X[:, :1])
    with pytest.raises(ConfigError, match=r"quantile is 0\.95"):
        train(nn.Linear(4, 1), Pinball(0.95), X[:, :1])
    assert train(nn.Linear(4, 1), Pinball(0.5), X[:, :1])["test_loss"] == summary["test_loss"]


class Pinballs(nn.Module):
    def __init__(self, quantiles):
        super().__init__()
        self.quantiles = quantiles

    def forward(self, outputs, targets):
        return sum(Pinball(quantile)(outputs, targets) for quantile in self.quantiles)


def test_a_loss_with_another_list_does_not_get_the_result_of_a_finished_run():
    summary = train(nn.Linear(4, 1), Pinballs([0.1, 0.5]), X[:, :1])
    with pytest.raises(ConfigError, match=r"quantiles is \[0\.1, 0\.9\]"):
        train(nn.Linear(4, 1), Pinballs([0.1, 0.9]), X[:, :1])
    assert train(nn.Linear(4, 1), Pinballs([0.1, 0.5]), X[:, :1])["test_loss"] == summary["test_loss"]


def test_the_ignored_class_reaches_the_loss_and_stays_out_of_the_accuracy():
    targets, loss = CLASSES.masked_fill(X[:, 3] > 0.5, 255), nn.CrossEntropyLoss(ignore_index=255)
    summary, labelled = train(nn.Linear(4, 3), loss, targets), targets[TEST] != 255
    assert summary["test_loss"] == pytest.approx(loss(outputs_of(), targets[TEST]).item(), 1e-5)
    assert summary["test_accuracy"] == accuracy((outputs_of().argmax(1) == targets[TEST])[labelled])
    assert (structlearn.predict("r")["target"] != "").tolist() == labelled.tolist()


def test_several_outputs_reach_the_loss_also_in_evaluate():
    summary = train(TwoOutputs(4, 3), with_auxiliary, CLASSES)
    expected = pytest.approx(with_auxiliary(outputs_of(), CLASSES[TEST]).item(), 1e-5)
    assert summary["test_loss"] == expected
    assert structlearn.evaluate("r")["test_loss"] == expected


def test_a_masked_mean_of_numbers_does_not_depend_on_the_batches():
    model = nn.Linear(4, 4)
    train(model, of_positive, X, run_dir="whole", batch_size=48, answer="last")
    summary = train(model, of_positive, X, batch_size=4, accumulate=12, answer="last", evaluation={"batch_size": 5})
    torch.testing.assert_close(outputs_of(), outputs_of("whole"))
    assert summary["test_loss"] == pytest.approx(of_positive(outputs_of(), X[TEST]).item(), 1e-4)


def test_a_masked_mean_of_several_targets_is_scored_on_the_whole_split():
    targets = X.flip(1), (X > -0.5).float()
    samples = [(row, (values, mask)) for row, values, mask in zip(X, *targets, strict=True)]
    data = {"name": {"train": samples[:48], "valid": samples[48:64], "test": samples[TEST]}}
    summary = train(nn.Linear(4, 4), masked, X, data=data, evaluation={"batch_size": 5})
    assert summary["test_loss"] == pytest.approx(masked(outputs_of(), [each[TEST] for each in targets]).item(), 1e-5)


@pytest.mark.parametrize("batch_size", [1, 16])
@pytest.mark.filterwarnings("ignore:Using a target size")
def test_a_model_may_squeeze_a_lone_sample(batch_size):
    keys = {"batch_size": batch_size, "evaluation": {"batch_size": 31}, "optimizer": {"name": "sgd", "lr": 0.01}}
    summary = train(Squeezing(4, 1), nn.MSELoss(), X[:, 0], **keys)
    assert summary["test_loss"] == pytest.approx(squared(outputs_of(), X[TEST, 0]).item(), 1e-3)


def test_targets_may_be_bool():
    summary = train(nn.Linear(4, 4), of_flags, X > 0)
    assert summary["test_loss"] == pytest.approx(of_flags(outputs_of(), X[TEST] > 0).item(), 1e-5)


@pytest.mark.parametrize("loss", [None, nn.MSELoss()])
@pytest.mark.parametrize(("scale", "shift"), [(1, 0), (0.01, 7), (0.001, 0), (100, 0)])
def test_targets_far_from_a_new_models_outputs_name_their_key(loss, scale, shift, capsys):
    train(nn.Linear(4, 1), loss, shift + scale * X[:, :1], epochs=1)
    assert ("data.standardize_targets" in capsys.readouterr().err) == (scale != 1)


def test_broadcasting_is_refused_or_warned_of_and_the_key_aligns(capsys):
    with pytest.raises(ConfigError, match=r"loss\.align"):
        train(nn.Linear(4, 1), nn.MSELoss(), X[:, 0])
    train(nn.Linear(4, 1), squared, X[:, 0], run_dir="warned")
    assert "loss.align" in capsys.readouterr().err
    summary = train(nn.Linear(4, 1), {"name": squared, "align": True}, X[:, 0], run_dir="aligned")
    assert "loss.align" not in capsys.readouterr().err
    assert summary["test_loss"] == pytest.approx(squared(outputs_of("aligned"), X[TEST, :1]).item(), 1e-3, 1e-6)


def test_the_positions_of_a_built_in_model_are_not_taken_for_its_classes():
    tokens = torch.arange(96 * 5).view(96, 5) % 5
    with pytest.raises(ConfigError, match=r"loss\.align"):
        structlearn.train(model="lstm", data=(tokens, tokens), loss=nn.CrossEntropyLoss(), run_dir="r")


@pytest.mark.parametrize(
    "keys",
    [
        {"optimizer": "auto"},
        {"pruning": "scalp"},
        {"pruning": {"name": "budget", "flops": 0.5}, "optimizer": "auto"},
        {"sparsity": {"name": "snip", "share": 0.5}},
        {"regularizers": "shade"},
        {"ema": {}},
    ],
    ids=lambda keys: str(next(iter(keys.values()))),
)
@pytest.mark.parametrize("has_two_outputs", [False, True])
def test_methods_work_with_a_custom_loss(keys, has_two_outputs):
    head, loss = (TwoOutputs(16, 3), with_auxiliary) if has_two_outputs else (nn.Linear(16, 3), focal)
    summary = train(nn.Sequential(nn.Linear(4, 16), nn.ReLU(), head), loss, CLASSES, **keys)
    assert summary["test_loss"] == pytest.approx(loss(outputs_of(), CLASSES[TEST]).item(), 1e-3)
