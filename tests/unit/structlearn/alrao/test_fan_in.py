"""The cap on Alrao's rates takes each layer's true fan-in."""

import copy

import pytest
import torch
from torch import nn

import structlearn
from structlearn import alrao, methods
from structlearn.alrao.fan_in import find_fan_ins
from structlearn.torch_utils.transposed_linear import TransposedLinear

SHARE = 0.3


def capped_step(model, *, optimizer=None):
    """Take one step with random gradients and a huge rate. Return the gradients, the start, and the rates taken."""
    optimizer = optimizer or alrao.SGD(model, lr_min=1e6, lr_max=1e6, clip_units=SHARE)
    start = {name: each.detach().clone() for name, each in model.named_parameters()}
    gradients = {name: torch.randn_like(each) for name, each in start.items()}
    for name, parameter in model.named_parameters():
        parameter.grad = gradients[name].clone()
    optimizer.step()
    rates = {name: (start[name] - each).norm() / gradients[name].norm() for name, each in model.named_parameters()}
    return gradients, start, {name: rate.item() for name, rate in rates.items()}


def cap(weights, gradients, share=SHARE):
    """The formula, for matrices with a row for each output."""
    size, slope = (each.square().sum(1).mean().sqrt().item() for each in (weights, gradients))
    return share * max(size, 1) / weights.shape[1] ** 0.5 / slope


@pytest.mark.parametrize(
    ("task", "outputs", "reach"), [("classification", 3, 1), ("classification", 1000, 3), ("regression", 1000, 1)]
)
def test_an_output_of_a_head_is_a_logit(task, outputs, reach):
    model = alrao.Alrao(nn.Sequential(nn.Linear(4, 8), nn.Linear(8, outputs)), task=task)
    gradients, start, rates = capped_step(model)
    expected = reach * cap(start["model.1.weight"].view(-1, 8), gradients["model.1.weight"].view(-1, 8))
    assert [rates["model.1.weight"], rates["model.1.bias"]] == pytest.approx([expected] * 2, rel=1e-4)


@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU, nn.RNN])
@pytest.mark.parametrize("inputs", [2, 9])
def test_a_gate_adds_up_the_inputs_and_the_state(kind, inputs):
    gradients, start, rates = capped_step(kind(inputs, 5, bidirectional=True))
    for way in ("l0", "l0_reverse"):
        joined = (torch.cat([each[f"weight_ih_{way}"], each[f"weight_hh_{way}"]], 1) for each in (start, gradients))
        own = [rate for name, rate in rates.items() if name.endswith(way)]
        assert own == pytest.approx([cap(*joined)] * 4, rel=1e-4)


def test_a_cell_has_the_fan_in_of_its_layer():
    assert {fan_in.inputs for fan_in in find_fan_ins(nn.LSTMCell(3, 5)).values()} == {8}


def test_a_frozen_matrix_still_counts_among_a_gates_inputs():
    model = nn.LSTM(3, 5)
    model.weight_ih_l0.requires_grad_(requires_grad=False)
    gradients, _, rates = capped_step(model)
    slope = gradients["weight_hh_l0"].square().sum(1).mean().sqrt().item()
    assert rates["weight_hh_l0"] == pytest.approx(SHARE / 8**0.5 / slope, rel=1e-4)


@pytest.mark.parametrize("vocabulary", [20, 30_000])
@pytest.mark.parametrize("kind", [alrao.SGD, alrao.Adam])
def test_an_embedding_moves_equally_far_whatever_the_vocabulary(vocabulary, kind):
    model = nn.Embedding(vocabulary, 4)
    nn.init.constant_(model.weight, 2.0)
    optimizer = kind(model, lr_min=1e6, lr_max=1e6, clip_units=SHARE)
    model(torch.arange(vocabulary // 2)).sum().backward()
    optimizer.step()
    assert (2 - model.weight).max().item() == pytest.approx(2 * SHARE, rel=1e-3)


@pytest.mark.parametrize(
    "layer",
    [nn.Conv2d(4, 6, 3), nn.Conv2d(4, 6, 3, groups=2), nn.Conv1d(4, 4, 5, groups=4), nn.Conv3d(2, 3, 2, stride=2)],
    ids=["plain", "grouped", "depthwise", "strided"],
)
def test_an_output_of_a_convolution_is_a_filter(layer):
    gradients, start, rates = capped_step(copy.deepcopy(layer))
    assert rates["weight"] == pytest.approx(cap(start["weight"].flatten(1), gradients["weight"].flatten(1)), rel=1e-4)


@pytest.mark.parametrize(("kernel", "stride", "groups"), [(3, 1, 1), (4, 2, 1), (4, 2, 2), (2, 3, 1)])
def test_a_transposed_convolution_has_the_inputs_that_reach_an_output(kernel, stride, groups):
    layer = nn.ConvTranspose2d(4, 6, kernel, stride, groups=groups, bias=False)
    nn.init.ones_(layer.weight)
    assert find_fan_ins(layer)[layer.weight].inputs == layer(torch.ones(4, 8, 8)).max().item()


def test_a_tied_embedding_has_the_fan_in_of_the_output_layer():
    for order in (1, -1):
        layers = [nn.Embedding(9, 4), nn.Linear(4, 9)]
        layers[1].weight = layers[0].weight
        assert find_fan_ins(nn.Sequential(*layers[::order]))[layers[0].weight].inputs == 4


def test_the_inputs_of_gpt2s_layers_are_their_rows():
    transformers = pytest.importorskip("transformers")
    layer = transformers.pytorch_utils.Conv1D(7, 3)
    assert isinstance(layer, TransposedLinear)
    gradients, start, rates = capped_step(layer)
    assert rates["weight"] == pytest.approx(cap(start["weight"].T, gradients["weight"].T), rel=1e-4)


@pytest.mark.parametrize("method", [methods.alrao, methods.alrao_adam])
def test_a_users_loop_takes_the_fan_in_also_with_one_head_left(method):
    model = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 100))
    run = structlearn.prepare(model, method(lr_min=10.0, lr_max=10.0, clip_units=SHARE), example=torch.randn(2, 4))
    optimizer = run.optimizer()
    run.drop_heads()
    before = run.model.heads.weight.detach().clone()
    run.loss(run.model(10 * torch.randn(16, 4)), torch.arange(16)).backward()
    optimizer.step()
    step = (run.model.heads.weight - before)[0].square().sum(1).mean().sqrt().item()
    assert step == pytest.approx(2 * SHARE / 8**0.5, rel=1e-3)
