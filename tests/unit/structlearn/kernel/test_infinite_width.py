"""The kernel of infinitely wide perceptrons, against closed forms and drawn networks."""

from math import pi, sqrt

import pytest
import torch
from devices import DEVICE
from torch import nn

from structlearn import models
from structlearn.initialisation import edge_of_chaos
from structlearn.initialisation.depth_correlation import correlation_gaps
from structlearn.kernel import empirical_kernel, infinite_kernel, ntk_perceptron
from structlearn.kernel.infinite_width import DualActivation

X = torch.randn(5, 10, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
HARD = torch.cat([X, X[:1], -X[:1], 2 * X[:1], X[:1] + 0.01 * X[1:2], 1e-3 * X[2:3], 0 * X[:1]])
"""With samples that are equal, opposite, parallel, nearly equal, tiny and zero."""


def error(found, wanted):
    return float((found - wanted).norm() / wanted.norm())


def agree(kernels, wanted):
    """Whether the mean of drawn kernels is within three of its standard errors, and these within 10 %."""
    allowed = 3 * (kernels.var(0).sum() / len(kernels)).sqrt() / wanted.norm()
    return error(kernels.mean(0), wanted) < allowed < 0.1


def drawn(build, draws):
    torch.manual_seed(0)
    return torch.stack([empirical_kernel(build().to(DEVICE), X) for _ in range(draws)])


@pytest.mark.parametrize("layers", [1, 2, 4, 50])
def test_relu_has_2_l_times_the_mean_square_on_the_diagonal(layers):
    kernel = infinite_kernel(X, widths=[1] * (layers - 1))
    torch.testing.assert_close(kernel.diagonal(), 2 * layers * X.square().mean(1))


def test_drawn_networks_of_width_1000_and_4_layers_scatter_by_8_percent():
    kernels = drawn(lambda: ntk_perceptron(10, 1, widths=[1000] * 3), 20)
    ratios = kernels.diagonal(dim1=1, dim2=2) / (2 * 4 * X.cpu().square().mean(1))
    assert ratios.mean().item() == pytest.approx(0.99, abs=0.04)
    assert ratios.std().item() == pytest.approx(0.08, abs=0.025)
    assert agree(kernels, infinite_kernel(X, widths=[1000] * 3))


@pytest.mark.parametrize("parametrisation", ["ntk", "standard"])
@pytest.mark.parametrize("activation", [nn.ReLU(), nn.LeakyReLU(0.2)], ids=str)
def test_the_general_way_gives_the_closed_form_of_relu(activation, parametrisation, monkeypatch):
    options = {"widths": [8] * 4, "parametrisation": parametrisation}
    general = infinite_kernel(HARD, activation=nn.Sequential(activation), **options)
    monkeypatch.delattr(DualActivation, "_integrate_pairs")
    torch.testing.assert_close(general, infinite_kernel(HARD, activation=activation, **options), rtol=3e-4, atol=1e-7)


@pytest.mark.parametrize(("scale", "tolerance"), [(1e-4, 1e-6), (1, 1e-5), (10, 1e-4), (100, 3e-3)])
@pytest.mark.cpu("quadrature, to which infinite_kernel gives only CPU tensors")
def test_erf_has_the_closed_form_of_williams(scale, tolerance):
    covariance = scale * HARD @ HARD.T / 10
    q = covariance.diagonal()
    spread = (1 + 2 * q).outer(1 + 2 * q)
    products, slopes = DualActivation(torch.erf).means(q, q, covariance)
    assert error(products, 2 / pi * (2 * covariance / spread.sqrt()).asin()) < tolerance
    assert error(slopes, 4 / pi / (spread - 4 * covariance.square()).sqrt()) < tolerance
    torch.testing.assert_close(DualActivation(torch.erf).squares(q), products.diagonal())


@pytest.mark.parametrize(("c", "tolerance"), [(0.5, 1e-6), (0.95, 1e-2), (0.999, 1e-2), (1.0, 1e-6)])
@pytest.mark.cpu("quadrature, to which infinite_kernel gives only CPU tensors")
def test_kinks_beside_0(c, tolerance):
    """The mean of hardtanh's slopes is the probability that both values lie within 1."""
    u = (torch.arange(20000, dtype=torch.float64) + 0.5) / 10000 - 1
    inside = sum(sign * torch.special.ndtr((sign - c * u) / sqrt(1 - c**2)) for sign in (1, -1))
    wanted = 2 * (inside * (-u.square() / 2).exp()).mean().item() / sqrt(2 * pi)
    one = torch.ones(1, dtype=torch.float64)
    assert DualActivation(nn.Hardtanh()).means(one, one, c * one[None])[1].item() == pytest.approx(
        wanted, rel=tolerance
    )


@pytest.mark.cpu("quadrature, to which infinite_kernel gives only CPU tensors")
def test_correlations_on_the_edge_are_those_of_the_mean_field():
    edge, pairs = edge_of_chaos(torch.tanh), DualActivation(torch.tanh)
    q, covariance = torch.tensor([edge.q], dtype=torch.float64), torch.zeros(1, 1, dtype=torch.float64)
    for gap in correlation_gaps(torch.tanh, edge, 10):
        covariance = edge.weight**2 * pairs.means(q, q, covariance)[0] + edge.bias**2
        assert 1 - covariance.item() / edge.q == pytest.approx(gap, rel=1e-4)


@pytest.mark.parametrize(
    "activation", [pytest.param(torch.tanh, id="tanh"), "elu", "maxmin", nn.Hardtanh(), nn.PReLU()], ids=str
)
def test_wide_networks_have_the_infinite_kernel(activation):
    options = {"widths": [400, 300], "activation": activation, "weight": [1.0, 1.5, 0.8], "bias": [0.5, 0.0, 0.3]}
    kernels = drawn(lambda: ntk_perceptron(10, 3, **options), 24)
    assert agree(kernels, infinite_kernel(X, **options))


def test_the_standard_parametrisation_is_that_of_torch_and_of_the_built_in_perceptron():
    def torchs():
        return nn.Sequential(nn.Linear(10, 300), nn.Tanh(), nn.Linear(300, 200), nn.Tanh(), nn.Linear(200, 2))

    options = {"widths": [300, 200], "parametrisation": "standard"}
    biases = [(3 * fan_in) ** -0.5 for fan_in in (10, 300, 200)]
    wanted = infinite_kernel(X, activation="tanh", weight=3**-0.5, bias=biases, **options)
    assert agree(drawn(torchs, 40), wanted)
    wanted = infinite_kernel(X, weight=[2**0.5, 2**0.5, 3**-0.5], **options)
    assert agree(drawn(lambda: models.build("mlp", (10,), 2, widths=[300, 200]), 80), wanted)


def test_only_the_standard_kernel_grows_with_the_width():
    def ratio(parametrisation):
        narrow, wide = (infinite_kernel(X, widths=[each] * 2, parametrisation=parametrisation) for each in (1000, 4000))
        return float(wide.trace() / narrow.trace())

    assert (ratio("ntk"), ratio("standard")) == pytest.approx((1, 4), rel=0.02)


@pytest.mark.parametrize("activation", ["relu", "elu"])
def test_two_sets_give_a_block_of_the_joint_kernel(activation):
    options = {"widths": [1, 1], "activation": activation, "bias": 0.1}
    torch.testing.assert_close(infinite_kernel(HARD[:3], HARD[3:], **options), infinite_kernel(HARD, **options)[:3, 3:])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"widths": 3}, "widths must be a list"),
        ({"widths": [0]}, "each width must be a whole number"),
        ({"parametrisation": "torch"}, "use one of: ntk, standard"),
        ({"activation": "rleu"}, "did you mean 'relu'"),
        ({"activation": torch.sign}, "the activation jumps"),
        ({"weight": [1, 1, 1]}, "one for each of the 2 layers"),
        ({"weight": 0}, "weight must be above 0"),
        ({"bias": -1}, "bias must be at least 0"),
        ({"others": X[:, :3]}, "10 values a sample, and others 3"),
        ({"activation": "tanh", "weight": 100}, "normalise the inputs"),
        ({"weight": 1e100}, "too large for float64"),
    ],
)
def test_bad_input_is_refused(options, message):
    with pytest.raises(ValueError, match=message):
        infinite_kernel(X, **{"widths": [4]} | options)


def test_a_kernel_that_would_take_gigabytes_is_refused():
    with pytest.raises(ValueError, match="at most 16,777,216 are allowed; take fewer samples"):
        infinite_kernel(torch.ones(4097, 1), widths=[4])
