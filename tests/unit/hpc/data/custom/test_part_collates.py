"""Each part's collate function, soft labels, and parts in containers of different types."""

import random
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset, default_collate

import structlearn
from structlearn import ConfigError
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import build_loader
from structlearn.hpc.run_warnings import read_warnings_and_notes

pytestmark = pytest.mark.cpu

Y = torch.arange(120) % 3
X = torch.randn(120, 4, generator=torch.Generator().manual_seed(0)) + 2 * functional.one_hot(Y, 4)
SOFT = 0.1 + 0.7 * functional.one_hot(Y, 3)
ROWS = list(zip(X, Y.tolist(), strict=True))
PARTS = {"train": ROWS[:80], "valid": ROWS[80:100], "test": ROWS[100:]}


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ROWS[:80])


def mixup(rows):
    inputs, classes = default_collate(rows)
    share, labels = torch.rand(()), functional.one_hot(classes, 3).float()
    return inputs.lerp(inputs.roll(1, 0), share), labels.lerp(labels.roll(1, 0), share)


def noisy(rows):
    inputs, classes = default_collate(rows)
    return inputs + torch.randn_like(inputs), classes


def scaled(factor):
    def collate(rows):
        inputs, classes = default_collate(rows)
        return factor * inputs, classes

    return collate


def train(data, **keys):
    keys = {"model": nn.Linear(4, 3), "optimizer": "sgd", "epochs": 1, "run_dir": "run", "progress": "none"} | keys
    return structlearn.train(data=data, **keys)


def loss_on(rows, factor=1):
    inputs, classes = default_collate(rows)
    return pytest.approx(functional.cross_entropy(structlearn.load("run")(factor * inputs), classes).item(), rel=1e-5)


def notes():
    return " ".join(read_warnings_and_notes(Path("run"))[1])


def loader_of(dataset):
    config = CustomData(name="mine:load", batch_size=8)
    return build_loader(dataset, config, torch.device("cpu"), seed=0, rank=0, world_size=1)


@pytest.fixture(autouse=True)
def _in_empty_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def test_each_loader_keeps_its_function_in_training_evaluation_and_prediction():
    collates = {"train": noisy, "valid": None, "test": scaled(3)}
    summary = train({name: DataLoader(PARTS[name], 8, collate_fn=collate) for name, collate in collates.items()})
    assert (summary["valid_loss"], summary["test_loss"]) == (loss_on(PARTS["valid"]), loss_on(PARTS["test"], 3))
    assert structlearn.evaluate("run")["test_loss"] == loss_on(PARTS["test"], 3)
    other = DataLoader(ROWS[80:110], 8, collate_fn=scaled(2))
    assert structlearn.evaluate("run", other)["test_loss"] == loss_on(ROWS[80:110], 2)
    predicted = structlearn.predict("run", ROWS[:5], probabilities=True)["probabilities"]
    assert np.allclose(predicted, structlearn.load("run")(3 * X[:5]).softmax(1).detach(), atol=1e-6)
    assert "collate" not in notes()


def test_a_begun_run_of_an_earlier_version_keeps_the_function_of_training(capsys):
    same = {name: DataLoader(rows, 8, collate_fn=noisy) for name, rows in PARTS.items()}
    train(same, defaults_version=14)
    assert train(same | {"valid": DataLoader(PARTS["valid"], 8)}, epochs=2)["epochs"] == 2
    assert "training loader" in capsys.readouterr().err


@pytest.mark.parametrize("collate", [mixup, noisy])
@pytest.mark.parametrize("samples", [PARTS["train"], Stream()], ids=["list", "stream"])
def test_an_augmenting_function_needs_the_key_that_leaves_it_out_of_evaluation(collate, samples):
    data = {"name": {"train": samples, "test": PARTS["test"]}, "collate": collate, "batch_size": 8}
    with pytest.raises(ConfigError, match="valid_collate"):
        train(data, run_dir="refused")
    summary = train(data | {"valid_collate": "stack"})
    assert summary["test_loss"] == loss_on(PARTS["test"])
    predicted = structlearn.predict("run", ROWS[:5], probabilities=True)["probabilities"]
    assert np.allclose(predicted, structlearn.load("run")(X[:5]).softmax(1).detach(), atol=1e-6)


