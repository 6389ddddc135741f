"""An estimator of the population's eigenvalues: a denoising autoencoder, trained on simulated spectra.

The idea is that of Hayou 2017a. The network, its populations and its loss are ours. The simulation draws
populations of many shapes, and the sample eigenvalues that normal samples of them have.
"""

from functools import lru_cache
from itertools import pairwise
from typing import Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn.functional import linear, silu

from structlearn.spectrum.eigenvalue_checks import Values, check_eigenvalues
from structlearn.torch_utils.seeding import make_generator

MAX_FEATURES: Final = 2048
MAX_WORK: Final = 512**3
"""Limit on p min(p, n)^2, which is proportional to the time to simulate a spectrum."""
NUM_TRAINING_SPECTRA: Final = 2048
TRAINING_STEPS: Final = 1500
BATCH_SIZE: Final = 64
HIDDEN_WIDTHS: Final = (64, 32, 64)
_LOG_EPS: Final = 1e-12
"""Added to the normalized eigenvalues before their logarithm is taken."""


def autoencoder(eigenvalues: npt.ArrayLike, n: int, *, seed: int = 0) -> Values:
    """Return estimates of the population's eigenvalues, the largest first. Their sum is the sample's.

    A network is trained for each p, n and seed, and the last few are kept. torch's random state does not change.
    It takes up to 512 features, or 2,048 if p n² ≤ 512³. On one core, training takes seconds for 100 features, and
    about a minute for 512.

    Args:
        eigenvalues: All p eigenvalues of a sample covariance, the largest first.
        n: Its degrees of freedom.
        seed: Seeds the simulated spectra and the training.

    Raises:
        ValueError: see :func:`check_eigenvalues` and :func:`check_size`.
    """
    values, rank, p = check_eigenvalues(eigenvalues, n)
    found = np.zeros_like(values)
    if rank:
        check_size(p, n)
        with torch.inference_mode(mode=False), torch.autocast("cpu", enabled=False):
            logs = _train_autoencoder(p, n, seed)(_normalized_logs(values[None, :rank], p)).detach()
        shares = np.sort(logs[0].double().softmax(0).numpy())[::-1]
        found[:p] = shares * values.sum()
    return found


def check_size(p: int, n: int) -> None:
    """Raise ValueError if the training for p features and n degrees of freedom would take more than about a minute."""
    if p > MAX_FEATURES or p * min(p, n) ** 2 > MAX_WORK:
        raise ValueError(
            f"the autoencoder is trained for each size, and takes up to 512 features, or up to {MAX_FEATURES:,} with "
            f"p n^2 <= 512^3; got p = {p:,} and n = {n:,}; take the estimator analytical, or fewer features"
        )


class _Autoencoder:
    """Maps the logarithms of sample eigenvalues to those of the population's, both normalized to mean 1 first.

    For each eigenvalue the decoder outputs a value, and a gate on the sample's own logarithm. Without this skip
    connection, estimates from many samples are worse than the sample eigenvalues themselves.
    """

    def __init__(self, inputs: Tensor, p: int, rng: np.random.Generator) -> None:
        rank = inputs.shape[1]
        self._mean, self._deviation = inputs.mean(0), inputs.std(0) + 0.1
        self._own = torch.from_numpy(np.arange(p).clip(max=rank - 1))
        self.parameters = []
        for fan_in, fan_out in pairwise((rank, *HIDDEN_WIDTHS, 2 * p)):
            weight = rng.normal(0, fan_in**-0.5, (fan_out, fan_in))
            self.parameters += [_to_float_tensor(each).requires_grad_() for each in (weight, np.zeros(fan_out))]
        self.parameters[-2].detach().zero_()

    def __call__(self, inputs: Tensor) -> Tensor:
        *layers, last = zip(self.parameters[::2], self.parameters[1::2], strict=True)
        code = (inputs - self._mean) / self._deviation
        for layer in layers:
            code = silu(linear(code, *layer))
        value, share = linear(code, *last).chunk(2, 1)
        logs = value + share.sigmoid() * inputs[:, self._own]
        return logs.log_softmax(1) + float(np.log(len(self._own)))


