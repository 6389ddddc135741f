"""Output layers that are given up leave: what is left learns as if they were masked out."""

import pytest
import torch
from torch import nn

from structlearn.alrao import SGD, Adam, Alrao

HEADS = 4


def made(kind):
    torch.manual_seed(0)
    layers = nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3)
    net = Alrao(nn.Sequential(*layers).double(), heads=HEADS)
    return net, kind(net, lr_max=0.5, weight_decay=1e-3, seed=3, **({"momentum": 0.9} if kind is SGD else {}))


def steps(net, optimizer, numbers):
    for number in numbers:
        x = torch.randn(16, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(number))
        net.loss(net(x), x[:, :3].argmax(1)).backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("kind", [SGD, Adam])
def test_a_network_without_the_others_learns_as_with_the_others_masked(kind):
    (masked, one), (alone, other) = made(kind), made(kind)
    for net, optimizer in ((masked, one), (alone, other)):
        steps(net, optimizer, range(20))
    best = int(masked.switch.posterior().argmax())
    rate = other.rates["model.3"][best].clone()
    masked.drop()
    alone.drop(optimizer=other)
    assert alone.only == best
    assert other.rates["model.3"].tolist() == [rate]
    assert next(value.shape for value in other.state[alone.heads.weight].values() if value.dim()) == (1, 3, 8)
    for net, optimizer in ((masked, one), (alone, other)):
        steps(net, optimizer, range(20, 40))
    gone = (HEADS - 1) * (8 * 3 + 3)
    assert sum(map(torch.numel, masked.parameters())) - sum(map(torch.numel, alone.parameters())) == gone
    assert int(one.lost) - int(other.lost) == HEADS - 1
    x = torch.randn(50, 6, dtype=torch.float64)
    torch.testing.assert_close(alone.eval()(x), masked.eval()(x), rtol=1e-9, atol=1e-9)
    torch.testing.assert_close(alone.best()(x), masked.best()(x), rtol=1e-9, atol=1e-9)


def test_gradients_of_the_layer_that_stays_stay():
    net, optimizer = made(SGD)
    x = torch.randn(16, 6, dtype=torch.float64)
    net.loss(net(x), x[:, :3].argmax(1)).backward()
    before = net.heads.weight.grad[2:3].clone()
    net.drop(2, optimizer)
    assert torch.equal(net.heads.weight.grad, before)
    optimizer.step()  # and what was seen before counts


def test_one_that_is_not_there_is_told():
    net, optimizer = made(SGD)
    with pytest.raises(ValueError, match=r"has 4 head\(s\), numbered from 0, got 4"):
        net.drop(4, optimizer)
    assert net.switch.count == HEADS
