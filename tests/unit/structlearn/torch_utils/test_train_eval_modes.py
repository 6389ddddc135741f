"""Modules that the user has put in eval() stay there, in `prepare` and in all functions that switch modes."""

import copy

import pytest
import torch
from torch import nn

import structlearn
from structlearn import landscape
from structlearn import methods as m
from structlearn.initialisation import initialise, report
from structlearn.torch_utils.train_eval_modes import eval_modules, evaluating, set_train_mode


class Pretrained(nn.Sequential):
    @classmethod
    def from_pretrained(cls):
        return cls(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout()).eval()


class Overriding(nn.Sequential):
    """A model whose `train()` does more than set flags, and returns nothing."""

    merged = False

    def train(self, mode=True):
        super().train(mode)
        self.merged = not mode


def partly_frozen(kind=nn.Sequential, seed=0):
    torch.manual_seed(seed)
    net = kind(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 8), nn.BatchNorm1d(8), nn.ReLU())
    net.append(nn.Linear(8, 3))
    net[1].running_var.fill_(4.0)
    net[1].eval()
    return net


def batch():
    generator = torch.Generator().manual_seed(0)
    return torch.randn(16, 6, generator=generator), torch.randint(3, (16,), generator=generator)


def test_a_submodule_in_eval_stays_there_and_a_model_wholly_in_it_trains():
    assert eval_modules(partly_frozen()) == ["1"]
    assert eval_modules(partly_frozen().eval()) == []
    assert eval_modules(partly_frozen().eval().requires_grad_(False)) == []


def test_of_a_model_wholly_in_eval_the_frozen_modules_stay():
    net = partly_frozen().eval()
    net[4].requires_grad_(False)
    assert eval_modules(net) == ["4"]


def test_a_head_in_training_mode_leaves_the_rest_in_eval():
    net = partly_frozen().eval()
    net[6].train()
    set_train_mode(net, eval_modules(net))
    assert [each.training for each in net.modules()] == [True, *[False] * 6, True]


def test_a_pretrained_backbone_trains_unless_it_is_frozen():
    net = nn.Sequential(Pretrained.from_pretrained(), nn.Linear(8, 3))
    assert eval_modules(net) == []
    net[0].requires_grad_(False)
    assert eval_modules(net) == ["0", "0.0", "0.1", "0.2"]
    net[0].train().requires_grad_(True)[2].eval()
    assert eval_modules(net) == ["0.2"]


def test_what_an_overridden_train_has_done_is_undone():
    net = partly_frozen(Overriding)
    with evaluating(net):
        assert net.merged
    assert not net.merged
    assert eval_modules(net) == ["1"]


METHODS = [
    m.alrao(), m.scalp(), m.scala(), m.norm(strength=1e-3), m.bn_lasso(strength=1e-3), m.shrinknets(),
    m.shade(), m.reve(), m.maxmin(),
    m.snip(share=0.5), m.obd(share=0.5), m.ticket(), m.ema(), m.dropout(), m.variational(), m.norm_noise(),
]  # fmt: skip


@pytest.mark.parametrize("method", METHODS, ids=lambda each: each.name)
def test_each_method_leaves_a_frozen_batch_norm_alone(method):
    x, y = batch()
    run = structlearn.prepare(partly_frozen(Overriding), method, batches=[(x, y)], samples=100, seed=0)
    optimizer = run.optimizer()
    run.loss(run.model(x), y).backward()
    optimizer.step()
    run.end_epoch(0.5)
    assert not run.export_model().training
    frozen, trained = (run.model.get_submodule(f"model.{n}" if method.name == "alrao" else n) for n in "14")
    assert (frozen.training, int(frozen.num_batches_tracked)) == (False, 0)
    assert frozen.running_var.eq(4).all()
    assert (trained.training, int(trained.num_batches_tracked)) == (True, 1)


def test_signals_are_measured_through_frozen_statistics():
    """The frozen BatchNorm halves its input, as does the layer in its place."""
    frozen, (x, _) = partly_frozen(Overriding), batch()
    halving = copy.deepcopy(frozen)
    halving[1] = nn.AvgPool1d(1)
    halving[1].register_forward_hook(lambda _, __, y: y / 2)
    for net in (frozen, halving):
        torch.manual_seed(0)
        initialise(net, "lsuv", x)
    torch.testing.assert_close(frozen[3].weight, halving[3].weight, rtol=1e-4, atol=1e-5)
    one, other = (report(net, x).layers[1] for net in (frozen, halving))
    assert one.gradient == pytest.approx(other.gradient, rel=1e-3)


def test_a_landscape_keeps_frozen_statistics():
    first, second, seen = partly_frozen(Overriding), partly_frozen(Overriding, seed=1), set()
    first[1].register_forward_hook(lambda norm, *_: seen.add(norm.training))
    path = landscape.bent_path(first, second, [batch()], steps=2)
    landscape.measure(path, [batch()], points=2, statistics="anew")
    assert seen == {False}
    assert eval_modules(first) == ["1"]
