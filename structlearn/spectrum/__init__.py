"""Covariance eigenvalues, corrected for the spread that a small sample adds to them.

- :func:`estimate` gives the spectrum of samples, and :func:`covariance` the whole matrix, by one of `ESTIMATORS`.
- :func:`activations` and :func:`gradients` draw such samples from any model, whose modules :func:`layers` lists.
- :func:`analytical`, :func:`invariant` and :func:`autoencoder` clean sample eigenvalues that are already known.
- :func:`hessian_eigenvalues` gives the largest eigenvalues of the Hessian of a loss.
"""

from structlearn.spectrum.denoising import autoencoder
from structlearn.spectrum.estimates import ESTIMATORS, Spectrum, covariance, estimate
from structlearn.spectrum.hessian import HessianSpectrum, hessian_eigenvalues
from structlearn.spectrum.model_features import activations, gradients, layers
from structlearn.spectrum.shrinkage import analytical, invariant

__all__ = [
    "ESTIMATORS", "HessianSpectrum", "Spectrum", "activations", "analytical", "autoencoder", "covariance", "estimate",
    "gradients", "hessian_eigenvalues", "invariant", "layers",
]  # fmt: skip
