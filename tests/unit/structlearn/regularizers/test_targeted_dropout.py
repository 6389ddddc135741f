"""Targeted dropout: which weights drop out, and how often."""

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn.regularizers import TargetedDropout


def used(net, layer, x):
    """Return the weight that a layer has in one forward pass."""
    seen = []
    hook = layer.register_forward_hook(lambda *_: seen.append(layer.weight))
    net(x)
    hook.remove()
    return seen[0]


@pytest.mark.parametrize("kind", ["linear", "convolution", "heads"])
def test_the_smallest_weights_of_each_unit_drop_out_at_the_rate_and_no_others(kind):
    torch.manual_seed(0)
    x = torch.randn(2, 25, 2, 2) if kind == "convolution" else torch.randn(2, 100)
    layer = nn.Conv2d(25, 6, 2) if kind == "convolution" else nn.Linear(100, 6)
    more = [m.alrao()] if kind == "heads" else []
    net = structlearn.prepare(nn.Sequential(layer), m.targeted_dropout(share=0.29, rate=0.4), *more, example=x).model
    layer = (net.model if more else net)[0]
    weight = layer.weight.detach().view(-1, 100)
    drawn = torch.stack([used(net, layer, x).detach().view(-1, 100) for _ in range(60)])
    small = weight.abs().argsort(1).argsort(1) < 29
    assert ((drawn == 0) | (drawn == weight)).all(), "nothing is scaled"
    assert torch.equal((drawn == 0).any(0), small)
    assert float((drawn == 0)[:, small].float().mean()) == pytest.approx(0.4, abs=0.02)


def test_dropped_weights_get_no_gradient_and_evaluation_has_all():
    torch.manual_seed(0)
    net, x = nn.Sequential(nn.Linear(20, 4)), torch.randn(3, 20)
    made = TargetedDropout(net)
    weight = used(net, net[0], x)
    weight.sum().backward()
    assert torch.equal(net[0].weight.grad, (weight != 0).float())
    assert used(net.eval(), net[0], x) is net[0].weight
    made.remove()
    assert used(net.train(), net[0], x) is net[0].weight


@pytest.mark.parametrize(
    ("options", "told"), [({"share": 1.0}, "share"), ({"rate": -0.1}, "rate"), ({"layers": ["1"]}, "'1' is a ReLU")]
)
def test_mistakes_are_told(options, told):
    with pytest.raises(ValueError, match=told):
        TargetedDropout(nn.Sequential(nn.Linear(2, 2), nn.ReLU()), **options)


def test_the_example_of_a_method_of_ones_own_drops_the_same_weights():
    from examples import targeted_dropout as example

    weights = []
    for method in (example.TargetedDropout(), m.targeted_dropout()):
        torch.manual_seed(0)
        net = structlearn.prepare(nn.Sequential(nn.Linear(20, 4)), method).model
        weights.append(used(net, net[0], torch.ones(1, 20)))
    assert torch.equal(*weights)
    assert (weights[0] == 0).any()
