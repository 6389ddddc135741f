"""The estimators against limits, the published formula, and populations that are known."""

from decimal import Decimal, localcontext
from math import pi, sqrt

import numpy as np
import pytest
import torch
from devices import DEVICE, rng_state

from structlearn import spectrum
from structlearn.spectrum import denoising, shrinkage
from structlearn.spectrum.denoising import draw_population_spectrum, draw_sample_spectrum
from structlearn.spectrum.estimates import clean_eigenvalues
from structlearn.spectrum.estimation_errors import PopulationCovariance
from structlearn.spectrum.sample_covariance import decompose_covariance

LEVELS = np.repeat([10.0, 3.0, 1.0], [40, 40, 20])
FORMULAS = ["analytical", "invariant"]


def normal(count, variances, seed=0):
    return np.random.default_rng(seed).standard_normal((count, len(variances))) * np.sqrt(variances)


def rotation(p, seed=9):
    return np.linalg.qr(normal(p, np.ones(p), seed))[0]


def drawn(variances, n, draws=20):
    return [decompose_covariance(normal(n, variances, seed), centre=False, vectors=True) for seed in range(draws)]


def test_the_extremes_of_the_identity_are_near_the_edges_of_marchenko_and_pastur():
    values = np.array([each.eigenvalues for each in drawn(np.ones(100), 200, 100)])
    assert values[:, -1].mean() == pytest.approx(0.096, abs=0.004)
    assert values[:, 0].mean() == pytest.approx(2.81, abs=0.05)
    assert (1 - sqrt(0.5)) ** 2 < values[:, -1].mean() < values[:, 0].mean() < (1 + sqrt(0.5)) ** 2


def test_the_share_of_the_squared_error_that_is_removed():
    truth, samples = PopulationCovariance(np.diag(LEVELS)), drawn(LEVELS, 200, 100)

    def removed(estimator):
        errors = [
            [truth.errors(values, each).matrix for values in (estimator(each), each.eigenvalues)] for each in samples
        ]
        return 1 - np.divide(*np.mean(errors, 0))

    assert removed(truth.oracle) == pytest.approx(0.61, abs=0.01)
    assert removed(lambda each: clean_eigenvalues(each, "analytical")) == pytest.approx(0.59, abs=0.01)
    assert removed(lambda each: clean_eigenvalues(each, "invariant")) == pytest.approx(0.57, abs=0.01)
    # The step for correlation matrices, although the mean eigenvalue is 5.4
    assert removed(lambda each: spectrum.invariant(each.eigenvalues, 200, step=0.1)) == pytest.approx(0.29, abs=0.03)
    assert removed(lambda each: clean_eigenvalues(each, "autoencoder")) > 0.45


@pytest.mark.parametrize(
    ("estimator", "n"), [*((name, n) for name in FORMULAS for n in (50, 200)), ("autoencoder", 200)]
)
def test_the_identity_is_found(estimator, n):
    for sample in drawn(np.ones(100), n, 5):
        assert (
            np.square(clean_eigenvalues(sample, estimator) - 1).mean() < 0.1 * np.square(sample.eigenvalues - 1).mean()
        )


@pytest.mark.parametrize("n", [40, 300])
def test_analytical_is_the_published_formula_for_either_shape(n):
    p, h = 100, n ** (-1 / 3)
    every = drawn(LEVELS, n, 1)[0].eigenvalues
    own, c = every[:n], p / n
    x = (own[:, None] - own) / (h * own)
    density = (3 / (4 * sqrt(5)) * np.maximum(1 - x**2 / 5, 0) / (h * own)).mean(1)
    logarithm = np.log(np.abs((sqrt(5) - x) / (sqrt(5) + x)))
    hilbert = ((-3 / (10 * pi) * x + 3 / (4 * sqrt(5) * pi) * (1 - x**2 / 5) * logarithm) / (h * own)).mean(1)
    if p <= n:
        wanted = own / ((pi * c * own * density) ** 2 + (1 - c - pi * c * own * hilbert) ** 2)
    else:
        logarithm = np.log((1 + sqrt(5) * h) / (1 - sqrt(5) * h))
        at_zero = (0.3 / h**2 + 3 / (4 * sqrt(5) * h) * (1 - 0.2 / h**2) * logarithm) * np.mean(1 / own) / pi
        wanted = [*1 / (pi**2 * own * (density**2 + hilbert**2)), *[1 / (pi * (c - 1) * at_zero)] * (p - n)]
    assert spectrum.analytical(every, n) == pytest.approx(wanted, rel=1e-7)


