"""The neural tangent kernel, and what it says about training under squared loss.

- :func:`empirical_kernel` is the kernel of any network; :class:`MatrixFree` multiplies by it without storing it.
- :func:`infinite_kernel` is that of an infinitely wide perceptron; :func:`ntk_perceptron` builds a finite one.
- :func:`sgd_moments` gives the mean and the variance of SGD's path, :func:`linearised_run` a single path.
- :func:`ceiling` and :func:`network_ceiling` give the highest stable learning rate.
"""

from structlearn.kernel.empirical import empirical_kernel
from structlearn.kernel.infinite_width import infinite_kernel, ntk_perceptron
from structlearn.kernel.matrixfree import MatrixFree
from structlearn.kernel.max_stable_lr import Ceiling, ceiling, network_ceiling
from structlearn.kernel.sgd_dynamics import Moments, linearised_run, sgd_moments

__all__ = [
    "Ceiling", "MatrixFree", "Moments", "ceiling", "empirical_kernel", "infinite_kernel", "linearised_run",
    "network_ceiling", "ntk_perceptron", "sgd_moments",
]  # fmt: skip