def test_a_function_that_mixes_rarely_or_by_a_fixed_share_needs_the_key():
    def rarely(rows):
        return mixup(rows) if random.random() < 0.1 else default_collate(rows)

    def by_halves(rows):
        inputs, classes = default_collate(rows)
        labels = functional.one_hot(classes, 3).float()
        return inputs.lerp(inputs.roll(1, 0), 0.5), labels.lerp(labels.roll(1, 0), 0.5)

    for collate in (rarely, by_halves):
        shutil.rmtree("run", ignore_errors=True)
        data = {"name": PARTS, "collate": collate, "batch_size": 4}
        with pytest.raises(ConfigError, match="valid_collate"):
            train(data, run_dir=collate.__name__)
        assert train(data | {"valid_collate": "stack"})["test_loss"] == loss_on(PARTS["test"])


@pytest.mark.parametrize("draw", [random.random, lambda: torch.rand(())], ids=["python", "torch"])
def test_the_evaluation_notices_a_draw_that_the_trial_has_not_met(draw):
    def collate(rows):
        inputs, classes = default_collate(rows)
        return inputs + draw() if (inputs == X[99]).all(1).any() else inputs, classes

    with pytest.raises(ConfigError, match="valid_collate"):
        train({"name": PARTS, "collate": collate, "batch_size": 8})


@pytest.mark.parametrize("recorded", [{}, {"collate_augments": True}])
def test_a_begun_run_and_its_sweep_keep_the_recorded_choice(monkeypatch, recorded):
    data = {"name": PARTS, "collate": noisy, "batch_size": 8}
    with monkeypatch.context() as patch:
        patch.setattr("structlearn.hpc.building.run_data.read_recorded_collate", lambda *_, **__: recorded)
        train(data, run_dir="first")
    assert train(data, run_dir="first", epochs=2)["test_loss"] == structlearn.evaluate("first")["test_loss"]
    Path("sweep").mkdir()
    Path("sweep/defaults.json").write_text('{"defaults_version": 15}')
    assert (train(data, seed=1)["test_loss"] == loss_on(PARTS["test"])) == bool(recorded)


@pytest.mark.parametrize("labels", [torch.eye(3), torch.tensor([[0.8, 0.2, 0], [0.1, 0.8, 0.1], [0, 0.2, 0.8]])])
def test_a_deterministic_function_needs_no_key(labels):
    def collate(rows):
        inputs, classes = scaled(0.1)(rows)
        return inputs, labels[classes]

    assert train({"name": PARTS, "collate": collate})["test_loss"] == loss_on(PARTS["test"], 0.1)


def test_samples_that_are_held_out_from_a_loader_keep_its_function():
    summary = train({"train": DataLoader(ROWS[:100], 8, collate_fn=scaled(2)), "valid": DataLoader(PARTS["test"], 8)})
    assert summary["valid_loss"] == loss_on(PARTS["test"])
    predicted = structlearn.predict("run", ROWS[:5], probabilities=True)["probabilities"]
    assert np.allclose(predicted, structlearn.load("run")(2 * X[:5]).softmax(1).detach(), atol=1e-6)


def test_a_loss_for_soft_labels_gets_one_hot_rows_in_evaluation():
    def soft_cross_entropy(logits, labels):
        return -(labels * logits.log_softmax(1)).sum(1).mean()

    loss = {"name": soft_cross_entropy, "align": True}
    summary = train({"name": PARTS, "collate": mixup, "valid_collate": "stack"}, loss=loss)
    assert summary["test_loss"] == loss_on(PARTS["test"])
    assert structlearn.evaluate("run")["test_loss"] == loss_on(PARTS["test"])


def test_held_out_samples_are_not_mixed_and_keep_their_strata(load_custom, user_module):
    user_module.mixup = mixup
    dataset = load_custom(ROWS, collate="mine:mixup", valid_collate="stack")
    assert (dataset.task, dataset.outputs, np.bincount(dataset.test.strata).tolist()) == ("classification", 3, [8] * 3)
    inputs, classes = next(loader_of(dataset).evaluation_batches("test"))
    assert torch.equal(inputs, X[dataset.test.indices[:8]])
    assert torch.equal(classes, Y[dataset.test.indices[:8]])
    assert next(loader_of(dataset).epoch_batches(0))[1].shape == (8, 3)


