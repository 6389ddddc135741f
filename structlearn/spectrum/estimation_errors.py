"""Errors of estimates where the population's covariance is known."""

from typing import NamedTuple

import numpy as np

from structlearn.spectrum.eigenvalue_checks import Values
from structlearn.spectrum.estimates import average_null_space
from structlearn.spectrum.sample_covariance import SampleCovariance


class EstimationErrors(NamedTuple):
    """Squared errors, each over the squared Frobenius norm of the population's covariance C."""

    matrix: float
    """The cleaned covariance against C. It is `oracle` plus the error of the sample's eigenvectors."""
    oracle: float
    """The estimates against the true variances along the sample's eigenvectors."""
    population: float
    """The sorted estimates against the eigenvalues of C."""


class PopulationCovariance:
    """The covariance of a population, (features, features)."""

    def __init__(self, covariance: Values) -> None:
        self.covariance = covariance
        self.eigenvalues = np.linalg.eigvalsh(covariance)[::-1]

    def oracle(self, sample: SampleCovariance) -> Values:
        """Return u'Cu for each eigenvector u of a sample: with these eigenvalues its matrix is nearest to C."""
        if sample.vectors is None:
            raise ValueError("the oracle needs the sample's eigenvectors; decompose it with vectors=True")
        turned = self.covariance[np.ix_(sample.live, sample.live)] @ sample.vectors
        return average_null_space((sample.vectors * turned).sum(0), sample)

    def errors(self, estimates: Values, sample: SampleCovariance) -> EstimationErrors:
        """Score estimates for the live features of a sample."""
        oracle, whole = self.oracle(sample), np.square(self.eigenvalues).sum()
        along = np.square(average_null_space(estimates, sample) - oracle).sum() / whole
        ordered = np.pad(np.sort(estimates)[::-1], (0, len(self.eigenvalues) - len(estimates)))
        apart = np.square(ordered - self.eigenvalues).sum() / whole
        return EstimationErrors(float(along + 1 - np.square(oracle).sum() / whole), float(along), float(apart))
