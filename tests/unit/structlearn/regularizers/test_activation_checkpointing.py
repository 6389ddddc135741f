"""Activation checkpointing changes no gradient and no statistic, under any method."""

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, linear, relu
from torch.utils.checkpoint import checkpoint, checkpoint_sequential

import structlearn
from structlearn import methods as m
from structlearn.regularizers import Distillation, DropConnect, NormNoise, Reve, Shade, Variational, WeightNoise

INPUTS = torch.randn(4, 8, 5, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
TARGETS = torch.arange(8) % 3


class Net(nn.Module):
    """Has a layer in two checkpoints, a weight that is read without a call, and rectifiers of all kinds."""

    def __init__(self, reentrant=None, *, nested=False):
        super().__init__()
        torch.manual_seed(0)
        self.reentrant, self.nested = reentrant, nested
        self.stem, self.twice, self.read = nn.Linear(5, 6), nn.Linear(6, 6), nn.Linear(6, 6)
        norm = nn.BatchNorm1d(6, track_running_stats=False)  # torch itself would update the statistics twice
        self.blocks = nn.Sequential(nn.Linear(6, 6), norm, nn.ReLU(inplace=True), nn.Linear(6, 6), nn.GELU(), nn.Tanh())
        self.act, self.head = nn.ReLU(), nn.Linear(6, 3)
        self.double()

    def wrapped(self, function, x):
        return function(x) if self.reentrant is None else checkpoint(function, x, use_reentrant=self.reentrant)

    def block(self, x):
        x = self.act(self.twice(x))
        return x + (self.wrapped(self.inner, x) if self.nested else self.inner(x))

    def inner(self, x):
        return relu(linear(x, self.read.weight, self.read.bias))

    def forward(self, x):
        x = self.wrapped(self.block, self.wrapped(self.block, self.stem(x)))
        if self.reentrant is None:
            x = self.blocks(x)
        else:
            x = checkpoint_sequential(self.blocks, 2, x, use_reentrant=self.reentrant)
        return self.wrapped(self.head, x)


class Chain(Net):
    """A model whose units can be pruned."""

    def __init__(self, reentrant=None):
        super().__init__(reentrant)
        del self.twice, self.read

    def forward(self, x):
        return self.head(self.wrapped(self.blocks, self.act(self.stem(x))))


REGULARIZERS = {
    "dropconnect": lambda net: [DropConnect(net, 0.4)],
    "stacked": lambda net: [DropConnect(net, 0.3, first=False), WeightNoise(net, 0.2)],
    "variational": lambda net: [Variational(net, strength=0.01, prior=lambda w: -w.abs(), deviation=0.5)],
    "shade": lambda net: [Shade(net, INPUTS[0], strength=0.1, logits=True)],
    "shade and dropconnect": lambda net: [Shade(net, INPUTS[0], strength=0.1), DropConnect(net, 0.4)],
    "norm_noise": lambda net: [NormNoise(net)],
    "reve": lambda net: [Reve(net, strength=0.1)],
    "distill": lambda net: [Distillation(net, nn.Linear(5, 3).double())],
}


def gradients_and_buffers(net, name, call=None):
    """Accumulate two backward passes, each after two forward passes."""
    regularizers, call = REGULARIZERS[name](net), call or net
    net.twice.weight.register_hook(lambda gradient: 2 * gradient)
    for batches in INPUTS.split(2):
        loss = 0
        for x in batches:
            loss = loss + cross_entropy(call(x.clone().requires_grad_()), TARGETS)
            loss = loss + sum(term for each in regularizers if (term := each.loss(TARGETS)) is not None)
        (3 * loss).backward()
    assert not any("weight" in vars(layer) for layer in net.modules())
    return {key: each.grad for key, each in net.named_parameters()} | dict(net.named_buffers())


@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")
@pytest.mark.parametrize("form", ["blocks", "nested", "whole"])
@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize("name", REGULARIZERS)
def test_a_regularizer_gives_the_gradients_of_the_plain_model(name, reentrant, form):
    expected = gradients_and_buffers(Net(), name)
    net = Net(None if form == "whole" else reentrant, nested=form == "nested")
    call = (lambda x: checkpoint(net, x, use_reentrant=reentrant)) if form == "whole" else net
    torch.testing.assert_close(gradients_and_buffers(net, name, call), expected)


class BreaksTheGraph(Net):
    def inner(self, x):
        torch._dynamo.graph_break()
        return super().inner(x)


@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor that is not a leaf")
@pytest.mark.parametrize("kind", [Net, BreaksTheGraph])
@pytest.mark.parametrize("name", ["dropconnect", "shade"])
def test_so_does_a_compiled_model(name, kind):
    torch.compiler.reset()
    expected, net = gradients_and_buffers(Net(), name), kind(False)
    torch.testing.assert_close(gradients_and_buffers(net, name, torch.compile(net, backend="aot_eager")), expected)


METHODS = {
    "auto": m.auto(),
    "budget": m.budget(parameters=0.7, distill=True),
    "dropout": m.dropout(),
    "magnitude": m.magnitude(share=0.5),
    "obd": m.obd(share=0.5),
    "shrinknets": m.shrinknets(),
    "snip": m.snip(share=0.5),
    "targeted_dropout": m.targeted_dropout(),
}


def trained_weights(name, reentrant):
    batches = [(x, TARGETS) for x in INPUTS]
    run = structlearn.prepare(Chain(reentrant), METHODS[name], batches=batches, steps=8, seed=0, trained=True)
    optimizer = run.optimizer() if name == "auto" else run.optimizer(torch.optim.SGD, lr=0.1)
    for x, y in 2 * batches:
        optimizer.zero_grad()
        run.loss(run.model(x), y).backward()
        optimizer.step()
    return run.model.state_dict()


@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")
@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize("name", METHODS)
def test_a_prepared_model_ends_with_the_weights_of_the_plain_one(name, reentrant):
    torch.testing.assert_close(trained_weights(name, reentrant), trained_weights(name, None))