@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("form", ["collate", "arrays", "dataset"])
def test_a_step_on_soft_labels_is_that_of_torch(form, accumulate):
    def smooth(rows):
        inputs, classes = default_collate(rows)
        return inputs, 0.1 + 0.7 * functional.one_hot(classes, 3)

    data = {
        "collate": {"name": ROWS, "collate": smooth},
        "arrays": {"name": (X, SOFT), "task": "classification"},
        "dataset": {"name": list(zip(X, SOFT, strict=True)), "task": "classification"},
    }[form]
    model, sgd = nn.Linear(4, 3), {"name": "sgd", "lr": 1.0, "momentum": 0.0}
    data |= {"test": 0, "validation": 0, "batch_size": 120 // accumulate}
    train(data, model=model, optimizer=sgd, accumulate=accumulate)
    functional.cross_entropy(model(X), SOFT).backward()
    torch.testing.assert_close(structlearn.load("run").state_dict()["weight"], model.weight - model.weight.grad)


def test_soft_labels_of_the_samples_are_scored_by_their_most_probable_class():
    summary = train({"name": {"train": (X[:100], SOFT[:100]), "test": (X[100:], SOFT[100:])}, "task": "classification"})
    assert summary["test_loss"] == loss_on(PARTS["test"])


@pytest.mark.parametrize("task", ["auto", "regression"])
def test_shares_stay_a_regression_with_a_note_unless_it_is_named(load_custom, task):
    dataset = load_custom((X, SOFT), task=task)
    assert dataset.task == "regression"
    assert any("soft labels" in note for note in dataset.notes) == (task == "auto")


def test_mixing_whose_samples_do_not_stack_asks_for_a_function():
    def widen(rows):
        return [(torch.cat([inputs, inputs]), label) for inputs, label in rows]

    data = {"name": [(inputs[:2], label) for inputs, label in ROWS], "collate": lambda rows: mixup(widen(rows))}
    with pytest.raises(ConfigError, match="valid_collate"):
        train(data)
    with pytest.raises(ConfigError, match="valid_collate"):
        train({"name": ROWS, "collate": lambda rows: mixup([(inputs / 255, label) for inputs, label in rows])})
    assert "test_accuracy" in train(data | {"valid_collate": lambda rows: default_collate(widen(rows))})


def test_random_masks_make_the_evaluation_if_the_key_says_so(load_custom, user_module):
    user_module.mask = lambda rows: (torch.stack(rows) * torch.rand(len(rows), 4), torch.stack(rows))
    with pytest.raises(ConfigError, match="valid_collate"):
        load_custom(list(X), collate="mine:mask", valid_collate="auto")
    dataset = load_custom(list(X), collate="mine:mask", valid_collate=None)
    assert not torch.equal(*next(loader_of(dataset).evaluation_batches("test")))


def test_a_function_with_a_generator_of_its_own_says_that_a_resume_is_not_exact():
    def collate(rows):
        inputs, classes = default_collate(rows)
        return inputs + torch.from_numpy(np.random.default_rng().random(4, "f4")), classes

    model = nn.Linear(4, 3)
    data = {"name": DataLoader(ROWS, 8, collate_fn=collate), "valid_collate": "stack"}
    train(data, model=model)
    assert train(data, model=model, epochs=2)["epochs"] == 2
    assert "not exact" in notes()


@pytest.mark.parametrize(
    "test",
    [TensorDataset(X[100:], Y[100:]), (X[100:], Y[100:]), (X[100:].double().numpy(), Y[100:].tolist())],
    ids=["dataset", "tensors", "arrays"],
)
def test_parts_may_be_containers_of_different_types(test):
    whole = TensorDataset(X, Y)
    summary = train({"train": Subset(whole, range(80)), "valid": PARTS["valid"], "test": test})
    assert summary["test_loss"] == loss_on(PARTS["test"])
