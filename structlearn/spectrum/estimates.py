"""The cleaned spectrum and the cleaned covariance of samples."""

from dataclasses import dataclass
from typing import Final

import numpy as np

from structlearn.arguments.checks import check_choice
from structlearn.spectrum.denoising import autoencoder
from structlearn.spectrum.eigenvalue_checks import Values, check_eigenvalues
from structlearn.spectrum.sample_covariance import Data, SampleCovariance, decompose_covariance
from structlearn.spectrum.shrinkage import analytical, invariant

ESTIMATORS: Final = {"analytical": "oracle", "invariant": "oracle", "autoencoder": "population", "sample": "sample"}
"""What each estimator aims at: the true variances u'Cu along the sample's eigenvectors u, or the eigenvalues of C."""
NEAR_SQUARE_RATIOS: Final = (0.8, 1.25)
"""Ratios p / n between which the smallest sample eigenvalues are too near 0 for the formula of the oracle."""
MIN_EFFECTIVE_FRACTION: Final = 0.25
"""Fraction of effective samples below which the user is warned. Gaussian samples have about a third or more."""


@dataclass(frozen=True, eq=False)
class Spectrum:
    """The eigenvalues of a covariance.

    Attributes:
        eigenvalues: The estimates, one for each feature, in the order of `sample`. Estimates of the oracle need not be
            sorted.
        sample: The eigenvalues of the sample covariance, the largest first.
        estimator: One of `ESTIMATORS`.
        samples: Number of samples.
        effective_samples: Number of equally far samples that would spread the variance as evenly as these do.
        dead: Number of features that are the same in all samples. Their eigenvalues are the last, and 0.
        warnings: Reasons why the estimates may be poor.
    """

    eigenvalues: Values
    sample: Values
    estimator: str
    samples: int
    effective_samples: float
    dead: int
    warnings: tuple[str, ...]

    @property
    def rank(self) -> int:
        """Number of sample eigenvalues above 0."""
        return int(np.count_nonzero(self.sample))


def estimate(
    data: Data, estimator: str = "analytical", *, centre: bool = True, seed: int = 0, memory_gb: float = 1.0
) -> Spectrum:
    """Estimate the eigenvalues of a covariance from independent samples.

    Features or samples must be at most 8,192. The values take 4 p n bytes. If they exceed `memory_gb`, they are
    computed again for each slice of the features, so the batches must be the same in each pass.

    Constant features get the eigenvalue 0, as do the remaining directions of linearly dependent features. So do
    eigenvalues of float32 samples below 1.4e-14 of their mean squared length: rescale features of very different sizes.

    Args:
        data: A matrix (samples, features), or blocks of its rows, such as :func:`activations` and :func:`gradients`.
        estimator: One of `ESTIMATORS`.
        centre: Subtract the samples' mean. Otherwise the mean is taken to be 0.
        seed: Seeds the training of the autoencoder.
        memory_gb: Memory for caching samples; larger data are read several times.

    Raises:
        ValueError: the estimator is unknown, or the samples are too few, too many, or no finite numbers.
    """
    check_choice("estimator", estimator, ESTIMATORS)
    sample = decompose_covariance(data, centre=centre, memory_gb=memory_gb)
    dead = len(sample.live) - len(sample.eigenvalues)
    found, own = (np.pad(each, (0, dead)) for each in (clean_eigenvalues(sample, estimator, seed), sample.eigenvalues))
    return Spectrum(
        found, own, estimator, sample.samples, sample.effective_samples, dead, _collect_warnings(sample, estimator)
    )


def covariance(
    data: Data, estimator: str = "analytical", *, centre: bool = True, seed: int = 0, memory_gb: float = 1.0
) -> Values:
    """Return the cleaned covariance (features, features): the sample's eigenvectors with the estimated eigenvalues.

    It takes up to 8,192 features. Arguments and errors are those of :func:`estimate`.
    """
    check_choice("estimator", estimator, ESTIMATORS)
    sample = decompose_covariance(data, centre=centre, vectors=True, memory_gb=memory_gb)
    assert sample.vectors is not None
    root = sample.vectors * np.sqrt(average_null_space(clean_eigenvalues(sample, estimator, seed), sample))
    matrix = np.zeros((len(sample.live),) * 2)
    matrix[np.ix_(sample.live, sample.live)] = root @ root.T
    return matrix


def clean_eigenvalues(sample: SampleCovariance, estimator: str, seed: int = 0) -> Values:
    """Return the estimates for the live features."""
    if estimator == "sample" or not sample.eigenvalues.size:
        return sample.eigenvalues
    if estimator == "autoencoder":
        return autoencoder(sample.eigenvalues, sample.n, seed=seed)
    return {"analytical": analytical, "invariant": invariant}[estimator](sample.eigenvalues, sample.n)


def average_null_space(values: Values, sample: SampleCovariance) -> Values:
    """Average per-eigenvector values over the sample's null space, whose basis is arbitrary."""
    null = sample.eigenvalues == 0
    return np.where(null, values[null].mean(), values) if null.any() else values


def _collect_warnings(sample: SampleCovariance, estimator: str) -> tuple[str, ...]:
    if not sample.eigenvalues.any():
        return ("all samples are the same, so every eigenvalue is 0",)
    found, (_, rank, p) = [], check_eigenvalues(sample.eigenvalues, sample.n)
    if sample.effective_samples < MIN_EFFECTIVE_FRACTION * sample.samples:
        found.append(
            f"a few samples have most of the variance: the {sample.samples:,} count as "
            f"{sample.effective_samples:,.0f}. The estimators assume light tails, and correct too little here"
        )
    if estimator == "sample":
        return tuple(found)
    if rank < sample.n < len(sample.eigenvalues):
        found.append(
            f"the samples span {rank:,} directions where {sample.n:,} were possible, so all others are taken to have "
            f"no variance. That is wrong if samples repeat or vanish"
        )
    elif ESTIMATORS[estimator] == "oracle" and NEAR_SQUARE_RATIOS[0] < p / sample.n < NEAR_SQUARE_RATIOS[1]:
        found.append(
            f"there are about as many samples ({sample.samples:,}) as directions ({p:,}), so the smallest estimates "
            f"are too low; take twice as many samples"
        )
    return tuple(found)
