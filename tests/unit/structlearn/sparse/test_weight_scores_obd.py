"""Optimal Brain Damage: its scores against whole matrices, and against the loss without a weight."""

import copy

import pytest
import torch
from devices import DEVICE, rng_state
from torch import nn
from torch.autograd.functional import hessian, jacobian
from torch.nn.functional import cross_entropy, l1_loss, mse_loss

import structlearn
from structlearn import methods as m
from structlearn.interfaces.process_group import Collectives
from structlearn.sparse import sparsify, weight_scores
from structlearn.sparse.prunable_layers import prunable_layers


def obd(net, batches, criterion, **options):
    return weight_scores.obd_scores(
        net, prunable_layers(net), batches, criterion, Collectives(DEVICE), seed=0, **options
    )


def case():
    torch.manual_seed(0)
    net = nn.Sequential(nn.Conv2d(1, 3, 2), nn.BatchNorm2d(3), nn.Tanh(), nn.Flatten(), nn.Linear(12, 4))
    return net, torch.randn(12, 1, 3, 3), torch.arange(12) % 4


def by_brute_force(net, x, y, criterion, name):
    """From the whole Jacobian of the answers, and the whole Hessian of the loss by them."""
    net = copy.deepcopy(net)
    net[1].track_running_stats = False
    weight, answers = net.get_submodule(name).weight.detach(), net(x).detach()
    slopes = jacobian(lambda w: torch.func.functional_call(net, {f"{name}.weight": w}, (x,)), weight)
    slopes = slopes.reshape(answers.numel(), -1)
    curvature = hessian(lambda a: criterion(a, y), answers).reshape(answers.numel(), -1)
    return (slopes.T @ curvature @ slopes).diagonal().view(weight.shape) * weight**2 / 2


@pytest.mark.parametrize("certain", [1, 10])
def test_scores_are_those_of_the_gauss_newton_matrix(certain):
    net, x, y = case()
    net[4].weight.data *= certain
    many, usual = obd(net, [(x, y)], cross_entropy, draws=1500), obd(net, [(x, y)], cross_entropy)
    for name in ("0", "4"):
        exact = by_brute_force(net, x, y, cross_entropy, name)
        torch.testing.assert_close(many[name], exact, rtol=0.2, atol=0)
        assert float(many[name].sum()) == pytest.approx(float(exact.sum()), rel=0.05)
        assert (usual[name] / exact.cpu() - 1).square().mean().sqrt() < 0.25


def test_at_the_minimum_of_a_quadratic_loss_a_score_is_what_the_loss_rises_without_the_weight():
    """With one sample in a batch and a diagonal curvature, random signs are exact."""
    torch.manual_seed(0)
    net, x = nn.Linear(4, 2), torch.randn(5, 4)
    y = net(x).detach()
    (found,) = obd(net, list(zip(x.split(1), y.split(1), strict=True)), mse_loss, draws=1).values()
    for place in range(8):
        without = copy.deepcopy(net)
        without.weight.data.view(-1)[place] = 0
        assert float(found.view(-1)[place]) == pytest.approx(mse_loss(without(x), y).item(), rel=1e-4)


def test_it_does_not_matter_who_has_which_batch_and_the_network_is_left_as_it_was():
    net, x, y = case()
    before, state = copy.deepcopy(net.state_dict()), rng_state()
    batches = [(x[:6], y[:6]), (x[6:], y[6:])]
    one, other = (obd(net, [each], cross_entropy, draws=50)["4"] for each in batches)
    torch.testing.assert_close(obd(net, batches, cross_entropy, draws=50)["4"], (one + other) / 2)
    torch.testing.assert_close(net.state_dict(), before, rtol=0, atol=0)
    torch.testing.assert_close(rng_state(), state)
    assert all(each.grad is None for each in net.parameters())


def test_it_prunes_a_large_weight_of_a_silent_input_where_magnitude_keeps_it():
    x = torch.randn(20, 2, generator=torch.Generator().manual_seed(0)) * torch.tensor([1e-3, 1.0])
    for score, kept in (("obd", [0.0, 1.0]), ("magnitude", [10.0, 0.0])):
        net = nn.Linear(2, 1)
        net.weight.data = torch.tensor([[10.0, 1.0]])
        options = {"batches": [(x, net(x).detach())], "criterion": mse_loss, "share": 0.5, "rescale": False}
        sparsify(net, torch.optim.SGD(net.parameters()), score, **options)
        assert net.weight.tolist() == [kept]


@pytest.mark.parametrize("more", [[], [m.alrao()], [m.scala()]], ids=["alone", "alrao", "scala"])
def test_it_is_a_method_with_rounds(more):
    net, x, y = case()
    run = structlearn.prepare(net, m.obd(share=0.5, rounds=2), *more, batches=[(x, y)], seed=0)
    assert sum(run.sparsifier.levels[0].kept.values()) == 30


def test_mistakes_are_reported():
    net, x, y = case()
    with pytest.raises(ValueError, match="obd scores weights by the loss of samples, and got none"):
        obd(net, [], cross_entropy)
    for linear in (l1_loss, lambda answers, _: answers.sum()):
        with pytest.raises(ValueError, match="this loss has none; take snip or magnitude"):
            obd(net, [(x, torch.zeros(12, 4))], linear)
    net.register_forward_hook(lambda _, __, answers: (answers,))
    with pytest.raises(ValueError, match="returns one tensor, got a tuple"):
        obd(net, [(x, y)], cross_entropy)
