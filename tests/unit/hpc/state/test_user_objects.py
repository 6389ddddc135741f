"""The state of a user's model, loss and task, against the plain loop. An epoch is one batch, so order is irrelevant."""

import copy
from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F  # noqa: N812

import structlearn
from structlearn.hpc.methods.changed_attributes import ChangedAttributes, owners_in
from structlearn.rebuild.module_copy import copy_module
from structlearn.torch_utils import undo_writes
from structlearn.torch_utils.restore_state import trial_pass
from structlearn.torch_utils.state_tree import flatten_state, unflatten_state

SGD = {"lr": 0.1, "momentum": 0.9}
X = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
DATA = {"train": (X[:32], Y[:32]), "valid": (X[32:40], Y[32:40]), "test": (X[40:], Y[40:])}


class Annealed(nn.Module):
    """Has each kind of state that a state_dict lacks, and takes its bias from the first training batch."""

    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 3))
        self.shift = nn.Parameter(torch.zeros(4))
        self.is_ready, self.counts, self.level = False, {"steps": [0]}, torch.ones(())
        self.schedule = SimpleNamespace(share=np.float32(0.5))
        self.register_buffer("center", torch.zeros(4), persistent=False)

    def forward(self, x):
        if not self.is_ready:
            self.shift.data.sub_(x.mean(0))
            self.is_ready = True
        if self.training:
            self.counts["steps"][0] += 1
            self.schedule.share *= np.float32(1.2)
            self.level.data.mul_(0.9)
            self.center.lerp_(x.mean(0), 0.5)
        scale = float(self.schedule.share) * self.level.clone() + self.counts["steps"][0] / 10
        return self.body(x + self.shift - self.center) * scale


class Tempered(nn.Module):
    def __init__(self):
        super().__init__()
        self.head, self.smoothing = nn.Linear(3, 3), 0.4
        self.register_buffer("steps", torch.zeros(()))

    def forward(self, outputs, targets):
        if self.training:
            self.steps += 1
            self.smoothing /= 2
        return F.cross_entropy(self.head(outputs), targets, label_smoothing=self.smoothing) * (1 + self.steps / 2)


class TemperedTask(Tempered):
    def loss(self, model, batch):
        return self(model(batch[0]), batch[1])


def train(run_dir, model, epochs=4, **keys):
    keys = {"optimizer": {"name": "sgd", **SGD}, "data": {"name": DATA, "batch_size": 32}} | keys
    return structlearn.train(model=model, epochs=epochs, run_dir=str(run_dir), progress="none", **keys)


def plain_loop(model, loss, epochs):
    optimizer = torch.optim.SGD([*model.parameters(), *loss.parameters()], **SGD)
    for _ in range(epochs):
        optimizer.zero_grad()
        loss(model(X[:32]), Y[:32]).backward()
        optimizer.step()
    return loss.eval()(model.eval()(X[40:]), Y[40:]).item()


@pytest.mark.parametrize("answer", ["best", "last"])
@pytest.mark.parametrize(("key", "kind"), [("loss", Tempered), ("task", TemperedTask)])
def test_a_resumed_run_and_its_selected_model_equal_the_loop(tmp_path, key, kind, answer):
    torch.manual_seed(0)
    model, loss = Annealed(), kind()
    before = copy.deepcopy(loss.state_dict())
    keys = {key: loss, "answer": answer}
    train(tmp_path, model, 2, **keys)
    summary = train(tmp_path, model, 5, **keys)
    torch.testing.assert_close(loss.state_dict(), before)

    epoch = summary.get("answer_epoch", 5)
    assert (epoch < 5) == (answer == "best")
    expected = plain_loop(model, loss, epoch)
    assert summary["test_loss"] == pytest.approx(expected, rel=1e-4)
    assert structlearn.evaluate(tmp_path)["test_loss"] == pytest.approx(expected, rel=1e-4)
    assert summary["parameters"] == sum(each.numel() for each in model.parameters())
    loaded = structlearn.load(tmp_path)
    assert loaded.state_dict().keys() == model.state_dict().keys()
    torch.testing.assert_close(loaded(X), model(X))


@pytest.mark.parametrize("keys", [{"optimizer": "auto"}, {"ema": {"decay": 0.5}}])
def test_evaluate_has_the_averaged_parameters_of_a_loss(tmp_path, keys):
    summary = train(tmp_path, nn.Sequential(nn.Linear(4, 3)), loss=Tempered(), **keys)
    assert structlearn.evaluate(tmp_path)["test_loss"] == pytest.approx(summary["test_loss"], rel=1e-5)


class Anneal(structlearn.Callback):
    def on_epoch_end(self, context):
        context.model.schedule.share *= 3


