"""The report on a network's start."""

import copy
import json
import math

import pytest
import torch
from devices import DEVICE, ON_CUDA, rng_state
from torch import nn

from structlearn import models
from structlearn.initialisation import initialise, report, scale_residuals
from structlearn.models.base import Residual
from structlearn.sparse import sparsify


@pytest.fixture(autouse=True)
def _seeded():
    with torch.random.fork_rng(devices=[DEVICE] if ON_CUDA else []):
        torch.manual_seed(0)
        yield


def perceptron(layers, width=200, **options):
    return models.build("mlp", (50,), 10, widths=[width] * layers, **options)


def test_numbers_are_those_of_a_network_that_is_known():
    network = nn.Sequential(*(nn.Linear(2, 2, bias=False) for _ in range(3)))
    for layer, factor in zip(network, (1.0, 2.0, 3.0), strict=True):
        layer.weight.data = factor * torch.eye(2)
    found = report(network, torch.tensor([[1.0, 0.0], [1.0, 1.0]]))
    assert [row.q for row in found.layers] == pytest.approx([0.75, 3, 27])
    assert [row.chi for row in found.layers] == pytest.approx([4, 9, math.nan], nan_ok=True)
    assert [row.correlation for row in found.layers] == pytest.approx([0.5**0.5] * 3)
    assert [row.gradient / found.layers[0].gradient for row in found.layers] == pytest.approx([1, 1 / 2, 1 / 3])
    assert (found.growth, found.warnings) == (pytest.approx(4), ())


@pytest.mark.parametrize(("activation", "chi", "words"), [("tanh", 1.18, "explode"), ("sigmoid", 0.15, "vanish")])
def test_a_poor_start_is_warned_of_and_the_edge_is_not(activation, chi, words):
    network, inputs = perceptron(41, activation=activation), torch.randn(64, 50)
    found = report(network, inputs)
    assert found.growth ** (1 / 40) == pytest.approx(chi, rel=0.05)
    assert f"warning: gradients {words}" in str(found)
    assert "warning: gradients" not in str(report(initialise(network, "edge", inputs), inputs))


@pytest.mark.parametrize("scale", ["stable", "decreasing"])
def test_scaled_branches_are_no_sign_of_exploding_gradients(scale):
    blocks = [Residual(nn.Sequential(nn.ReLU(), nn.Linear(64, 64)), nn.Identity(), nn.Identity()) for _ in range(128)]
    network, inputs = (
        initialise(nn.Sequential(nn.Linear(50, 64), *blocks, nn.Linear(64, 10)), "he"),
        torch.randn(32, 50),
    )
    assert "gradients explode" in str(report(network, inputs))
    assert 1 < report(scale_residuals(network, scale), inputs).growth < 20
    with pytest.raises(ValueError, match="several places"):
        scale_residuals(nn.Sequential(*blocks[:1] * 4), scale)


def test_a_position_embedding_makes_no_layer_of_the_network_around_it():
    network = perceptron(3)
    network.position = nn.Parameter(torch.randn(1, 50))
    found = report(network, torch.randn(32, 50))
    assert (found.layers[-1].name, found.warnings) == ("head", ())
    with pytest.raises(ValueError, match="give a batch with samples"):
        report(network, torch.randn(0, 50))


def test_the_gradient_is_that_of_the_weights_that_are_kept():
    network, inputs = nn.Sequential(nn.Linear(200, 100)), torch.randn(64, 200)
    whole = report(network, inputs).layers[0].gradient
    sparsify(network, torch.optim.SGD(network.parameters()), "random", share=0.96, example=inputs)
    assert report(network, inputs).layers[0].gradient / whole == pytest.approx(0.2, rel=0.15)


def test_other_warnings():
    inputs = torch.randn(16, 50)
    assert "values vanish" in str(report(initialise(perceptron(6), "normal"), inputs))
    assert "all inputs look alike" in str(report(perceptron(6, activation="sigmoid"), inputs))
    (text,) = report(perceptron(2), inputs * math.inf).warnings
    assert text.startswith("values are not finite from the layer features.1 on")
    dead = perceptron(2)
    dead.features[1].bias.data.fill_(-100)
    found = report(dead, inputs)
    assert "the gradient is 0 or not finite in features.1 and 2 more" in str(found)
    json.dumps(found.as_dict(), allow_nan=False)


def test_where_layers_are_normalised_their_scale_hardly_matters():
    inputs = torch.randn(32, 50)
    found = report(initialise(perceptron(6, batch_norm=True), "normal"), inputs)
    assert (found.normalised, found.warnings) == (True, ())
    assert "6 of 6 hidden layers are normalised" in str(found)
    assert "no initialisation fixes that" in str(report(perceptron(60, 64, batch_norm=True), inputs))


@pytest.mark.parametrize("mode", [torch.enable_grad, torch.no_grad, torch.inference_mode])
def test_nothing_changes(mode):
    network, inputs = perceptron(2, batch_norm=True, dropout=0.5).eval(), torch.randn(8, 50)
    network.features[1].requires_grad_(False)
    state, chance = copy.deepcopy(network.state_dict()), rng_state()
    with mode():
        assert not report(network, inputs).warnings
    torch.testing.assert_close(network.state_dict(), state, rtol=0, atol=0)
    torch.testing.assert_close(rng_state(), chance)
    assert all(each.grad is None for each in network.parameters())
    assert not any(each.training or each._forward_hooks for each in network.modules())
    assert not network.features[1].weight.requires_grad


def test_an_activation_in_place_changes_no_number():
    network, inputs = nn.Sequential(nn.Linear(4, 9), nn.ReLU(), nn.Linear(9, 2)), torch.randn(5, 3, 4)
    expected = report(network, inputs).as_dict()
    network[1].inplace = True
    assert report(network, inputs).as_dict() == expected


@pytest.mark.parametrize(
    ("network", "batch", "names"),
    [
        (
            models.build("lstm", (5,), 7), torch.arange(10).view(2, 5) % 7,
            ["features.0", "features.1.lstm", "features.2.lstm", "head"],
        ),
        (
            nn.TransformerEncoderLayer(8, 2, 16, batch_first=True), {"src": torch.randn(3, 5, 8)},
            ["self_attn", "linear1", "linear2"],
        ),
        (nn.Sequential(*[nn.Linear(3, 3)] * 2), torch.randn(1, 3), ["0", "0"]),
        (nn.utils.parametrizations.weight_norm(nn.Linear(32, 32)), torch.randn(2, 32), [""]),
    ],
)  # fmt: skip
def test_any_module_is_measured(network, batch, names):
    found = report(network, batch)
    assert [row.name for row in found.layers] == names
    assert all(row.q > 0 and row.gradient > 0 and row.backward > 0 for row in found.layers)
    assert not found.warnings


def test_a_network_without_layers_is_refused():
    with pytest.raises(ValueError, match="calls no layer"):
        report(nn.Tanh(), torch.ones(2, 2))
