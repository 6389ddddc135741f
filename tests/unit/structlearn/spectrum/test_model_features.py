"""Activations and per-sample gradients, against closed forms and loops by hand."""

import copy

import pytest
import torch
from devices import DEVICE, ON_CUDA, rng_state
from torch import nn
from torch.nn.functional import cross_entropy, dropout, one_hot

from structlearn import models, spectrum


@pytest.fixture(autouse=True)
def _seeded():
    with torch.random.fork_rng(devices=[DEVICE] if ON_CUDA else []):
        torch.manual_seed(0)
        yield


def convolutions():
    layers = nn.Conv2d(1, 3, 3), nn.ReLU(inplace=True), nn.BatchNorm2d(3), nn.Dropout(), nn.Flatten(), nn.Linear(48, 4)
    return nn.Sequential(*layers), torch.randn(20, 1, 6, 6), torch.randint(4, (20,))


def text():
    return models.build("lstm", (5,), 7, hidden=4, embedding=3), torch.randint(7, (20, 5)), torch.randint(7, (20, 5))


def loss(answers, targets):
    return cross_entropy(answers.flatten(0, -2), targets.flatten())


def batches(x, y):
    return list(zip(x.split(8), y.split(8), strict=True))


def whole(rows):
    return torch.cat(list(rows))


@pytest.mark.parametrize("made", [convolutions, text])
def test_gradients_are_those_of_a_loop_by_hand(made):
    network, x, y = made()
    with torch.inference_mode():
        found = whole(spectrum.gradients(network, batches(x.clone(), y.clone()), loss=loss))
    network.eval()
    for place, row in enumerate(found):
        network.zero_grad()
        loss(network(x[place, None]), y[place, None]).backward()
        torch.testing.assert_close(row, torch.cat([each.grad.flatten() for each in network.parameters()]))
    assert len(found) == 20


def test_the_gradient_of_the_output_layer_is_error_times_input_and_has_the_rank_of_it():
    network, x, y = nn.Sequential(nn.Linear(5, 3), nn.Linear(3, 4)), torch.randn(99, 5), torch.randint(4, (99,))
    rows = spectrum.gradients(network, batches(x, y), "1")
    error = network(x).softmax(1) - one_hot(y)
    torch.testing.assert_close(
        whole(rows), torch.cat([(error[:, :, None] * network[0](x)[:, None]).flatten(1), error], 1)
    )
    assert spectrum.estimate(rows).rank == (4 - 1) * (3 + 1)  # the errors of a sample add up to 0


def test_frozen_parameters_are_left_out_and_pruned_or_unused_ones_are_dead():
    network, x, y = nn.Linear(5, 4), torch.randn(30, 5), torch.randint(4, (30,))
    network.weight.data[0, :2] = 0
    network.bias.requires_grad_(requires_grad=False)
    network.unused = nn.Parameter(torch.ones(3))
    found = [spectrum.estimate(spectrum.gradients(network, [(x, y)], sparse=each)) for each in (False, True)]
    assert [(len(each.sample), each.dead) for each in found] == [(23, 3), (23, 5)]


def test_activations_are_a_layers_outputs_before_they_are_changed_in_place():
    network, x, y = convolutions()
    maps = network[0](x)
    torch.testing.assert_close(whole(spectrum.activations(network, x.split(8), "0", flat=True)), maps.flatten(1))
    torch.testing.assert_close(whole(spectrum.activations(network, batches(x, y), "1")), maps.relu().mean((2, 3)))
    torch.testing.assert_close(whole(spectrum.activations(network, [x])), network.eval()(x))


def test_units_are_channels_of_a_convolution_and_the_last_axis_of_a_text():
    network, x, _ = text()
    found = whole(spectrum.activations(network, [x], "features.1.lstm"))
    torch.testing.assert_close(found, network.features[:2](x).mean(1))
    assert spectrum.layers(network, x)["features.1"] == ("Recurrent", 4, 20, 4 * 4 * (3 + 4 + 2))
    signal = nn.Sequential(nn.Conv1d(2, 3, 1), nn.Tanh())
    assert spectrum.layers(signal, torch.randn(4, 2, 9))["1"] == ("Tanh", 3, 27, 0)


class Patches(nn.Conv1d):
    def forward(self, x):
        return super().forward(x).mT


@pytest.mark.parametrize("norm_first", [True, False])
def test_units_of_a_transformer_are_on_the_last_axis_after_a_convolution_too(norm_first):
    block = nn.TransformerEncoderLayer(6, 2, 6, batch_first=True, norm_first=norm_first)
    found = spectrum.layers(nn.Sequential(Patches(2, 6, 1), block), torch.randn(4, 2, 9))
    assert {each.units for name, each in found.items() if name != "0"} == {6}


class Noisy(nn.Module):
    def forward(self, x):
        return dropout(x)


def test_the_network_is_left_as_it_was_and_each_pass_draws_the_same():
    network, x, y = convolutions()
    network.append(Noisy())
    before, state = copy.deepcopy(network.state_dict()), rng_state()
    for rows in (spectrum.activations(network, [x]), spectrum.gradients(network, [(x, y)], "5")):
        assert spectrum.estimate(rows, memory_gb=1e-6).sample == pytest.approx(spectrum.estimate(rows).sample)
    spectrum.layers(network, x)
    torch.testing.assert_close(rng_state(), state)
    assert all(torch.equal(value, before[name]) for name, value in network.state_dict().items())
    assert all(each.training and not each._forward_hooks for each in network.modules())
    assert all(each.grad is None and each.requires_grad for each in network.parameters())


def test_bad_input_is_refused():
    twice, x, y = nn.ReLU(), torch.randn(4, 3), torch.randint(3, (4,))
    network = nn.Sequential(nn.Linear(3, 3), twice, twice, nn.Flatten(0))
    for call, told in [
        (lambda: spectrum.activations(network, [x], "9"), "unknown layer '9'"),
        (lambda: spectrum.activations(network, [x], "1"), "called 2 times"),
        (lambda: spectrum.activations(network, [x], "3"), "no tensor with the batch first"),
        (lambda: spectrum.activations(network, [{"x": x}], "0"), "must be tensors"),
        (lambda: spectrum.activations(network, x, "0"), r"got one tensor .* inputs.split"),
        (lambda: spectrum.gradients(network, [(x, y)], "1"), "has no parameters"),
        (lambda: spectrum.gradients(network, [x]), r"pairs \(inputs, targets\)"),
        (lambda: spectrum.gradients(network, [(x, y[:2])]), "4 inputs and 2 targets"),
        (lambda: spectrum.gradients(network, [(x, y)], loss=lambda out, _: out), "one number"),
        (lambda: spectrum.gradients(network, [(x, y)], loss=lambda out, _: out.sum().detach()), "depends on"),
    ]:
        with pytest.raises(ValueError, match=told):
            whole(call())


@pytest.mark.device_ci
def test_the_callers_draws_between_blocks_are_its_own():
    rows = spectrum.activations(Noisy(), [torch.ones(2, 50)] * 2)
    torch.manual_seed(1)
    drawn = [torch.rand(1) for _ in rows] + [torch.rand(1)]
    torch.manual_seed(1)
    assert drawn == [torch.rand(1) for _ in range(3)]
    assert not torch.equal(*rows)
