"""Each form of batch, model and output has the same loss in a run and with `prepare`."""

import copy
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import pytest
import torch
from devices import DEVICE
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, interpolate

import structlearn
from structlearn import methods
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.tasks.batch_tree import map_tensors, split_batch
from structlearn.torch_utils.example_inputs import call_with_arguments, place_example
from tests.support.with_sgd import resolve_with_sgd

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


class WithPenalty(nn.Module):
    """Adds a term to a model's own loss, as a mixture of experts does."""

    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def forward(self, x, labels=None):
        output = self.inner(x, labels)
        return output if labels is None else output | {"loss": output["loss"] + 1}


class Tagger(Causal):
    def forward(self, tokens, labels=None):
        logits = super().forward(tokens)["logits"]
        return {"logits": logits, "loss": None if labels is None else cross_entropy(logits.mT, labels)}


class MultiLabel(Net):
    def forward(self, x, labels=None):
        logits = super().forward(x)
        return {"logits": logits, "loss": None if labels is None else binary_cross_entropy_with_logits(logits, labels)}


class NeedsLabels(Net):
    def forward(self, x, labels):
        logits = super().forward(x)
        return {"logits": logits, "loss": cross_entropy(logits, labels)}


class NeedsLabelsInDict(NeedsLabels):
    def forward(self, batch):
        return super().forward(batch["x"], batch["labels"])


def with_zero_head(model):
    for parameter in model.head.parameters():
        nn.init.zeros_(parameter)
    return model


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
    "causal with equal logits": Form(lambda: with_zero_head(Causal()), {"x": TOKENS, "labels": TOKENS}, "sequence"),
    "causal with a penalty": Form(lambda: WithPenalty(Causal()), {"x": TOKENS, "labels": TOKENS}, "sequence"),
    "tags with a penalty": Form(lambda: WithPenalty(Tagger()), {"x": TOKENS, "labels": 3 - TOKENS}, "sequence"),
    "sequence": Form(lambda: nn.Sequential(nn.Embedding(4, 4), Net()), (TOKENS, 3 - TOKENS), "sequence"),
    "unknown labels": Form(MultiLabel, {"x": X, "labels": X.gt(0).float().where(X < 1, -100)}, "multilabel"),
    "labels with a penalty": Form(lambda: WithPenalty(MultiLabel()), {"x": X, "labels": X.gt(0).float()}, "multilabel"),
    "needs labels": Form(NeedsLabels, {"x": X, "labels": Y}),
    "one input needs labels": Form(NeedsLabels, {"image": X, "label": Y}),
    "whole dict needs labels": Form(NeedsLabelsInDict, {"x": X, "labels": Y}),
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

    def build(form, model, validation=0, **sections):
        module = ModuleType("forms")
        rows = [{"row": row} for row in range(18 if validation else 10)]
        module.load = lambda: {"train": rows[2:], "test": rows[:2]}
        module.collate = lambda samples: map_tensors(lambda tensor: tensor[: len(samples)], form.batch)
        module.model = lambda: copy.deepcopy(model)
        monkeypatch.setitem(sys.modules, "forms", module)
        data = {"name": "forms:load", "collate": "forms:collate", "batch_size": 8, "validation": validation}
        if form.task is not None:
            data["task"] = form.task
        if form.task == "regression":
            data["standardize_targets"] = False
        sections = {"optimizer": {"name": "sgd"}, "data": data, "model": {"name": "forms:model"}, **sections}
        config = resolve_with_sgd({"epochs": 1, "answer": "last", "run_dir": "run", **sections})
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


@pytest.mark.parametrize(
    "name", ["whole dict and labels", "own loss", "causal", "causal with equal logits", "one label", "void pixels"]
)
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


