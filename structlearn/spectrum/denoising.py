"""An estimator of the population's eigenvalues: a denoising autoencoder, trained on simulated spectra.

The idea is that of Hayou 2017a. The network, its populations and its loss are ours.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING, Final

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import linear, silu

from structlearn.seeding import generator
from structlearn.spectrum.populations import population, sampled
from structlearn.spectrum.values import Values, checked

if TYPE_CHECKING:
    import numpy.typing as npt

MOST_FEATURES: Final = 2048
MOST_WORK: Final = 512**3
"""Limit on p min(p, n)^2, which is proportional to the time to simulate a spectrum."""
SPECTRA: Final = 2048
STEPS: Final = 1500
BATCH: Final = 64
HIDDEN: Final = (64, 32, 64)
_FLOOR: Final = 1e-12
"""Added to the normalized eigenvalues before their logarithm is taken."""


def autoencoder(eigenvalues: npt.ArrayLike, n: int, *, seed: int = 0) -> Values:
    """Return estimates of the population's eigenvalues, the largest first. Their sum is the sample's.

    A network is trained for each p, n and seed, and the last few are kept. torch's random state does not change.

    Args:
        eigenvalues: All p eigenvalues of a sample covariance, the largest first.
        n: Its degrees of freedom.
        seed: Seeds the simulated spectra and the training.

    Raises:
        ValueError: see :func:`check_eigenvalues` and :func:`check_size`.
    """
    values, rank, p = checked(eigenvalues, n)
    found = np.zeros_like(values)
    if rank:
        check_size(p, n)
        with torch.inference_mode(mode=False), torch.autocast("cpu", enabled=False):
            logs = _trained(p, n, seed)(_logs(values[None, :rank], p)).detach()
        shares = np.sort(logs[0].double().softmax(0).numpy())[::-1]
        found[:p] = shares * values.sum()
    return found


def check_size(p: int, n: int) -> None:
    """Raise ValueError if the training for p features and n degrees of freedom would take more than about a minute."""
    if p > MOST_FEATURES or p * min(p, n) ** 2 > MOST_WORK:
        raise ValueError(
            f"the autoencoder is trained for each size, and takes up to 512 features, or up to {MOST_FEATURES:,} with "
            f"p n^2 <= 512^3; got p = {p:,} and n = {n:,}; take the estimator analytical, or fewer features"
        )


class _Network:
    """Maps the logarithms of sample eigenvalues to those of the population's, both normalized to mean 1 first.

    For each eigenvalue the decoder outputs a value, and a gate on the sample's own logarithm. Without this skip
    connection, estimates from many samples are worse than the sample eigenvalues themselves.
    """

    def __init__(self, inputs: Tensor, p: int, chance: np.random.Generator) -> None:
        rank = inputs.shape[1]
        self._mean, self._deviation = inputs.mean(0), inputs.std(0) + 0.1
        self._own = torch.from_numpy(np.arange(p).clip(max=rank - 1))
        self.parameters = []
        for fan_in, fan_out in pairwise((rank, *HIDDEN, 2 * p)):
            weight = chance.normal(0, fan_in**-0.5, (fan_out, fan_in))
            self.parameters += [_tensor(each).requires_grad_() for each in (weight, np.zeros(fan_out))]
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
def _trained(p: int, n: int, seed: int) -> _Network:
    chance = generator(seed, "spectrum", 0, p, n)
    truths = np.stack([population(p, chance) for _ in range(SPECTRA)])
    inputs, targets = _logs(np.stack([sampled(each, n, chance) for each in truths]), p), _logs(truths, p)
    network = _Network(inputs, p, chance)
    optimizer = torch.optim.Adam(network.parameters, fused=True)
    for step, chosen in enumerate(torch.from_numpy(chance.integers(SPECTRA, size=(STEPS, BATCH)))):
        optimizer.param_groups[0]["lr"] = 0.01 * min((step + 1) / 50, 1 - step / STEPS)
        optimizer.zero_grad()
        _loss(network(inputs[chosen]), targets[chosen]).backward()
        optimizer.step()
    return network


def _loss(found: Tensor, wanted: Tensor) -> Tensor:
    """Return the relative error of the eigenvalues, which the largest dominate, plus an L1 term on their logarithms."""
    truth = wanted.exp()
    relative: Tensor = (found.exp() - truth).norm(dim=1) / truth.norm(dim=1)
    return relative.mean() + 0.25 * (found - wanted).abs().mean()


def _logs(spectra: Values, p: int) -> Tensor:
    return _tensor(np.log(spectra / spectra.sum(1, keepdims=True) * p + _FLOOR))


def _tensor(values: Values) -> Tensor:
    return torch.from_numpy(values).float()
