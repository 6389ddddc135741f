"""The mean of the last weights in any training loop: against torch's own, resumed, cut, refused."""

import copy

import pytest
import torch
from devices import rng_state
from torch import nn
from torch.optim.swa_utils import AveragedModel, update_bn

import structlearn
from structlearn import methods as m
from structlearn.torch_utils.batch_norm_statistics import recompute_batch_norm_statistics

INPUTS = torch.randn(64, 6, generator=torch.Generator().manual_seed(0))
BATCHES = list(zip(INPUTS.split(16), (torch.arange(64) % 3).split(16), strict=True))


def network(*more):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), *more, nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))


def prepared(*methods, net=None):
    run = structlearn.prepare(net or network(), *methods, batches=BATCHES, seed=0)
    return run, run.optimizer()


def train(run, optimizer, steps):
    for step in steps:
        x, y = BATCHES[step % len(BATCHES)]
        run.loss(run.model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()


def floats(model):
    return {name: value.clone() for name, value in model.state_dict().items() if value.is_floating_point()}


def same(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=0)


def test_it_is_torchs_mean_of_the_last_quarter_with_torchs_new_statistics():
    run, optimizer = prepared(m.swa(steps=20))
    theirs = AveragedModel(run.model)
    train(run, optimizer, range(15))
    same(floats(run.export_model()), floats(run.model))
    for step in range(15, 20):
        train(run, optimizer, [step])
        theirs.update_parameters(run.model)
    update_bn(BATCHES, theirs)
    own = copy.deepcopy(run.model.state_dict())
    torch.testing.assert_close(floats(run.export_model()), floats(theirs.module))
    same(run.model.state_dict(), own)


@pytest.mark.parametrize("stop", [3, 8])
def test_a_training_resumed_before_or_within_the_mean_has_the_same_bits(stop):
    whole, first, second = (prepared(m.swa(steps=12, start=0.5)) for _ in range(3))
    train(*whole, range(12))
    train(*first, range(stop))
    second[0].load_state_dict(first[0].state_dict())
    train(*second, range(stop, 12))
    same(second[0].export_model().state_dict(), whole[0].export_model().state_dict())


def test_the_mean_follows_a_cut():
    run, optimizer = prepared(m.swa(steps=4, start=0.0), m.bn_lasso(strength=0.0, threshold=0.5))
    train(run, optimizer, range(4))
    before = run.export_model()[0].weight
    run.model[1].weight.data[:3] = 0
    assert run.end_epoch(0.5).changed
    same(run.export_model()[0].weight, before[3:])


def test_each_level_of_a_ticket_has_a_mean_of_its_own():
    run, optimizer = prepared(m.swa(steps=4, start=0.5), m.ticket(rounds=1, remove_units=False))
    train(run, optimizer, range(4))
    assert run.next_level()
    train(run, optimizer, range(3))
    third = run.model[0].weight.clone()
    train(run, optimizer, [3])
    torch.testing.assert_close(run.export_model()[0].weight, (third + run.model[0].weight) / 2)


def test_a_frozen_batch_norm_keeps_its_statistics():
    run, optimizer = prepared(m.swa(steps=4), net=network(nn.BatchNorm1d(8).eval()))
    train(run, optimizer, range(4))
    run.model.eval()
    plain = run.export_model()
    same(plain[1].running_var, torch.ones(8))
    assert not torch.allclose(plain[2].running_var, run.model[2].running_var)


def test_statistics_are_measured_without_dropout_and_nothing_else_changes():
    net = network(nn.Dropout(0.5))
    state = rng_state()
    recompute_batch_norm_statistics(net, (x + 0 * torch.rand(1) for x, _ in BATCHES))
    same(rng_state(), state)
    outputs = net[0](INPUTS).view(4, 16, 8)
    torch.testing.assert_close(net[2].running_mean, outputs.mean((0, 1)))
    torch.testing.assert_close(net[2].running_var, outputs.var(1).mean(0))
    assert all(layer.training for layer in net.modules())
    assert (net[2].momentum, int(net[2].num_batches_tracked)) == (0.1, 0)


def test_a_batch_that_fails_leaves_the_statistics_as_they_were():
    net = network()
    before = floats(net)
    with pytest.raises(ValueError, match="more than 1 value"):
        recompute_batch_norm_statistics(net, [INPUTS, INPUTS[:1]])
    same(floats(net), before)


def test_batches_are_needed_only_for_batch_norms():
    structlearn.prepare(nn.Linear(6, 3), m.swa(steps=4)).optimizer()
    with pytest.raises(ValueError, match=r"swa: it measures .* give prepare\(..., batches=loader\)"):
        structlearn.prepare(network(), m.swa(steps=4)).optimizer()


def test_mistakes_are_told():
    with pytest.raises(ValueError, match="each of swa, ema exports an average"):
        prepared(m.swa(steps=4), m.ema())
    with pytest.raises(ValueError, match="swa needs the option steps"):
        m.swa()
    with pytest.raises(ValueError, match="start: got 1"):
        m.swa(steps=4, start=1.0)
