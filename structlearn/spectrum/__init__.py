"""Covariance eigenvalues, corrected for the spread that a small sample adds to them.

- :func:`estimate` gives the spectrum of samples, and :func:`covariance` the whole matrix, by one of `ESTIMATORS`.
- :func:`activations` and :func:`gradients` draw such samples from any model, whose modules :func:`layers` lists.
- :func:`analytical`, :func:`invariant` and :func:`autoencoder` clean sample eigenvalues that are already known.
- :func:`hessian_eigenvalues` gives the largest eigenvalues of the Hessian of a loss.

If all true eigenvalues are 1, those of n samples with p features range from (1 - √(p/n))² to (1 + √(p/n))². There are
two things to estimate. The *population* eigenvalues are those of the true covariance C. The *oracle* is the true
variance u'Cu along each eigenvector u of the sample. Use the oracle if you use these eigenvectors, for example to
whiten or to precondition.

| estimator | estimates | keeps the trace |
|---|---|---|
| :func:`analytical` | the oracle | not exactly |
| :func:`invariant` | the oracle | yes |
| :func:`autoencoder` | the population eigenvalues | yes |
| "sample" | nothing: no correction | yes |

The estimates are poor in these cases (see ``experiments/reproductions/hayou/eigenvalues``):

- Heavy tails, as in gradients. The estimates stay near the sample's, and only more samples help. There is a warning.
- Fewer samples than features. Much of the variance outside the samples' span is missed; with repeated samples, all.
- Far more features than samples. The leading estimates of a flat spectrum stay too high.
- About as many samples as features. The smallest estimates of the oracle are too low. There is a warning.
- The autoencoder on spectra unlike those of its training: power laws, a few levels, uniform or log-normal spreads,
  and spikes. It can then be worse than no correction.

Example:
    >>> import torch
    >>> from torch import nn
    >>> from structlearn import spectrum
    >>> x, y = torch.randn(200, 100), torch.randint(10, (200,))  # all true eigenvalues are 1
    >>> found = spectrum.estimate(x)
    >>> bool(found.sample.max() > 2.5), bool(found.eigenvalues.max() < 1.5)
    (True, True)
    >>> model = nn.Sequential(nn.Linear(100, 16), nn.ReLU(), nn.Linear(16, 10))
    >>> batches = list(zip(x.split(50), y.split(50)))  # or a DataLoader
    >>> len(spectrum.estimate(spectrum.activations(model, batches, "1"), "invariant").eigenvalues)
    16
    >>> spectrum.estimate(spectrum.gradients(model, batches), centre=False).rank  # the empirical Fisher matrix
    200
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
