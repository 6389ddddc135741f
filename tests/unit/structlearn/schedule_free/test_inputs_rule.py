"""Rule 4 of `auto`: its rates, its warm-up and its steps, against their formulas."""

import copy
import math
import re
import textwrap

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn import schedule_free


def train(model, inputs, optimizer=None, steps=1, **options):
    optimizer = optimizer or structlearn.optimizer(model, m.auto(**{"rule": 4, **options}))
    for _ in range(steps):
        (model(inputs) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return optimizer


def rates(model, optimizer):
    return {name: optimizer.scale * optimizer.factors.get(each, 1.0) for name, each in model.named_parameters()}


def layers(*modules, std=0.08):
    torch.manual_seed(0)
    model = nn.Sequential(*modules)
    for weight in model.parameters():
        if weight.dim() > 1:
            nn.init.normal_(weight, std=std)
    return model


def test_each_matrix_has_the_rate_of_its_inputs_up_to_the_typical_weight():
    model = layers(nn.Conv1d(1, 20, 4), nn.Conv1d(20, 64, 5), nn.Flatten(), nn.Linear(64, 64))
    found = rates(model, train(model, torch.randn(64, 1, 8), pretrained=False))
    assert found.pop("0.weight") == pytest.approx(0.08, rel=0.05)
    assert found.pop("1.weight") == pytest.approx(0.2 / 10)
    assert found == pytest.approx(dict.fromkeys(found, 0.2 / 8))


def test_a_stack_of_matrices_has_the_typical_rate():
    model = layers(nn.Linear(64, 64), nn.Linear(64, 64))
    model.experts = nn.Parameter(0.08 * torch.randn(2, 30, 30))
    assert rates(model, train(model, torch.randn(64, 64)))["experts"] == pytest.approx(0.2 / 8)


@pytest.mark.parametrize(
    ("has_norm", "rows", "factor"), [(True, 48, 0.25), (True, 1000, 1), (False, 16, 0.5), (False, 100, 1)]
)
def test_small_batches_lower_the_rates_most_of_all_with_layer_normalization(has_norm, rows, factor):
    model = layers(nn.Linear(64, 256), nn.LayerNorm(256) if has_norm else nn.ReLU(), nn.Linear(256, 64))
    found = rates(model, train(model, torch.randn(rows, 64)))
    assert [found["0.weight"], found["0.bias"], found["2.weight"]] == pytest.approx(
        [factor * 0.2 / 8, factor * 0.2 / 8, factor * 0.2 / 16]
    )


@pytest.mark.parametrize(("width", "steps"), [(16, 58), (128, 114), (400, 250)])
def test_the_warm_up_grows_with_the_width(width, steps):
    model = layers(nn.Linear(width, width), nn.Linear(width, width), std=0.02)
    assert train(model, torch.randn(4, width)).param_groups[0]["warmup_steps"] == steps


@pytest.mark.parametrize("options", [{"pretrained": ["0"]}, {"pretrained": True}, {"adversarial": True}], ids=str)
def test_fine_tuning_and_opponents_have_the_rates_of_rule_3(options):
    found = []
    for rule in (3, 4):
        model = layers(nn.Linear(24, 48), nn.Linear(48, 16), nn.Linear(16, 3))
        optimizer = train(model, torch.randn(32, 24), rule=rule, **options)
        found.append((rates(model, optimizer), optimizer.param_groups[0]["warmup_steps"]))
    assert found[0] == found[1]


def test_a_small_batch_takes_the_documented_steps_on_both_axes():
    """Without noise, beta rises so far that the rate follows it."""
    model = layers(nn.Linear(6, 5, bias=False), std=0.3).double()
    model[0].unused = nn.Linear(6, 5).double()  # or the model would be a linear probe
    inputs = torch.randn(16, 6).double().cumsum(1)
    targets = torch.randn(16, 5).double()
    optimizer, weight = structlearn.optimizer(model, m.auto(rule=4, pretrained=False)), model[0].weight
    initial, settings, history, rate = weight.detach().clone(), [], [], 0.2 / math.sqrt(6)
    for step in range(1, 301):
        share = optimizer.lead_share
        settings.append((rate, 1 - share, optimizer.decay_of(weight, optimizer.param_groups[0])))
        (model(inputs) - targets).square().mean().backward()
        history.append((weight.detach().clone(), weight.grad.clone()))
        optimizer.step()
        optimizer.zero_grad()
        if step % (4 if step <= 200 else 16) == 0:
            rate = 0.2 / math.sqrt(6 * (1 + step / 1000)) * math.sqrt(min(optimizer.lead_share / 0.04, 1))

    def gradient_at(y):
        point, gradient = history.pop(0)
        torch.testing.assert_close(y, point)
        return gradient

    names = {"torch": torch}
    code = re.search(r"::\n\n(.*?)\n\n(?=\S)", schedule_free.__doc__, re.DOTALL)[1]
    exec(textwrap.dedent(code).replace("0.002)", "min(0.0004 / (1 - beta), 0.03))"), names)
    _, y = names["train"](initial, gradient_at, settings, 52)
    torch.testing.assert_close(y, weight)
    assert optimizer.lead_share < 0.04


@pytest.mark.parametrize(("begun", "given"), [(3, 4), (4, 3)])
def test_a_stored_state_keeps_its_rule(begun, given):
    model, resumed = (layers(nn.Linear(24, 48), nn.Tanh(), nn.Linear(48, 3)) for _ in range(2))
    inputs = torch.randn(32, 24)
    first = train(model, inputs, steps=9, rule=begun)
    second = structlearn.optimizer(resumed, m.auto(rule=given))
    resumed.load_state_dict(model.state_dict())
    second.load_state_dict(copy.deepcopy(first.state_dict()))
    train(model, inputs, first, steps=9)
    train(resumed, inputs, second, steps=9)
    torch.testing.assert_close(resumed.state_dict(), model.state_dict(), rtol=0, atol=0)
