"""Our form of scaled layers for many outputs, beside the published one."""

import logging

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods, scala
from structlearn.scala import many_outputs

X = torch.linspace(-1, 1, 8 * 6).view(8, 6)


def network(outputs):
    torch.manual_seed(0)
    layers = [nn.Linear(6, 400), nn.BatchNorm1d(400), nn.ReLU(), nn.Linear(400, 64), nn.BatchNorm1d(64), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(64, outputs))


def prepared(outputs, method, **setting):
    run = structlearn.prepare(network(outputs), method, example=X, steps=100, **setting)
    return run, run.optimizer(torch.optim.SGD, lr=0.1)


def assert_same_state(first, second):
    torch.testing.assert_close(first.state_dict(), second.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("init_std", [None, 0.1])
def test_ten_outputs_change_no_bit(init_std):
    run, _ = prepared(10, methods.scalp(init_std=init_std))
    assert_same_state(run.model, scala.adopt(network(10), init_std=init_std or 1.0))
    assert run.pruner.max_pressure == 1


def test_the_published_form_stays_and_names_the_remedy(caplog):
    with caplog.at_level(logging.WARNING, "structlearn"):
        run, _ = prepared(1000, methods.scalp(init_std=1.0))
    assert sum("init_std: 0.1" in message for message in caplog.messages) == 1
    head = run.model[-1]
    torch.testing.assert_close(head.scale, scala.scaling("sqrt_log", 64, s2=1.0).float())
    assert head.weight.std().item() == pytest.approx(1, abs=0.02)
    assert run.pruner.max_pressure == 1


@pytest.mark.parametrize("outputs", [1000, 3000])
def test_with_many_outputs_a_layer_learns_like_a_plain_one_and_the_logits_start_small(outputs, caplog):
    run, _ = prepared(outputs, methods.scalp(init_std=None))
    assert not caplog.messages
    for layer, variance in ((run.model[3], 2), (run.model[-1], 0.01)):
        assert layer.scale.square().mean().item() == pytest.approx(1, rel=1e-5)  # the factor on SGD's rate
        assert layer.effective().square().sum(1).mean().item() == pytest.approx(variance, rel=0.05)
        k = torch.arange(len(layer.scale)) + 52.0
        torch.testing.assert_close(layer.scale / layer.scale[0], (k.sqrt() * k.log())[0] / (k.sqrt() * k.log()))
    assert run.pruner.max_pressure == pytest.approx(0.03)


def test_the_form_changes_gradually_and_a_smaller_init_std_holds():
    assert [many_outputs.sequence_shift(each) for each in (1, 11, 100, 1000, 10**5)] == [0, 0, 4, 50, 50]
    assert many_outputs.adapted_init_std(1.0, 100, fan_in=256, s2=1.0) == pytest.approx(0.25)
    assert many_outputs.adapted_init_std(0.01, 1000, fan_in=256, s2=1.0) == 0.01
    assert many_outputs.max_pressure(100) == pytest.approx(0.03**0.5)


def test_a_pretrained_model_keeps_the_published_scaling_without_a_warning(caplog):
    run, _ = prepared(1000, methods.scalp(init_std=None), trained=True)
    assert_same_state(run.model, scala.adopt(network(1000), keep_function=True))
    assert not caplog.messages


def test_a_new_order_keeps_the_function_and_the_flat_sequence():
    run, optimizer = prepared(1000, methods.scalp(init_std=0.1))
    run.model.eval()
    outputs, scale = run.model(X).detach(), run.model[-1].scale.clone()
    plan = run.pruner.plan()
    assert plan
    run.pruner.cut(plan, optimizer)
    torch.testing.assert_close(run.model(X), outputs, atol=1e-4, rtol=1e-4)
    torch.testing.assert_close(run.model[-1].scale, scale)


@pytest.mark.parametrize("saved_std", [1.0, 0.1])
def test_a_loaded_state_continues_in_its_own_form(saved_std):
    saved, _ = prepared(1000, methods.scalp(init_std=saved_std))
    run, _ = prepared(1000, methods.scalp(init_std=0.1))
    run.load_state_dict(saved.state_dict())
    for layer in (run.model[3], run.model[-1]):
        torch.testing.assert_close(layer.sigma().float(), layer.scale)
    assert run.pruner.max_pressure == saved.pruner.max_pressure


@pytest.mark.parametrize("order", [1, -1], ids=["model first", "optimizer first"])
def test_the_two_state_dicts_of_a_published_training_continue_in_its_form_or_warn(order, caplog):
    saved, _ = prepared(1000, methods.scalp(init_std=1.0))
    saved.pruner.cut(saved.pruner.plan(), saved.active_optimizer)
    run, optimizer = prepared(1000, methods.scalp(init_std=0.1))
    for target, source in [(run.model, saved.model), (optimizer, saved.active_optimizer)][::order]:
        target.load_state_dict(source.state_dict())
    torch.testing.assert_close(run.model.eval()(X), saved.model.eval()(X))
    is_model_first = order == 1
    assert run.pruner.max_pressure == 1
    assert ("were not adapted" in caplog.text) != is_model_first


def test_a_published_state_loads_before_there_is_an_optimizer():
    saved = structlearn.prepare(network(1000), methods.scala(init_std=1.0), example=X)
    run = structlearn.prepare(network(1000), methods.scala(init_std=None), example=X)
    run.load_state_dict(saved.state_dict())
    run.optimizer()
    torch.testing.assert_close(run.model[-1].sigma().float(), saved.model[-1].scale)


def test_no_unit_of_a_wide_layer_starts_below_the_threshold():
    model = nn.Sequential(nn.Linear(6, 4096), nn.BatchNorm1d(4096), nn.ReLU(), nn.Linear(4096, 1000))
    run = structlearn.prepare(model, methods.scalp(init_std=0.1), example=X)
    run.optimizer()
    assert not any(verdict.goes.any() for verdict in run.pruner.verdicts().values())


class WithFeatures(nn.Module):
    def __init__(self):
        super().__init__()
        self.features, self.head = nn.Sequential(nn.Linear(6, 512), nn.ReLU()), nn.Linear(512, 10)

    def forward(self, x):
        features = self.features(x)
        return self.head(features), features


def test_features_that_a_model_also_returns_are_not_its_outputs():
    assert not scala.adopt(WithFeatures(), adapt_to_outputs=True).head.adapts_to_outputs


@pytest.mark.parametrize(("outputs", "target", "factor"), [(10, None, 1), (1000, None, 0.1), (1000, {"flops": 0.5}, 1)])
def test_a_fixed_strength_is_weaker_with_many_outputs(outputs, target, factor):
    run, _ = prepared(outputs, methods.scalp(init_std=0.1, strength=0.5, target=target))
    pruner = run.pruner.method if target else run.pruner
    torch.testing.assert_close(pruner.penalty(), factor * 0.5 * pruner.unit_penalty().value())
