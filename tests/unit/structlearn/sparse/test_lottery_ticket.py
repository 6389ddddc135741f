"""Lottery tickets in a loop by hand."""

import copy
import math

import pytest
import torch

import structlearn
from structlearn import methods as m
from structlearn import models
from structlearn.sparse import sparsify

X = torch.randn(32, 12, generator=torch.Generator().manual_seed(0))
Y = X[:, :4].argmax(1)


def network(**options):
    torch.manual_seed(0)
    return models.build("mlp", (12,), 4, widths=[24, 16], **options)


def train(run, optimizer, steps=6):
    for _ in range(steps):
        run.loss(run.model(X), Y).backward()
        optimizer.step()
        optimizer.zero_grad()


def alike(one, other):
    one, other = one.state_dict(), other.state_dict()
    return one.keys() == other.keys() and all(torch.equal(one[name], other[name]) for name in one)


def test_lenet_300_100_keeps_the_published_shares():
    torch.manual_seed(0)
    net = models.build("mlp", (784,), 10, widths=[300, 100])
    run = structlearn.prepare(net, m.ticket(rounds=15), example=torch.randn(2, 784))
    while run.next_level():
        pass
    assert sum(run.sparsifier.masks.sizes.values()) == 266_200
    kept = [round(100 * sum(level.kept.values()) / 266_200, 1) for level in run.sparsifier.levels]
    assert (len(kept), kept[0], kept[3], kept[7], kept[15]) == (16, 100, 51.3, 21.1, 3.6)
    assert run.sparsifier.levels[15].kept["head"] == round(1000 * 0.9**15)


@pytest.mark.parametrize(
    ("options", "rounds", "left"),
    [
        ({}, 11, 0.1),
        ({"share": 0.36}, 2, 0.64),
        ({"share": 0.99, "rounds": 2}, 2, 0.01),
        ({"rate": 0.5, "rounds": 3}, 3, 0.125),
        ({"share": 0.1}, 1, 0.9),
    ],
)
def test_two_keys_decide_the_third(options, rounds, left):
    rates = m.ticket(**options).rates()
    assert (len(rates), math.prod(1 - rate for rate in rates)) == (rounds, pytest.approx(left))


@pytest.mark.parametrize("scope", ["layer", "global"])
def test_a_level_keeps_the_largest_trained_weights_at_their_first_values(scope):
    first = network()
    run = structlearn.prepare(first, m.ticket(rate=0.4, rounds=2, scope=scope, remove_units=False), example=X)
    optimizer, masks = run.optimizer(torch.optim.SGD, lr=0.5), run.sparsifier.masks
    for level in (1, 2):
        train(run, optimizer)
        trained, before = {name: layer.weight.detach().abs() for name, layer in masks.layers.items()}, dict(masks.kept)
        assert run.next_level()
        least = {name: trained[name][mask].min() for name, mask in masks.kept.items()}
        for name, mask in masks.kept.items():
            assert not (mask & ~before[name]).any()
            assert trained[name][~mask].max() <= (least[name] if scope == "layer" else min(least.values()))
            assert torch.equal(masks.layers[name].weight, first.get_submodule(name).weight.cpu() * mask)
        if scope == "global":
            assert sum(int(mask.sum()) for mask in masks.kept.values()) == round(736 * 0.6**level)
    state = copy.deepcopy(run.model)
    assert not run.next_level()
    assert alike(run.model, state)


@pytest.mark.parametrize(
    "make",
    [
        lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9, weight_decay=0.01),
        lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9, dampening=0.5),
        lambda p: torch.optim.Adam(p, lr=0.01),
        lambda p: torch.optim.Adagrad(p, lr=0.1, initial_accumulator_value=0.3),
        torch.optim.NAdam,
    ],
)
def test_the_steps_after_a_reset_are_those_of_a_fresh_masked_network(make):
    first = network(batch_norm=False)
    run = structlearn.prepare(first, m.ticket(rate=0.7, rounds=2), example=X)
    optimizer = run.optimizer(make)
    for _ in range(2):
        train(run, optimizer)
        optimizer.param_groups[0]["lr"] /= 10
        run.next_level()
    assert sum(run.structure.widths.values()) < 40
    fresh = structlearn.prepare(first)
    other = make(fresh.model.parameters())
    sparsify(fresh.model, other, run.sparsifier.masks.whole, example=X, rescale=False)
    train(run, optimizer)
    train(fresh, other)
    assert alike(run.model, fresh.model)


def test_statistics_averages_and_alrao_start_again():
    run = structlearn.prepare(
        network(batch_norm=True), m.ticket(rounds=1, remove_units=False), m.alrao(), m.ema(), example=X
    )
    optimizer, first = run.optimizer(), copy.deepcopy(run.model)
    rates = optimizer.param_groups[0]["rates"].clone()
    train(run, optimizer)
    with torch.no_grad():
        optimizer._disable_units(torch.arange(len(rates)) == 3)
    run.next_level()
    assert all(torch.equal(each, first.get_buffer(name)) for name, each in run.model.named_buffers())
    assert torch.equal(optimizer.param_groups[0]["rates"], rates)
    assert not optimizer.lost
    assert alike(run.export_model(), run.model.best())


def test_later_levels_start_from_the_weights_of_the_step_that_is_rewound_to():
    run = structlearn.prepare(network(), m.ticket(rounds=2, rewind=3, remove_units=False), example=X)
    optimizer = run.optimizer()
    train(run, optimizer, 2)
    with pytest.raises(ValueError, match="rewind is 3 steps, but the first level has made 2"):
        run.next_level()
    train(run, optimizer, 1)
    third = copy.deepcopy(run.model)
    for _ in range(2):
        train(run, optimizer)
        run.next_level()
        assert torch.equal(run.model.head.weight, third.head.weight.cpu() * run.sparsifier.masks.kept["head"])
        assert torch.equal(run.model.head.bias, third.head.bias)


@pytest.mark.parametrize("beside", [(), (m.alrao(momentum=0.5), m.shade(), m.ema())])
def test_a_ticket_resumes_from_its_state_with_the_same_bits(beside):
    def made():
        run = structlearn.prepare(
            network(), m.ticket(rate=0.6, rounds=3, rewind=2, rescale=True), *beside, example=X, seed=1
        )
        return run, run.optimizer()

    whole, optimizer = made()
    for _ in range(2):
        train(whole, optimizer)
        whole.next_level()
    train(whole, optimizer, 2)
    resumed, other = made()
    resumed.load_state_dict(copy.deepcopy(whole.state_dict()))
    for run, each in ((whole, optimizer), (resumed, other)):
        train(run, each)
        assert run.next_level()
        train(run, each)
    assert sum(whole.structure.widths.values()) < 40
    assert alike(whole.export_model(), resumed.export_model())
    assert whole.sparsifier.levels == resumed.sparsifier.levels


def test_only_a_ticket_has_levels():
    with pytest.raises(ValueError, match="only a ticket has levels"):
        structlearn.prepare(network()).next_level()
