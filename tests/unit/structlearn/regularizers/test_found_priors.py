"""Found priors in variational inference: the divergence against closed forms and quadrature, training, plain data."""

import math

import numpy as np
import pytest
import torch
import yaml
from scipy import integrate, stats
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn.hpc.config.identity import compute_run_id, run_identity
from structlearn.hpc.config.loading import config_to_yaml, validate_config
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.priors import Dirac, Gaussian, Polynomial, prior_of
from structlearn.regularizers import Variational

SKEWED = Polynomial([3, 0.5, -1, 0.3, 2])


def student(w):
    return 3 * np.log1p(w**2 / 5)


def divergence(prior, mean, sigma, deviation, copies=1):
    """The mean over equal weights of KL, and of its slopes by mu and ln sigma."""
    net = nn.Sequential(nn.Linear(copies, 1, bias=False)).double()
    variational = Variational(net, strength=1.0, prior=prior, prior_deviation=deviation)
    with torch.no_grad():
        net[0].weight.fill_(mean)
        net[0].log_deviation.fill_(math.log(sigma))
    torch.manual_seed(0)
    net(torch.ones(1, copies).double())
    loss = variational.loss()
    loss.backward()
    return [loss.item() / copies, net[0].weight.grad.mean().item(), net[0].log_deviation.grad.mean().item()]


def by_quadrature(log_prior, mean, sigma):
    """The same, with the slopes from the Gaussian's score function."""

    def expect(score):
        def integrand(z):
            return -stats.norm.pdf(z) * score(z) * float(log_prior(mean + sigma * z))

        return integrate.quad(integrand, -10, 10, points=[-mean / sigma], epsabs=1e-11)[0]

    entropy = math.log(sigma * math.sqrt(2 * math.pi * math.e))
    return [expect(lambda _: 1) - entropy, expect(lambda z: z / sigma), expect(lambda z: z * z - 1) - 1]


def test_the_prior_of_l2_gives_the_closed_form_of_two_gaussians():
    mean, sigma, prior = 0.7, 0.3, 1.3
    expected = [
        0.5 * ((sigma**2 + mean**2) / prior**2 + math.log(prior**2 / sigma**2) - 1),
        mean / prior**2,
        sigma**2 / prior**2 - 1,
    ]
    assert divergence(prior_of(lambda mu: 392 * mu**2, Gaussian(0.01)), mean, sigma, prior) == pytest.approx(expected)


@pytest.mark.parametrize("mean", [-0.9, 0.0, 0.4])
def test_the_divergence_from_the_found_prior_is_the_penalty(mean):
    """Wolinski 2020, theorem 1: KL = r + ln kappa, at the variance that the prior was found for."""
    answer = prior_of(SKEWED, Gaussian(0.04))
    value, slope, _ = divergence(answer, mean, 0.2, answer.prior.variance**0.5)
    assert value == pytest.approx(SKEWED(mean) + answer.prior.log_kappa)
    assert slope == pytest.approx(0.5 - 2 * mean + 0.9 * mean**2 + 8 * mean**3)


@pytest.mark.parametrize("penalty", [SKEWED, Polynomial([0, 0, 1, 0, 0, 0, 0, 0, 0.1])], ids=repr)
def test_a_scaled_polynomial_prior_agrees_with_quadrature(penalty):
    prior = prior_of(penalty, Dirac()).prior
    ratio = prior.variance**0.5 / 0.6
    expected = by_quadrature(lambda w: prior.log_density(w * ratio) + math.log(ratio), -0.3, 0.5)
    assert divergence(prior, -0.3, 0.5, 0.6) == pytest.approx(expected, rel=1e-7)


@pytest.mark.parametrize(
    ("penalty", "posterior"),
    [(student, Dirac()), (lambda w: np.abs(w - 0.3) ** 1.5, Dirac()), (np.abs, Gaussian(0.01))],
    ids=["Student", "shifted", "candidate"],
)
def test_a_tabulated_prior_agrees_with_quadrature(penalty, posterior):
    prior = prior_of(penalty, posterior).prior
    table = prior.to_dict()
    w = np.linspace(-5, 5, 1001)
    np.testing.assert_allclose(np.interp(w, table["points"], table["log_density"]), prior.log_density(w), atol=3e-3)
    found = divergence(prior, 0.4, 0.5, prior.variance**0.5, copies=400_000)
    assert found == pytest.approx(by_quadrature(prior.log_density, 0.4, 0.5), abs=6e-3)  # 4 standard errors