def test_invariant_is_its_formula_in_a_loop():
    own = drawn(LEVELS, 200, 1)[0].eigenvalues
    wanted = []
    for i, value in enumerate(own):
        z = value - 1j * own.mean() / 10
        wanted.append(value / abs(1 - 0.5 + 0.5 * z * (1 / (z - np.delete(own, i))).sum() / 100) ** 2)
    assert spectrum.invariant(own, 200) == pytest.approx(np.array(wanted) * own.sum() / sum(wanted))


@pytest.mark.parametrize("t", [0.0, 0.3, 1.5, -9.99, 10.0, -1e3, 1e6, 1e15])
def test_the_hilbert_transform_has_its_digits_far_from_the_kernel(t):
    with localcontext(prec=100):
        x = Decimal(t)
        exact = x + (1 - x * x) * abs((1 + x) / (1 - x)).ln() / 2
    assert shrinkage._hilbert_transform(np.array([t, 1.0, -1.0])) == pytest.approx(
        [float(exact), 1, -1], rel=1e-12, abs=0
    )


def test_analytical_is_near_the_oracle_over_eleven_orders_of_magnitude():
    variances = np.geomspace(1, 1e-11, 100)
    (sample,) = drawn(variances, 400, 1)
    ratios = clean_eigenvalues(sample, "analytical") / PopulationCovariance(np.diag(variances)).oracle(sample)
    assert 0.7 < ratios.min() < ratios.max() < 1.4


@pytest.mark.parametrize(
    ("estimator", "count"), [*((name, n) for name in FORMULAS for n in (40, 201)), ("autoencoder", 201)]
)
def test_rotation_scale_and_shift_of_the_samples_go_into_the_covariance(estimator, count):
    x, turn = normal(count, LEVELS), rotation(100)
    found = spectrum.covariance(x, estimator)
    for scale in (1e-30, 1e30):
        moved = spectrum.covariance((x @ turn + 5) * scale, estimator) / scale**2
        np.testing.assert_allclose(moved, turn.T @ found @ turn, atol=1e-4)
    assert np.linalg.eigvalsh(found) == pytest.approx(np.sort(spectrum.estimate(x, estimator).eigenvalues))


@pytest.mark.parametrize("estimator", spectrum.ESTIMATORS)
def test_dead_and_dependent_features_add_zeros_and_change_nothing_else(estimator):
    x = normal(201, LEVELS)
    wide = np.column_stack([np.zeros(201), x @ rotation(130)[:100] + 3, np.full(201, 0.1)]).astype(np.float32)
    found = spectrum.estimate(wide, estimator)
    assert (found.dead, found.rank, found.warnings) == (2, 100, ())
    assert found.eigenvalues[:100] == pytest.approx(spectrum.estimate(x, estimator).eigenvalues, rel=1e-3)
    assert found.eigenvalues[100:].tolist() == [0] * 32
    assert not spectrum.covariance(wide, estimator)[[0, -1]].any()


@pytest.mark.parametrize("estimator", spectrum.ESTIMATORS)
def test_equal_samples_have_no_variance(estimator):
    found = spectrum.estimate(np.full((20, 3), 0.1), estimator)
    assert (found.eigenvalues.tolist(), found.dead) == ([0, 0, 0], 3)
    assert "all samples are the same" in found.warnings[0]
    assert not spectrum.covariance(np.ones((20, 3)), estimator).any()