def test_a_pruned_model_has_the_attributes_with_which_it_was_scored(tmp_path):
    pruning = {"name": "budget", "parameters": 0.7}
    summary = train(
        tmp_path, Annealed(), 8, callbacks=[Anneal()], pruning=pruning, optimizer={"name": "sgd", "lr": 1e-7}
    )
    loaded = structlearn.load(tmp_path)
    assert loaded.body[0].out_features == len(loaded.body[0].weight) < 8
    assert F.cross_entropy(loaded(X[40:]), Y[40:]).item() == pytest.approx(summary["test_loss"], rel=1e-4)


def test_what_cannot_be_trained_is_refused(tmp_path):
    model = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 3))
    with pytest.raises(structlearn.ConfigError, match="trainable parameters"):
        train(tmp_path / "a", model, loss=Tempered(), pruning={"name": "budget", "parameters": 0.7})
    with pytest.raises(structlearn.ConfigError, match="refers to the given model"):
        train(tmp_path / "b", model, loss=lambda *pair: F.cross_entropy(*pair) + model[0].weight.square().sum())


def hooked_model():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4), nn.Linear(4, 3))
    model[2].weight = model[0].weight
    model[0].bias.requires_grad = False
    nn.utils.parametrizations.weight_norm(model[3])
    weight, bias = model[0].weight, model[3].bias
    bias.factor = 3.0
    weight.register_hook(lambda gradient: gradient * weight.detach().abs())
    bias.register_post_accumulate_grad_hook(lambda own: setattr(own, "grad", own.grad * own.factor))
    model[1].register_forward_hook(lambda _, __, output, layer=model[2]: output + layer.bias)
    return model


def test_a_model_object_keeps_its_hooks_and_ties(tmp_path):
    model = hooked_model()
    train(tmp_path, model, answer="last")
    assert all(each.grad is None for each in model.parameters())
    plain_loop(model, nn.CrossEntropyLoss(), 4)
    torch.testing.assert_close(structlearn.load(tmp_path)(X), model(X))


def test_a_hook_that_holds_a_view_of_a_parameter_is_refused():
    layer = nn.Linear(2, 2)
    view = layer.weight.data
    layer.weight.register_hook(lambda gradient: gradient * view)
    with pytest.raises(TypeError, match="view"):
        copy_module(layer)


def test_only_changed_attributes_are_saved_and_shared_ones_stay_shared():
    def build():
        module = nn.Module()
        module.mask, module.table, module.recent, module.best = torch.ones(2), torch.ones(3), deque(maxlen=2), 1
        return module, ChangedAttributes(owners_in(module, "model"), torch.device("cpu"))

    (first, of_first), (second, of_second) = build(), build()
    assert not of_first.state_dict()
    first.mask.zero_()
    first.recent.extend([1, 2.5, np.float64(3)])
    first.best = None
    first.register_buffer("cache", torch.ones(1), persistent=False)
    saved, mask = unflatten_state(*flatten_state(of_first.state_dict())), second.mask
    assert saved["model"].keys() == {"mask", "recent", "best", "cache"}
    of_second.load_state_dict(saved)
    assert not mask.any()
    assert (second.recent, second.best, list(dict(second.named_buffers()))) == (first.recent, None, ["cache"])


@pytest.mark.parametrize("copied_bytes", [0, undo_writes.MAX_COPIED_BYTES])
def test_a_trial_pass_leaves_no_trace(monkeypatch, copied_bytes):
    monkeypatch.setattr(undo_writes, "MAX_COPIED_BYTES", copied_bytes)
    model = nn.Sequential(nn.Embedding(5, 4, max_norm=0.1), Annealed())
    before = copy.deepcopy(model.state_dict())
    with trial_pass(model):
        model(torch.arange(5)).sum().backward()
        model[1].body[0].bias.data = torch.zeros(8)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    annealed = model[1]
    assert (annealed.is_ready, annealed.counts, annealed.level, annealed.schedule.share) == (
        False,
        {"steps": [0]},
        1,
        0.5,
    )
    assert all(each.grad is None for each in model.parameters())


def lazy_model():
    return nn.Sequential(nn.LazyLinear(8), nn.LazyBatchNorm1d(), nn.ReLU(), nn.LazyLinear(3))


def test_a_function_may_build_lazy_layers(tmp_path):
    summary = train(tmp_path, lazy_model, answer="last")
    loaded = structlearn.load(tmp_path)
    assert loaded[0].in_features == 4
    assert F.cross_entropy(loaded(X[40:]), Y[40:]).item() == pytest.approx(summary["test_loss"], rel=1e-4)
