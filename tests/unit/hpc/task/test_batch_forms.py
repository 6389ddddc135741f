"""Forms of batches and outputs that could be mistaken for others, in whole runs."""

import sys
from types import ModuleType

import pytest
import torch
from torch import nn
from torch.nn import functional

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.stop_signals import StopRequest

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
Y = X.argmax(1)
TOKENS = torch.arange(24 * 5).view(24, 5) % 7


class Run:
    """Builds a run from objects, on the same samples for training and testing."""

    def __init__(self, module):
        self.module, self.notes = module, []

    def build(self, samples, model, *, test=None, task=None, collate=None, data=None, comm=None, **sections):
        parts = {"train": samples, "test": samples if test is None else test}
        vars(self.module).update(load=lambda: parts, model=lambda: model, task=lambda: task, collate=collate)
        data = {"name": "forms:load", "batch_size": 8, "validation": 0, **(data or {})}
        sections |= {"data": data | ({"collate": "forms:collate"} if collate else {}), "model": {"name": "forms:model"}}
        sections |= {"task": {"name": "forms:task"}} if task else {}
        config = resolve_config({"epochs": 2, "answer": "last", "run_dir": "run", **sections})
        check_config(config, 1, 1)
        freeze_config(config)
        return build_components(config, comm or SingleProcess(), StopRequest(), self.notes.append)

    def train(self, *arguments, **keywords):
        engine = Engine(self.build(*arguments, **keywords))
        engine.run(SilentDisplay())
        return engine.state.record["epochs"].last()


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "forms", module := ModuleType("forms"))
    return Run(module)


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, *columns):
        self.columns = columns

    def __iter__(self):
        return zip(*self.columns, strict=True)


def test_several_float_labels_of_a_dict_are_no_regression(run):
    labels, model = (X > 0).float(), nn.Linear(4, 4)
    labels[::3, 0] = -100
    row, known = run.train({"x": X, "labels": labels}, model), labels >= 0
    expected = functional.binary_cross_entropy_with_logits(model(X)[known], labels[known])
    assert row["test_loss"] == pytest.approx(expected.item())


def test_a_single_label_takes_a_single_logit(run):
    labels, model = (X[:, 0] > 0).float(), nn.Sequential(nn.Linear(4, 1), nn.Flatten(0))
    row = run.train({"x": X, "labels": labels}, model, data={"task": "multilabel"})
    assert row["test_loss"] == pytest.approx(functional.binary_cross_entropy_with_logits(model(X), labels).item())


@pytest.mark.parametrize(
    ("samples", "model", "note"),
    [
        ({"x": X, "labels": (X[:, 0] > 0).float()}, nn.Linear(4, 1), "are scored as numbers"),
        ({"x": TOKENS, "labels": TOKENS}, nn.Embedding(7, 7), "it learns to copy"),
        (Stream(X.view(12, 2, 4), Y.view(12, 2)), nn.Linear(4, 4), "if the items are batches already"),
    ],
)
def test_a_likely_mistake_gets_a_note(run, samples, model, note):
    run.build(samples, model)
    assert sum(note in each for each in run.notes) == 1


def test_a_collate_function_joins_the_ready_batches_of_a_stream(run):
    model, stream = nn.Linear(4, 4), Stream(X.view(6, 4, 4), Y.view(6, 4))
    row = run.train(
        stream, model, collate=lambda items: tuple(map(torch.cat, zip(*items, strict=True))), data={"batch_size": 1}
    )
    assert (row["step"], row["test_loss"]) == (12, pytest.approx(functional.cross_entropy(model(X), Y).item()))


class Out(nn.Conv2d):
    def forward(self, images):
        return {"out": super().forward(images)}


def test_logits_may_be_named_as_in_torchvision(run):
    images, model = torch.stack([X, -X], 1).view(24, 2, 2, 2), Out(2, 2, 1)
    row = run.train((images, images.argmax(1)), model, data={"task": "segmentation"})
    assert row["test_loss"] == pytest.approx(functional.cross_entropy(model(images)["out"], images.argmax(1)).item())


class Causal(nn.Embedding):
    def forward(self, tokens, labels):
        logits = super().forward(tokens)
        return {"logits": logits, "loss": functional.cross_entropy(logits[:, :-1].mT, labels[:, 1:])}


class ModelsLoss:
    def loss(self, model, batch):
        return model(**batch)["loss"]


def test_the_metrics_of_a_causal_model_under_a_custom_task_are_of_the_next_token(run):
    model = Causal.from_pretrained(10 * torch.eye(7).roll(1, 1), freeze=False)
    row = run.train({"tokens": TOKENS, "labels": TOKENS}, model, task=ModelsLoss(), metrics=["accuracy"])
    assert row["test_accuracy"] == 1


class Counted:
    def loss(self, model, batch):
        return model(batch[0]).sum(), 12


class SecondRank(SingleProcess):
    def all_gather(self, value, what):
        return [3.0] if what == "try the task" else super().all_gather(value, what)


def test_all_ranks_weigh_batches_in_the_unit_of_the_first(run):
    components = run.build((X, Y), nn.Linear(4, 1), task=Counted(), comm=SecondRank())
    assert components.task.batch_loss(components.model, (X, Y)).weight == 4


@pytest.mark.parametrize(
    ("samples", "keywords", "message"),
    [
        (torch.utils.data.DataLoader(X), {}, "return the loader's dataset"),
        (iter(X), {}, "an iterator cannot start again"),
        ([{"text": "a"}] * 24, {"collate": torch.tensor}, "remove these columns from the dataset: text"),
    ],
)
def test_a_refusal_says_what_to_do(run, samples, keywords, message):
    with pytest.raises((ConfigError, RunError), match=message):
        run.build(samples, nn.Linear(4, 4), **keywords)
