"""The edge of chaos against closed forms, and against numbers that were computed independently."""

import math

import pytest
import torch
from torch import nn
from torch.nn import functional

from structlearn.initialisation import MeanField, NoEdgeError, edge_of_chaos
from structlearn.initialisation.depth_correlation import correlation_gaps, gap_constant
from structlearn.models.activations import ACTIVATIONS, activation_gain, activation_layer


@pytest.mark.parametrize(
    ("name", "chi"), [("relu", 1.0), ("elu", 1.04), ("silu", 1.07), ("gelu", 1.07), ("tanh", 1.18), ("sigmoid", 0.15)]
)
def test_hes_start_keeps_the_variance_and_not_the_gradient(name, chi):
    field = MeanField(activation_layer(name))
    assert field.variance(1.0, activation_gain(name), 0.0) == pytest.approx(1, abs=1e-4)
    assert field.chi(1.0, activation_gain(name)) == pytest.approx(chi, abs=0.005)


def test_with_tanh_that_is_136_times_in_30_layers():
    assert MeanField(torch.tanh).chi(1.0, activation_gain("tanh")) ** 30 == pytest.approx(136, abs=1)


@pytest.mark.parametrize(
    ("activation", "square"),
    [
        (torch.relu, 2), (nn.ReLU(inplace=True), 2), (nn.LeakyReLU(0.2), 2 / 1.04), (nn.PReLU(), 2 / 1.0625),
        (torch.abs, 1), (nn.Identity(), 1), (activation_layer("maxmin"), 2),
    ],
)  # fmt: skip
def test_relu_and_its_like_have_their_edge_without_biases(activation, square):
    assert edge_of_chaos(activation) == pytest.approx((math.sqrt(square), 0, 1, 1))


@pytest.mark.parametrize(
    ("activation", "bias", "weight", "slope"),
    [
        (functional.silu, 0.1, 1.8201, 1.072), (functional.silu, 0.2, 1.6795, 1.099),
        (functional.silu, 0.3, 1.5756, 1.094), (functional.silu, 0.5, 1.4569, 1.046),
        (functional.gelu, 0.2, 1.5470, 1.095),
    ],
)  # fmt: skip
def test_an_unstable_edge_is_refused_and_the_nearest_stable_one_offered(activation, bias, weight, slope):
    with pytest.raises(NoEdgeError, match=r"no stable edge .* the nearest stable one is at bias=") as caught:
        edge_of_chaos(activation, bias)
    assert caught.value.unstable.weight == pytest.approx(weight, abs=1e-4)
    assert caught.value.unstable.slope == pytest.approx(slope, abs=1e-3)
    assert edge_of_chaos(activation, caught.value.nearest).slope < 1
    with pytest.raises(NoEdgeError):
        edge_of_chaos(activation, caught.value.nearest - 0.05)


@pytest.mark.parametrize(
    ("activation", "bias", "weight", "slope"),
    [(lambda x: x * x.sigmoid(), 1.0, 1.4025, 0.987), (nn.GELU(), 0.5, 1.3999, 0.986)],
)
def test_the_default_bias_is_the_least_usual_one_that_is_stable(activation, bias, weight, slope):
    edge = edge_of_chaos(activation)
    assert (edge.bias, round(edge.weight, 4), round(edge.slope, 3)) == (bias, weight, slope)


def test_tanh_is_stable_at_a_bias_of_a_fifth():
    edge = edge_of_chaos(torch.tanh)
    assert (edge.bias, round(edge.slope, 2)) == (0.2, 0.54)


def test_only_relu_and_its_like_go_without_biases_by_default():
    assert (edge_of_chaos(torch.sigmoid, 0).bias, edge_of_chaos(torch.sigmoid).bias) == (0, 0.2)


def test_an_activation_that_grows_quickly_is_integrated():
    assert MeanField(torch.exp).chi(2.0, 1.0) == pytest.approx(math.exp(4))


@pytest.mark.parametrize("name", sorted(ACTIVATIONS))
def test_every_activation_of_the_models_has_an_edge(name):
    edge, field = edge_of_chaos(activation_layer(name)), MeanField(activation_layer(name))
    assert field.variance(edge.q, edge.weight, edge.bias) == pytest.approx(edge.q)
    assert field.chi(edge.q, edge.weight) == pytest.approx(1)


@pytest.mark.parametrize("q", [0.01, 1.0, 300.0])
def test_kinks_are_found_wherever_they_are(q):
    field = MeanField(lambda x: x.clamp(-0.37, 0.37))
    assert field.chi(q, 1.0) == pytest.approx(math.erf(0.37 / math.sqrt(2 * q)), rel=1e-4)


def test_an_activation_that_waves_is_resolved():
    assert MeanField(torch.sin).chi(100.0, 1.0) == pytest.approx(0.5)


@pytest.mark.parametrize(
    ("activation", "bias", "nearest"),
    [(torch.relu, 0.2, 0.0), (torch.tanh, 0, 0.05), (functional.softplus, None, None)],
)
def test_it_is_said_where_there_is_no_edge(activation, bias, nearest):
    with pytest.raises(NoEdgeError, match="has no edge of chaos") as caught:
        edge_of_chaos(activation, bias)
    assert (caught.value.unstable, caught.value.nearest) == (None, nearest)


@pytest.mark.parametrize(
    ("activation", "bias", "words"),
    [
        (torch.tanh, -0.1, "bias must be at least 0"),
        (torch.tanh, math.nan, "bias must be at least 0"),
        (nn.Tanh, None, "must be a function or a module"),
        ("tanh", None, "must be a function or a module"),
        (torch.sqrt, None, "not finite at"),
        (nn.Hardshrink(0.7), None, r"jumps near -?0\.7"),
        (lambda x: x * 0 + 1, None, "is constant"),
        (lambda x: (x > 0).double(), None, "autograd can differentiate"),
        (nn.GLU(), None, "fails on a column of numbers"),
        (torch.sum, None, "a value for each one"),
    ],
)
def test_what_is_no_activation_is_refused(activation, bias, words):
    with pytest.raises(ValueError, match=words):
        edge_of_chaos(activation, bias)


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_the_edge_is_found_where_gradients_are_off(mode):
    with mode():
        edge = edge_of_chaos(nn.Tanh())
    assert edge == edge_of_chaos(torch.tanh)


def test_with_relu_two_inputs_become_alike_as_the_square_of_the_depth():
    found, c = correlation_gaps(torch.relu, edge_of_chaos(torch.relu), 2000), 0.0
    for gap in found[:50]:
        c = (math.sqrt(1 - c**2) + c * (math.pi - math.acos(c))) / math.pi
        assert gap == pytest.approx(1 - c, rel=1e-6)
    assert found[-1] * 2000**2 == pytest.approx(9 * math.pi**2 / 2, rel=0.02)


def test_with_tanh_they_become_alike_as_the_depth():
    edge = edge_of_chaos(torch.tanh, 0.2)
    assert gap_constant(torch.tanh, edge) == pytest.approx(7.08, abs=0.005)
    assert correlation_gaps(torch.tanh, edge, 2000)[-1] * 2000 == pytest.approx(7.13, abs=0.02)
