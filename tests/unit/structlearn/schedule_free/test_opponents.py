"""`auto` lowers beta and its rate against an opponent, and only then."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.functional import softplus

import structlearn
from structlearn.schedule_free.step_control import OPPONENT_SHARE

CENTER = torch.tensor([1.0, -2.0])


def pair():
    torch.manual_seed(0)
    models = [nn.Sequential(nn.Linear(2, 32), nn.LeakyReLU(0.2), nn.Linear(32, 2)) for _ in range(2)]
    return models, [structlearn.optimizer(model) for model in models]


def step(loss, *optimizers):
    for optimizer in optimizers:
        optimizer.zero_grad()
    loss.mean().backward()
    for optimizer in optimizers:
        optimizer.step()


def play(models, optimizers, rounds, critic_steps=1, freezes=False):
    generator, critic = models
    for number in rounds:
        torch.manual_seed(number)
        fake, real = generator(torch.randn(32, 2)), CENTER + 0.5 * torch.randn(32, 2)
        for _ in range(critic_steps):
            step(softplus(-critic(real)) + softplus(critic(fake.detach())), optimizers[1])
        critic.requires_grad_(not freezes)
        step(softplus(-critic(fake)), optimizers[0])
        critic.requires_grad_()


@pytest.mark.parametrize("habit", [{}, {"critic_steps": 5}, {"freezes": True}])
def test_both_sides_of_a_gan_are_found_and_say_so_once(habit, caplog):
    models, optimizers = pair()
    play(models, optimizers, range(12), **habit)
    assert [optimizer.lead_share for optimizer in optimizers] == [OPPONENT_SHARE] * 2
    assert optimizers[0].scale == pytest.approx(0.015 / 10, rel=0.02)
    assert caplog.text.count("against each other") == 2


@pytest.mark.parametrize("plain", [0, 1])
def test_the_opponent_may_be_a_torch_optimizer(plain):
    models, optimizers = pair()
    models[plain] = nn.Linear(2, 2)
    optimizers[plain] = torch.optim.Adam(models[plain].parameters())
    play(models, optimizers, range(8))
    assert optimizers[1 - plain].lead_share == OPPONENT_SHARE


def test_a_gan_resumes_with_the_same_bits():
    models, optimizers = pair()
    play(models, optimizers, range(10))
    states = copy.deepcopy([part.state_dict() for part in (*models, *optimizers)])
    play(models, optimizers, range(10, 20))
    resumed, optimizers = pair()
    for part, state in zip((*resumed, *optimizers), states, strict=True):
        part.load_state_dict(state)
    play(resumed, optimizers, range(10, 20))
    torch.testing.assert_close(resumed[0].state_dict(), models[0].state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("loop", ["encoder and decoder", "skipped steps", "unrelated", "teacher", "stages"])
def test_other_pairs_of_optimizers_are_no_opponents(loop):
    (first, second), optimizers = pair()
    for number in range(80):
        inputs = torch.randn(8, 2)
        if loop == "unrelated" or (loop == "teacher" and number < 5):
            step(first(inputs).square(), optimizers[0])
            step(second(inputs).square(), optimizers[1])
        elif loop == "teacher":
            step((first(inputs) - second(inputs)).square(), optimizers[0])
        elif loop == "stages":
            step(second(first(inputs)).square(), optimizers[number // 13 % 2])
        else:
            skips = loop == "skipped steps" and number % 15 == 0
            step(second(first(inputs)).square(), *(optimizers[:1] if skips else optimizers))
    assert all(optimizer.lead_share < OPPONENT_SHARE for optimizer in optimizers)


@pytest.mark.parametrize("periods", [(1, 2), (2, 1)])
def test_an_optimizer_that_accumulates_for_longer_is_no_opponent(periods):
    (first, second), optimizers = pair()
    for number in range(1, 17):
        second(first(torch.randn(8, 2))).square().mean().backward()
        for optimizer, period in zip(optimizers, periods, strict=True):
            if number % period == 0:
                optimizer.step()
                optimizer.zero_grad()
    assert all(optimizer.lead_share < OPPONENT_SHARE for optimizer in optimizers)


@pytest.mark.parametrize("loop", ["peers", "frozen peers", "encoder and decoder"])
def test_models_that_cooperate_in_turns_are_no_opponents(loop):
    models, optimizers = pair()
    first, second = models
    hooks = len(first._forward_hooks)
    for number in range(20):
        inputs, turn = torch.randn(8, 2), number % 2
        models[turn].requires_grad_()
        models[1 - turn].requires_grad_(loop != "frozen peers")
        errors = first(inputs) - second(inputs) if "peers" in loop else second(first(inputs)) - inputs
        step(errors.square(), optimizers[turn])
    assert all(optimizer.lead_share < OPPONENT_SHARE for optimizer in optimizers)
    assert len(first._forward_hooks) == hooks


def test_a_gan_that_does_not_detach_its_samples_is_found():
    (generator, critic), optimizers = pair()
    for noise in torch.randn(8, 32, 2):
        step(softplus(-critic(CENTER + noise)) + softplus(critic(generator(noise))), optimizers[1])
        step(softplus(-critic(generator(noise))), optimizers[0])
    assert [optimizer.lead_share for optimizer in optimizers] == [OPPONENT_SHARE] * 2


def test_a_declaration_replaces_the_guess(caplog):
    models = [nn.Linear(2, 2), nn.Linear(2, 2)]
    optimizers = [structlearn.optimizer(model, structlearn.methods.auto(adversarial=False)) for model in models]
    play(models, optimizers, range(8))
    assert all(optimizer.lead_share < OPPONENT_SHARE for optimizer in optimizers)
    assert not caplog.text
