"""Networks as users write them: arguments by name, factors that depend on widths, averaged copies."""

import copy
import math

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, update_bn

import structlearn
from structlearn import methods as m
from structlearn.pruning.cut_decision import Decision
from structlearn.structure import Plan, Structure, cut_copy, verify
from structlearn.structure.bias_absorption import absorb_into_biases

X, Z = torch.randn(2, 5, 8, generator=torch.Generator().manual_seed(0))
Y = torch.tensor([0, 1, 2, 3, 0])
BOTH = {"extra": Z, "image": X}


class Two(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.act, self.head = nn.Linear(8, 12), nn.ReLU(), nn.Linear(12, 4)

    def forward(self, image, extra):
        return self.head(self.act(self.a(image - extra)))


class ByName(Two):
    def forward(self, *, image, extra):
        return super().forward(image, extra)


class Defaults(Two):
    def forward(self, image=None, extra=None, **_):
        return super().forward(image, extra)


class Batch(Two):
    def forward(self, image, extra=None):  # the signature would take the entries, too
        return super().forward(**image) if isinstance(image, dict) else super().forward(*image)


@pytest.mark.parametrize(
    ("kind", "example"),
    [(Two, [X, Z]), (Two, BOTH), (ByName, BOTH), (Defaults, BOTH), (Batch, BOTH), (Batch, [X, Z]), (Batch, (BOTH,))],
)
def test_an_example_is_given_as_the_network_takes_it(kind, example):
    net, plan = kind(), Plan({"a": (0, 3, 5)})
    verify(net, example)
    structure = Structure(net, example)
    absorb_into_biases(structure, plan, example)
    structure.apply(plan)
    assert net.a.out_features == net.head.in_features == 3


def test_a_wrong_name_of_an_argument_is_reported():
    with pytest.raises(ValueError, match=r"cannot be run with the example: .*'picture'"):
        Structure(ByName(), {"picture": X, "extra": Z})


def step(run, optimizer, *inputs, **named):
    run.loss(run.model(*inputs, **named), Y).backward()
    optimizer.step()
    optimizer.zero_grad()


def names(methods):
    return "+".join(each.name for each in methods)


NORM = m.norm(strength=1e-3)
METHODS = [
    [NORM], [m.scalp()], [m.shrinknets()], [NORM, m.shade()], [NORM, m.maxmin()], [NORM, m.alrao()],
    [NORM, m.reve(), m.dropout(), m.dropconnect()],
]  # fmt: skip


@pytest.mark.parametrize("methods", METHODS, ids=names)
def test_methods_train_a_network_that_takes_arguments_by_name(methods):
    run = structlearn.prepare(ByName(), *methods, example=BOTH)
    step(run, run.optimizer(), **BOTH)
    run.end_epoch(0.5)
    assert run.export_model()(**BOTH).shape == (5, 4)


def test_inputs_by_name_get_noise():
    net = ByName()
    run = structlearn.prepare(net, m.input_noise())
    assert not torch.equal(run.model(**BOTH), net(**BOTH))
    assert torch.equal(run.export_model().train()(**BOTH), net(**BOTH))


def test_an_argument_that_is_no_batch_stays_whole_in_the_trial_cut():
    structlearn.prepare(Two(), m.norm(strength=1e-3), example=(X, Z[0])).optimizer()


class Scaled(nn.Module):
    def __init__(self, how):
        super().__init__()
        self.a, self.b, self.head, self.how = nn.Linear(8, 12), nn.Linear(12, 9), nn.Linear(9, 4), how

    def forward(self, x):
        return self.how(self.head, self.how(self.b, self.a(x).tanh()).tanh())


@pytest.mark.parametrize(
    "how",
    [
        lambda layer, x: layer(x / math.sqrt(x.shape[1])),
        lambda layer, x: layer(x) * layer.in_features**-0.5,
        lambda layer, x: layer(x).div_(x.size(-1)),
        lambda layer, x: layer(torch.tensor(x.shape[1]).rsqrt() * x),
        lambda layer, x: layer(x / torch.tensor([float(x.shape[1])]).sqrt()),
        lambda layer, x: nn.functional.linear(x, layer.weight / x.shape[1] ** 0.5, layer.bias),
    ],
)
def test_a_network_may_divide_by_a_function_of_its_width(how):
    assert Structure(Scaled(how), X).widths == {"a": 12, "b": 9}
    for seed in range(4):
        verify(Scaled(how), X, seed)


def test_a_factor_hides_no_other_change():
    with pytest.raises(ValueError, match="its output changes"):
        verify(Scaled(lambda layer, x: layer(x * torch.arange(x.shape[1]) / x.shape[1] ** 0.5)), X)


def small():
    return nn.Sequential(nn.Linear(8, 12), nn.BatchNorm1d(12), nn.ReLU(), nn.Linear(12, 4))


def test_an_averaged_copy_keeps_its_own_values_and_continues():
    net = nn.Sequential(nn.Conv1d(5, 6, 1), nn.BatchNorm1d(6), nn.Conv1d(6, 6, 3, groups=6), nn.Conv1d(6, 2, 1))
    averaged, before = AveragedModel(net), net[0].weight.detach().clone()
    nn.init.normal_(net[0].weight)
    cut_copy(averaged, Structure(net, X[None]).apply(Plan({"0": (5, 0, 3)})))
    assert torch.equal(averaged.module[0].weight, before[[5, 0, 3]])
    averaged.update_parameters(net)
    assert torch.equal(averaged(X[None]), net(X[None]))


def test_what_is_no_copy_from_before_the_cut_is_refused():
    net = small()
    cut = Structure(net, X).apply(Plan({"0": (0, 3)}))
    for other in (net, Two()):
        with pytest.raises(ValueError, match="holds no copy of the network"):
            cut_copy(other, cut)
    with pytest.raises(ValueError, match=r"\(2, 8\), but the network's had 12 .* every cut once"):
        cut_copy(copy.deepcopy(net), cut)
    with pytest.raises(ValueError, match="right after it is made"):
        structlearn.prepare(net).add_copy(small())


@pytest.mark.parametrize("methods", METHODS, ids=names)
def test_a_copy_follows_a_training_and_is_resumed_with_it(methods):
    def begin():
        run = structlearn.prepare(small(), *methods, example=X)
        optimizer = run.optimizer()
        step(run, optimizer, X)
        averaged = AveragedModel(run.model)
        run.add_copy(averaged)
        run.add_copy(averaged)  # still cut once
        return run, optimizer, averaged

    run, optimizer, averaged = begin()
    name, width = next(iter(run.structure.widths.items()))
    run.follow(Decision(Plan({name: (5, 0, 3)}), {f"{name}.bias": (0.5,) * width}))
    if "alrao" in names(methods):
        run.drop_heads()
    torch.testing.assert_close(averaged.eval()(X), run.model.eval()(X))
    run.model.train()
    step(run, optimizer, X)
    averaged.update_parameters(run.model)
    update_bn([X], averaged)
    again, _, other = begin()
    again.load_state_dict(run.state_dict())
    other.load_state_dict(averaged.state_dict())
    assert torch.equal(other.eval()(X), averaged(X))