@pytest.mark.parametrize(
    "table",
    [
        {"points": [-1, 0, 1], "log_density": [6, 7, 6]},
        {"points": [-1, 0, 1], "log_density": [-2000, 0, -2000]},
        prior_of(lambda w: 40 * np.abs(w), Dirac()),
    ],
    ids=["mostly tails", "steep", "found"],
)
def test_the_table_of_l1_is_the_laplace_prior(table):
    prior = Variational(nn.Sequential(nn.Linear(1, 1)), strength=1.0, prior=table).prior
    w = torch.linspace(-50, 50, 41).double()
    torch.testing.assert_close(prior(w), -math.sqrt(2) * w.abs() - math.log(2) / 2)
    found = divergence(table, 0.4, 0.5, 1.2, copies=400_000)
    assert found == pytest.approx(divergence("laplace", 0.4, 0.5, 1.2), abs=6e-3)


@pytest.mark.parametrize("penalty", [SKEWED, student], ids=["polynomial", "table"])
def test_prepare_trains_with_a_found_prior(penalty):
    torch.manual_seed(0)
    x = torch.randn(200, 4)
    y = (x[:, 0] > x[:, 1]).long()
    net = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))
    run = structlearn.prepare(net, m.variational(prior=prior_of(penalty, Dirac())), samples=len(x))
    optimizer, before = run.optimizer(torch.optim.Adam, lr=0.03), run.model[0].log_deviation.mean().item()
    for _ in range(80):
        optimizer.zero_grad()
        run.loss(run.model(x), y).backward()
        optimizer.step()
    assert (run.model.eval()(x).argmax(1) == y).float().mean() > 0.95
    assert run.model[0].log_deviation.mean() > before + 0.5  # the divergence widens the narrow start


def config_with(prior):
    return validate_config({"regularizers": [{"name": "variational", "prior": prior}]})


@pytest.mark.parametrize("penalty", [SKEWED, student], ids=["polynomial", "table"])
def test_a_configuration_holds_the_prior_as_plain_data(penalty):
    answer = prior_of(penalty, Dirac())
    config = config_with(yaml.safe_load(yaml.safe_dump(answer.to_dict())))
    assert config.regularizers[0] == m.variational(prior=answer)
    again = validate_config(yaml.safe_load(config_to_yaml(config)))
    assert compute_run_id(again) == compute_run_id(config) != compute_run_id(config_with("gaussian"))
    assert run_identity(config)["regularizers"][0]["prior"] == answer.to_dict()


@pytest.mark.parametrize(
    ("penalty", "posterior", "message"),
    [
        (lambda mu, _: mu**2, Gaussian(), "no prior was found: A depends on the variance"),
        (np.abs, Gaussian(0.01), "only a candidate.*give answer.prior"),
        (lambda norm: norm, Dirac(3), "groups of 3 weights"),
        (lambda w: np.log1p(w**2), Dirac(), "no finite variance"),
        (lambda w: np.where(np.abs(w) < 1, w**2, np.inf), Dirac(), "is 0 for some weights"),
    ],
)
def test_a_prior_that_cannot_be_used_is_refused(penalty, posterior, message):
    with np.errstate(all="ignore"):
        answer = prior_of(penalty, posterior)
    with pytest.raises(ValueError, match=f"(?s)variational: prior: .*{message}"):
        m.variational(prior=answer)


@pytest.mark.parametrize(
    ("prior", "message"),
    [
        ("cauchy", "gaussian, laplace"),
        ({"points": [0, 1, 2]}, "log_density"),
        ({"polynomial": [0, 1]}, "even degree"),
        ({"polynomial": [0, 0, -1]}, "above 0"),
        ({"polynomial": [0, "a", 1]}, "finite numbers"),
        ({"polynomial": [0, math.nan, 1]}, "finite numbers"),
        ({"points": [0, 1, 2], "log_density": [0, 1]}, "not 3 and 2"),
        ({"points": [0, 1, 1], "log_density": [0, 1, 0]}, "must increase"),
        ({"points": [0, 1, 2], "log_density": [0, 1, 1]}, "fall towards both ends"),
    ],
)
def test_bad_data_are_refused_by_their_key(prior, message):
    with pytest.raises(ConfigError, match=rf"regularizers\.0\.prior: got .*{message}"):
        config_with(prior)
