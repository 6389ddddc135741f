"""Each form of batch, model and output has the same loss in a run and with `prepare`."""

import copy
import sys
from collections.abc import Callable
from types import ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import pytest
import torch
from devices import DEVICE
from torch import nn
from torch.nn.functional import cross_entropy, interpolate

import structlearn
from structlearn import methods
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.run import build_components
from structlearn.hpc.stop_signals import StopRequest
from structlearn.tasks.batch_tree import map_tensors, split_batch
from structlearn.torch_utils.example_inputs import call_with_arguments, place_example

X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0), device="cpu")
Y = torch.arange(8, device="cpu") % 4
TOKENS = (torch.arange(8 * 5, device="cpu") // 2).view(8, 5) % 4
IMAGES, MASKS = X.view(8, 1, 2, 2), X.view(8, 2, 2).gt(0).long()


class Net(nn.Module):
    def __init__(self, outputs=4):
        super().__init__()
        self.hidden, self.head = nn.Linear(4, 6), nn.Linear(6, outputs)

    def forward(self, x):
        return self.head(self.hidden(x).relu())


class TwoInputs(Net):
    def forward(self, x, mask):
        return super().forward(x * mask)


class TakesList(Net):
    def forward(self, views):
        return super().forward(views[0] * views[1])


class TakesDict(Net):
    def forward(self, batch):
        return super().forward(batch["x"] * batch.get("mask", 1))


class TakesDictWithLabels(Net):
    def forward(self, batch):
        logits = super().forward(batch["x"])
        return {"logits": logits, "loss": cross_entropy(logits, batch["labels"]) if "labels" in batch else None}


class ReturnsDict(Net):
    def forward(self, x):
        return {"logits": super().forward(x)}


class OwnLoss(Net):
    def forward(self, x, labels=None):
        logits = super().forward(x)
        return SimpleNamespace(logits=logits, loss=None if labels is None else cross_entropy(logits, labels))


class Autoencoder(Net):
    def forward(self, x):
        return {"loss": (super().forward(x) - x).square().mean()}


class Causal(Net):
    def forward(self, tokens, labels=None):
        logits = super().forward(torch.eye(4, device=tokens.device)[tokens])
        return {"logits": logits, "loss": None if labels is None else cross_entropy(logits[:, :-1].mT, labels[:, 1:])}


class Packed(nn.Module):
    def __init__(self):
        super().__init__()
        self.rnn, self.head = nn.GRU(1, 6), nn.Linear(6, 4)

    def forward(self, x, lengths):
        packed = nn.utils.rnn.pack_padded_sequence(x[..., None], lengths, batch_first=True, enforce_sorted=False)
        return self.head(self.rnn(packed)[1][0])


class CoarseSegmenter(nn.Conv2d):
    config = SimpleNamespace(semantic_loss_ignore_index=255)

    def forward(self, pixel_values, labels=None):
        logits = super().forward(pixel_values)
        if labels is None:
            return {"logits": logits}
        loss = cross_entropy(interpolate(logits, 2, mode="bilinear"), labels, ignore_index=255)
        return {"logits": logits, "loss": loss}


def pixels(classes=2, size=1):
    return nn.Sequential(nn.Conv2d(1, 6, size), nn.ReLU(), nn.Conv2d(6, classes, 1))


class Form(NamedTuple):
    model: Callable[[], nn.Module]
    batch: Any
    task: str | None = "classification"


FORMS = {
    "pair": Form(Net, (X, Y)),
    "triple": Form(TwoInputs, (X, X, Y)),
    "tuple in a pair": Form(TwoInputs, ((X, X), Y)),
    "list in a pair": Form(TakesList, ([X, X], Y)),
    "dict in a pair": Form(Net, ({"image": X}, Y)),
    "keywords": Form(TwoInputs, {"mask": X, "x": X, "labels": Y}),
    "one input": Form(lambda: nn.Sequential(Net()), {"image": X, "label": Y}),
    "one input and labels": Form(OwnLoss, {"image": X, "label": Y}),
    "whole dict": Form(TakesDict, {"x": X, "mask": X, "labels": Y}),
    "whole dict of one input": Form(TakesDict, {"x": X, "labels": Y}),
    "whole dict and labels": Form(TakesDictWithLabels, {"x": X, "labels": Y}),
    "logits in a dict": Form(ReturnsDict, (X, Y)),
    "own loss": Form(OwnLoss, {"x": X, "labels": Y}),
    "no targets": Form(Autoencoder, {"x": X}, None),
    "causal": Form(Causal, {"tokens": TOKENS, "labels": TOKENS}, "sequence"),
    "lengths": Form(Packed, {"x": X, "lengths": Y + 1, "labels": Y}),
    "one number": Form(lambda: Net(1), {"x": X, "labels": X[:, 0]}, "regression"),
    "one label": Form(lambda: Net(1), {"x": X, "labels": Y % 2}, "multilabel"),
    "masks": Form(lambda: pixels(12), (IMAGES, 11 * MASKS), "segmentation"),
    "coarse logits": Form(lambda: pixels(size=2), (IMAGES, MASKS), "segmentation"),
    "void pixels": Form(
        lambda: CoarseSegmenter(1, 2, 2),
        {"pixel_values": IMAGES, "labels": MASKS.where(IMAGES[:, 0] < 1, 255)},
        "segmentation",
    ),
}


@pytest.fixture
def build_run(tmp_path, monkeypatch):
    """Return a function that builds a run whose batches are the first rows of a form's."""
    monkeypatch.chdir(tmp_path)

    def build(form, model, **sections):
        module = ModuleType("forms")
        module.load = lambda: {"train": [{"row": row} for row in range(8)], "test": [{"row": 8}, {"row": 9}]}
        module.collate = lambda samples: map_tensors(lambda tensor: tensor[: len(samples)], form.batch)
        module.model = lambda: copy.deepcopy(model)
        monkeypatch.setitem(sys.modules, "forms", module)
        data = {"name": "forms:load", "collate": "forms:collate", "batch_size": 8, "validation": 0}
        if form.task is not None:
            data["task"] = form.task
        if form.task == "regression":
            data["standardize_targets"] = False
        sections = {"optimizer": {"name": "sgd"}, "data": data, "model": {"name": "forms:model"}, **sections}
        config = resolve_config({"epochs": 1, "answer": "last", "run_dir": "run", **sections})
        freeze_config(config)
        return build_components(config, SingleProcess(), StopRequest(), lambda _: None)

    return build


def assert_same_loss_and_gradients(components, form, model, *used, **options):
    run = structlearn.prepare(model, *used, batches=[form.batch], task=form.task, **options)
    run.model.to(DEVICE).load_state_dict(components.model.state_dict())
    run.optimizer()
    outputs = call_with_arguments(run.model, place_example(run.model, run.setting.inputs))
    loss = run.loss(outputs, map_tensors(lambda tensor: tensor.to(DEVICE), split_batch(form.batch)[1]))
    expected, _ = components.task.total_loss(components.model, components.loader.first_batch())
    torch.testing.assert_close(loss, expected)
    torch.testing.assert_close(
        torch.autograd.grad(loss, list(run.model.parameters())),
        torch.autograd.grad(expected, list(components.model.parameters())),
    )


@pytest.mark.parametrize("name", FORMS)
def test_a_form_has_one_loss(build_run, name):
    form = FORMS[name]
    model = form.model()
    assert_same_loss_and_gradients(build_run(form, model), form, model)


@pytest.mark.parametrize("name", ["whole dict and labels", "own loss", "causal", "one label", "void pixels"])
def test_smoothed_targets_have_one_loss(build_run, name):
    form = FORMS[name]
    model = form.model()
    components = build_run(form, model, regularizers=[{"name": "label_smoothing"}])
    assert_same_loss_and_gradients(components, form, model, methods.label_smoothing())


@pytest.mark.parametrize("name", ["one input", "logits in a dict", "one number", "masks"])
def test_a_mixture_of_heads_has_one_loss(build_run, name):
    form = FORMS[name]
    model = form.model()
    assert_same_loss_and_gradients(build_run(form, model, optimizer={"name": "alrao"}), form, model, methods.alrao())


@pytest.mark.parametrize("name", ["pair", "own loss"])
def test_a_criterion_with_weights_on_the_cpu_has_one_loss(build_run, name):
    form, weights = FORMS[name], [1.0, 2.0, 3.0, 4.0]
    model = form.model()
    components = build_run(form, model, loss={"name": "torch.nn:CrossEntropyLoss", "weight": weights})
    criterion = nn.CrossEntropyLoss(torch.tensor(weights, device="cpu"))
    assert_same_loss_and_gradients(components, form, model, criterion=criterion)