@pytest.mark.parametrize("name", ["pair", "own loss", "sequence", "causal", "causal with a penalty"])
def test_a_criterion_with_weights_on_the_cpu_has_one_loss(build_run, name):
    form, weights = FORMS[name], [1.0, 2.0, 3.0, 4.0]
    model = form.model()
    components = build_run(form, model, loss={"name": "torch.nn:CrossEntropyLoss", "weight": weights, "align": True})
    criterion = nn.CrossEntropyLoss(torch.tensor(weights, device="cpu"))
    assert_same_loss_and_gradients(components, form, model, criterion=criterion)


@pytest.mark.parametrize("name", ["causal with a penalty", "tags with a penalty", "labels with a penalty"])
def test_smoothing_replaces_an_own_loss_with_other_terms_and_says_so(build_run, name):
    form = FORMS[name]
    model = form.model()
    components = build_run(form, model, regularizers=[{"name": "label_smoothing"}])
    with pytest.warns(UserWarning, match="own loss is not used"):
        assert_same_loss_and_gradients(components, form, model, methods.label_smoothing())


def test_an_own_loss_is_not_replaced_while_its_shift_is_unknown():
    run = structlearn.prepare(WithPenalty(Causal()).to(DEVICE), methods.label_smoothing(), task="sequence")
    run.optimizer()
    tokens = TOKENS.to(DEVICE)
    output = run.model(tokens, tokens)
    with pytest.raises(ValueError, match="own loss is not that of a sequence"):
        run.loss(output | {"logits": output["logits"].clone()}, tokens)


@pytest.mark.parametrize("length", [4, 5])
def test_a_criterion_still_takes_sequences_with_their_classes_second(length):
    run = structlearn.prepare(FORMS["sequence"].model().to(DEVICE), task="sequence", criterion=nn.CrossEntropyLoss())
    tokens = TOKENS[:, :length].to(DEVICE)
    logits = run.model(tokens).mT
    torch.testing.assert_close(run.loss(logits, tokens), cross_entropy(logits, tokens))


def test_as_many_positions_as_classes_get_a_warning_unless_an_earlier_batch_has_shown_the_axis():
    run = structlearn.prepare(FORMS["sequence"].model().to(DEVICE), task="sequence", criterion=nn.CrossEntropyLoss())
    long, square = TOKENS.to(DEVICE), TOKENS[:, :4].to(DEVICE)
    with pytest.warns(UserWarning, match="takes axis 1"):
        run.loss(run.model(square), square)
    run.loss(run.model(long), long)
    torch.testing.assert_close(run.loss(run.model(square), square), cross_entropy(run.model(square).mT, square))


def test_without_a_task_or_a_criterion_an_unclear_class_axis_is_refused():
    model, square = FORMS["sequence"].model().to(DEVICE), TOKENS[:, :4].to(DEVICE)
    run = structlearn.prepare(model)
    with pytest.raises(ValueError, match='task="sequence"'):
        run.loss(run.model(square), square)
    run = structlearn.prepare(model, task="sequence")
    torch.testing.assert_close(run.loss(run.model(square), square), cross_entropy(run.model(square).mT, square))


def test_void_pixels_are_not_counted():
    form = FORMS["void pixels"]
    masks = form.batch["labels"]
    assert structlearn.prepare(form.model(), task=form.task).count_targets(masks) == (masks != 255).sum()


@pytest.mark.parametrize("name", ["needs labels", "one input needs labels", "whole dict needs labels"])
@pytest.mark.parametrize("method", [{"pruning": {"name": "budget", "parameters": 0.7}}, {"sparsity": {"name": "snip"}}])
def test_a_run_prunes_a_model_that_needs_its_labels(build_run, name, method):
    form = FORMS[name]
    model = form.model()
    components = build_run(form, model, validation=0.5, epochs=4, **method)
    Engine(components).run(SilentDisplay())
    final = load_finished_run(Path("run")).model
    weights = [sum(int(tensor.count_nonzero()) for tensor in net.parameters()) for net in (final, model)]
    assert weights[0] < weights[1]
