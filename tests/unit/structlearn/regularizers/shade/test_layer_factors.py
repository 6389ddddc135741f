"""SHADE's factor for each layer (Blot 2018, equation 4.4), against the formula written by hand."""

import copy

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn import models
from structlearn.hpc.config.identity import run_identity
from structlearn.hpc.config.loading import validate_config
from structlearn.regularizers import Shade
from structlearn.structure import Plan, Structure

X = torch.randn(9, 5, generator=torch.Generator().manual_seed(0))


class Net(nn.Module):
    """Two hidden layers that share one rectifier: a module, or a function."""

    def __init__(self, rectifier):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.second, self.head = nn.Linear(5, 7), nn.Linear(7, 6), nn.Linear(6, 3)
        self.norm, self.rectifier = nn.BatchNorm1d(6), rectifier

    def forward(self, x):
        return self.head(self.rectifier(self.norm(self.second(self.rectifier(self.first(x))))))


def by_hand(net, factors, means=None):
    """Equation 4.4 with the layers' terms of equation 4.11; the running means start at -1 and 1."""
    first = net.first(X)
    second = net.norm(net.second(first.relu()))
    total = 0
    for name, y in {"first": first, "second": second, "head": net.head(second.relu())}.items():
        absent, (mean0, mean1) = torch.exp(-y.relu()), (means or {}).get(name, (-1, 1))
        variances = (absent * (y - mean0) ** 2 + (1 - absent) * (y - mean1) ** 2).mean(0)
        total = total + factors.get(name, 0) * variances.sum()
    return total


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize(
    "rectifier", [nn.ReLU(), nn.ReLU(inplace=True), torch.relu], ids=["module", "in place", "function"]
)
@pytest.mark.parametrize("factors", [{"first": 0.5, "second": 3}, {"second": 2}, {"first": 0, "second": 1, "head": 4}])
def test_the_term_and_its_gradient_are_those_of_the_source(factors, rectifier, dtype):
    net, plain = Net(copy.deepcopy(rectifier)).to(dtype), Net(torch.relu)
    shade = Shade(net, X.to(dtype), strength=1.0, factors=factors, logits="head" in factors)
    shade.strength = 0.1
    found = net(X.to(dtype)).square().mean() + shade.loss()
    expected = plain(X).square().mean() + 0.1 * by_hand(plain, factors)
    found.backward()
    expected.backward()
    torch.testing.assert_close(found.float(), expected)
    for ours, theirs in zip(net.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(ours.grad.float(), theirs.grad)


def test_factors_of_one_give_the_bits_of_a_single_strength():
    found = []
    for factors in (None, {"first": 1, "second": 1}):
        net = Net(nn.ReLU())
        shade = Shade(net, X, strength=0.3, factors=factors)
        (net(X).sum() + shade.loss()).backward()
        found.append([*(each.grad for each in net.parameters()), *net.buffers()])
    assert all(map(torch.equal, *found, strict=True))


@pytest.mark.parametrize("factors", [{"first": 0.5, "second": 3}, {"second": 3}])
def test_the_factors_follow_a_cut(factors):
    net = Net(nn.ReLU())
    shade = Shade(net, X, strength=1.0, factors=factors)
    net(X)
    averages = dict(zip(("first", "second"), shade.sites["rectifier"], strict=True))
    keep = {"first": [0, 2, 5], "second": [1, 3, 4, 5]}
    means = {name: (averages[name].mean0[kept], averages[name].mean1[kept]) for name, kept in keep.items()}
    Structure(net, X).apply(Plan(keep))
    shade.restructured()
    assert (net.first.out_features, net.second.out_features) == (3, 4)
    net(X)
    torch.testing.assert_close(shade.loss(), by_hand(net, factors, means))


def test_a_rectifier_belongs_to_the_layer_that_returned_its_input():
    class Gated(nn.Module):
        def __init__(self):
            super().__init__()
            self.gate, self.up = nn.Linear(5, 4), nn.Linear(5, 4)

        def forward(self, x):
            gate, up = self.gate(x), self.up(x)
            return gate.relu() * up

    with pytest.raises(ValueError, match=r"'up', which is no layer before a rectifier; name some of: gate \("):
        Shade(Gated(), X, strength=1.0, factors={"up": 1})


@pytest.mark.parametrize("other", [m.alrao(), m.shrinknets(), m.maxmin()], ids=lambda each: each.name)
def test_layers_keep_their_names_beside_other_methods(other):
    def prepared(name):
        net = models.build("mlp", (5,), 3, widths=(8, 6))
        return structlearn.prepare(net, other, m.shade(factors={name: 2}), example=X, samples=100)

    (shade,) = prepared("features.3").regularizers.each
    assert [sites.factors for sites in shade.sites.values()] == [[0], [2]]
    with pytest.raises(ValueError, match=r"names 'features.4'.*name some of: features.1, features.3 \("):
        prepared("features.4")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"factors": {"frist": 1}}, r"'frist' \(did you mean 'first'\?\).*name some of: first, second"),
        ({"factors": {"head": 1}}, "the output layer needs logits: true"),
        ({"factors": {"first": 1}, "logits": True}, "does not name the output layer 'head'"),
        ({"factors": {}}, "names no layer"),
        ({"factors": {"first": -1}}, "the factor of 'first'"),
    ],
)
def test_bad_factors_are_refused_and_leave_the_model_alone(options, message):
    net = Net(nn.ReLU())
    with pytest.raises(ValueError, match=message):
        Shade(net, X, strength=1.0, **options)
    assert net.state_dict().keys() == Net(nn.ReLU()).state_dict().keys()


def test_factors_are_part_of_a_runs_identity_only_if_given():
    def identity(**options):
        return run_identity(validate_config({"regularizers": [{"name": "shade", **options}]}))["regularizers"]

    assert identity() == [{"name": "shade", "strength": 1e-3}]
    assert identity(factors={"features.1": 2}) == [{"name": "shade", "strength": 1e-3, "factors": {"features.1": 2}}]