@lru_cache(maxsize=16)
@torch.enable_grad()
def _train_autoencoder(p: int, n: int, seed: int) -> _Autoencoder:
    rng = make_generator(seed, "spectrum", 0, p, n)
    truths = np.stack([draw_population_spectrum(p, rng) for _ in range(NUM_TRAINING_SPECTRA)])
    inputs, targets = (
        _normalized_logs(np.stack([draw_sample_spectrum(each, n, rng) for each in truths]), p),
        _normalized_logs(truths, p),
    )
    network = _Autoencoder(inputs, p, rng)
    optimizer = torch.optim.Adam(network.parameters, fused=True)
    for step, chosen in enumerate(
        torch.from_numpy(rng.integers(NUM_TRAINING_SPECTRA, size=(TRAINING_STEPS, BATCH_SIZE)))
    ):
        optimizer.param_groups[0]["lr"] = 0.01 * min((step + 1) / 50, 1 - step / TRAINING_STEPS)
        optimizer.zero_grad()
        _spectrum_loss(network(inputs[chosen]), targets[chosen]).backward()
        optimizer.step()
    return network


def _spectrum_loss(found: Tensor, wanted: Tensor) -> Tensor:
    """Return the relative error of the eigenvalues, which the largest dominate, plus an L1 term on their logarithms."""
    truth = wanted.exp()
    relative: Tensor = (found.exp() - truth).norm(dim=1) / truth.norm(dim=1)
    return relative.mean() + 0.25 * (found - wanted).abs().mean()


def _normalized_logs(spectra: Values, p: int) -> Tensor:
    return _to_float_tensor(np.log(spectra / spectra.sum(1, keepdims=True) * p + _LOG_EPS))


def _to_float_tensor(values: Values) -> Tensor:
    return torch.from_numpy(values).float()


def draw_population_spectrum(p: int, chance: np.random.Generator) -> Values:
    """Draw p eigenvalues of mean 1, the largest first.

    The shape is one of four: a power law (exponent up to 2.5) with an exponential tail; two to four levels within a
    factor of 30; an even spread within that factor; log-normal. One in three also gets up to five spikes.
    """
    index = np.arange(1, p + 1)
    match chance.integers(4):
        case 0:
            values = index ** -chance.uniform(0, 2.5) * np.exp(-8 * chance.uniform() ** 2 * index / p)
        case 1:
            levels = chance.integers(2, 5)
            values = (30 ** chance.uniform(size=levels))[
                np.searchsorted(np.sort(chance.uniform(0, p, levels - 1)), index)
            ]
        case 2:
            values = np.linspace(30 ** chance.uniform(-0.2, 1), 1, p)
        case _:
            values = chance.lognormal(0, chance.uniform(0, 2), p)
    values = -np.sort(-values)
    if chance.integers(3) == 0:
        spikes = min(p, int(chance.integers(1, 6)))
        values[:spikes] *= 30 ** chance.uniform(size=spikes)
    return np.asarray(-np.sort(-values) / values.mean())


def draw_sample_spectrum(eigenvalues: Values, n: int, chance: np.random.Generator) -> Values:
    """Draw the min(p, n) largest sample eigenvalues of normal samples with n degrees of freedom, the largest first.

    Bartlett's triangular factor of a Wishart matrix stands for the samples, so the time does not grow with n beyond p.
    """
    p, rank = len(eigenvalues), min(len(eigenvalues), n)
    factor = np.tril(chance.standard_normal((p, rank)), -1)
    np.fill_diagonal(factor[:rank], np.sqrt(chance.chisquare(n - np.arange(rank))))
    factor *= np.sqrt(eigenvalues / n)[:, None]
    return np.asarray(np.linalg.eigvalsh(factor.T @ factor)[::-1].clip(0))