def test_errors_are_those_of_the_matrices():
    root = np.sqrt(LEVELS)[:, None] * rotation(100)
    truth, x = PopulationCovariance(root.T @ root), normal(50, np.ones(100)) @ root
    sample, whole = decompose_covariance(x, vectors=True), np.square(LEVELS).sum()
    values = clean_eigenvalues(sample, "analytical")
    errors = truth.errors(values, sample)
    assert errors.matrix == pytest.approx(np.square(spectrum.covariance(x) - truth.covariance).sum() / whole)
    assert errors.population == pytest.approx(np.square(np.sort(values) - LEVELS[::-1]).sum() / whole)
    assert errors.matrix - errors.oracle == pytest.approx(truth.errors(truth.oracle(sample), sample).matrix)


@pytest.mark.parametrize("n", [4, 30])
def test_simulated_spectra_have_the_moments_of_a_wishart_matrix(n):
    variances, chance = np.array([5.0, 3, 2, 1, 1, 0.5]), np.random.default_rng(0)
    values = np.array([draw_sample_spectrum(variances, n, chance) for _ in range(3000)])
    assert values.sum(1).mean() == pytest.approx(variances.sum(), rel=0.02)
    squares = (1 + 1 / n) * np.square(variances).sum() + variances.sum() ** 2 / n
    assert np.square(values).sum(1).mean() == pytest.approx(squares, rel=0.05)


def test_the_autoencoder_comes_near_populations_that_it_has_not_seen():
    chance, errors = np.random.default_rng(1), []
    for truth in [draw_population_spectrum(100, chance) for _ in range(50)]:
        own = draw_sample_spectrum(truth, 200, chance)
        found = spectrum.autoencoder(own, 200)
        assert found.sum() == pytest.approx(own.sum())
        assert (np.diff(found) <= 0).all()
        errors.append(np.square([found - truth, own - truth]).sum(1) / np.square(truth).sum())
    assert np.divide(*np.mean(errors, 0)) < 0.3


def test_the_autoencoder_follows_its_seed_alone_in_any_mode(monkeypatch):
    monkeypatch.setattr(denoising, "NUM_TRAINING_SPECTRA", 64)
    monkeypatch.setattr(denoising, "TRAINING_STEPS", 20)
    monkeypatch.setattr(denoising, "_train_autoencoder", denoising._train_autoencoder.__wrapped__)
    own, state = draw_sample_spectrum(np.ones(20), 12, np.random.default_rng(0)), rng_state()
    own = np.pad(own, (0, 8))
    first = spectrum.autoencoder(own, 12)
    assert (first > 0).all()
    with torch.inference_mode(), torch.autocast(DEVICE.type):
        assert spectrum.autoencoder(own, 12).tolist() == first.tolist()
    assert spectrum.autoencoder(own, 12, seed=1).tolist() != first.tolist()
    torch.testing.assert_close(rng_state(), state)


@pytest.mark.parametrize(
    ("x", "told"),
    [
        (normal(101, LEVELS), "about as many samples"),
        (normal(300, LEVELS) * np.random.default_rng(0).lognormal(0, 1, (300, 1)), "a few samples have most"),
        (np.tile(normal(20, LEVELS), (2, 1)), "span 19 directions where 39"),
    ],
)
def test_what_the_estimators_are_not_made_for_is_told(x, told):
    (warning,) = spectrum.estimate(x).warnings
    assert told in warning


@pytest.mark.parametrize("estimator", [spectrum.analytical, spectrum.invariant, spectrum.autoencoder])
@pytest.mark.parametrize(
    ("values", "n", "told"),
    [
        ([1, 2], 20, "largest first"),
        ([2, -1], 20, "below 0"),
        ([2, np.nan], 20, "finite"),
        ([], 20, "one row"),
        (np.eye(2), 20, "one row"),
        ([2, 1], 11, "12 degrees of freedom"),
        ([2, 1], 20.5, "whole number"),
        ([1] * 30, 20, "n = 20 allows 20"),
    ],
)
def test_bad_eigenvalues_are_refused(estimator, values, n, told):
    with pytest.raises(ValueError, match=told):
        estimator(values, n)


def test_the_autoencoder_refuses_what_would_take_minutes():
    with pytest.raises(ValueError, match="p = 600 and n = 1,000; take the estimator analytical"):
        spectrum.autoencoder(np.ones(600), 1000)
