"""The highest learning rate at which a linearised network is stable under squared loss."""

from math import inf
from typing import Final, NamedTuple

from torch import Tensor, nn

from structlearn.arguments.checks import check_count, check_share
from structlearn.kernel.eigenmodes import MAX_ROWS, Eigenmodes, noise_factor
from structlearn.kernel.empirical import DEFAULT_BLOCK_BYTES, compute_kernel
from structlearn.kernel.input_checks import Values, as_finite_tensor, count_samples
from structlearn.kernel.matrixfree import largest_eigenvalue
from structlearn.kernel.per_sample_function import PerSampleFunction, Select
from structlearn.torch_utils.seeding import make_generator

_MIN_RELATIVE_CURVATURE: Final = 1e-12
"""Curvature, as a fraction of the largest, below which a mode counts as flat."""


class Ceiling(NamedTuple):
    """The highest stable learning rate, for two scalings of the loss."""

    rate: float
    """For half the squared residual, summed over the outputs and averaged over the batch."""
    mse_loss: float
    """For torch's ``mse_loss``, which is 2 / outputs times that loss."""


def ceiling(
    kernel: Values, *, batch_size: int | None = None, momentum: float = 0.0, population: int | None = None
) -> float:
    """Return the rate above which the expected loss of :func:`sgd_moments` grows without bound.

    For gradient descent with the momentum m it is 2 (1 + m) n / the largest eigenvalue. Under SGD, noise in two modes
    with the curvatures h and g adds up over time to 1 / (P / rate + Q) times its covariance, where::

        P = (1 - m) (h + g),   Q = (m (h - g)^2 - (1 - m)^2 h g) / (1 - m^2)

    Batches turn the second moments X of the weights into new noise N(X). So X stays bounded while P / rate + Q - N is
    positive, and 1 / rate is the largest eigenvalue of (N - Q) / P.

    Args:
        kernel: A full or a traced kernel. That of zeros has an infinite ceiling.
        batch_size: Samples in a batch; by default all, which is gradient descent.
        momentum: As in ``torch.optim.SGD``, without Nesterov's form.
        population: Number of training samples, if the kernel is that of a random part of them. The result is then an
            estimate.
    """
    check_share("momentum", momentum, zero=True)
    modes = Eigenmodes(kernel)
    if population is not None and check_count("population", population) < modes.samples:
        raise ValueError(f"population must be at least the kernel's {modes.samples} samples, got {population}")
    factor, top = noise_factor(batch_size, population or modes.samples), float(modes.curvatures[-1])
    if not top:
        return inf
    if not factor:
        return 2 * (1 + momentum) / top
    h = (modes.curvatures / top).clamp(min=_MIN_RELATIVE_CURVATURE)
    both, p = h.outer(h), (1 - momentum) * (h.unsqueeze(1) + h)
    q_over_p = (momentum * (h.unsqueeze(1) - h).square() - (1 - momentum) ** 2 * both) / ((1 - momentum**2) * p)
    scale = (both / p).sqrt()

    def product(given: Tensor) -> Tensor:
        moments = scale * given
        return modes.noise(moments, modes.own(moments)).mul_(scale).mul_(factor).sub_(q_over_p * given)

    return 1 / (top * largest_eigenvalue(product, h.sqrt().diag(), 1e-4))


def network_ceiling(
    network: nn.Module,
    inputs: Values,
    *,
    batch_size: int | None = None,
    momentum: float = 0.0,
    samples: int = 256,
    seed: int = 0,
    full: bool = False,
    select: Select | None = None,
    memory: int = DEFAULT_BLOCK_BYTES,
) -> Ceiling:
    """Estimate the :func:`ceiling` of a network on a training set, from the kernel of a random part of it.

    It is a limit, not the best rate: the noise of batches is large well below it. It is exact for a network that is
    linear in its parameters; for others it was a safe rate in ``experiments/reproductions/hayou/tangent_kernel``. It
    assumes:

    - Squared loss. Use ``mse_loss`` of the result for torch's ``mse_loss``, and for ``optimizer.lr`` of a regression.
      Cross-entropy is not covered.
    - Plain ``torch.optim.SGD``: no Nesterov momentum, weight decay or clipping. **A run's sgd has the momentum 0.9.**
      Momentum raises the ceiling of large batches, but lowers that of small ones.
    - Independent batches; shuffling by epoch changes little. Under ``sync``, the batch size is ``data.batch_size`` ×
      ranks × ``accumulate``.

    Args:
        network: As for :func:`empirical_kernel`.
        inputs: All training samples. Only the chosen ones are read, so they may be mapped from a file.
        batch_size: Samples in a batch; by default all.
        momentum: As in ``torch.optim.SGD``.
        samples: Most samples in the kernel.
        seed: Chooses them.
        full: Take the full kernel. That is slower; the traced one gives too high a rate where outputs are coupled.
        select: As for :func:`empirical_kernel`.
        memory: As for :func:`empirical_kernel`.
    """
    population = count_samples("inputs", inputs)
    noise_factor(batch_size, population)  # validate before the kernel, which may take minutes
    check_share("momentum", momentum, zero=True)
    indices = make_generator(seed, "probe").permutation(population)[: check_count("samples", samples)]
    chosen = as_finite_tensor("inputs", inputs[indices.tolist()])
    function = PerSampleFunction(network, chosen, select)
    outputs = function.outputs
    if len(chosen) > (most := MAX_ROWS // (outputs if full else 1)):
        advice = ", or leave out full=True" if full else ""
        raise ValueError(f"samples must be at most {most:,} for this kernel, got {samples:,}; take fewer{advice}")
    kernel = compute_kernel(function, [chosen], full=full, memory=memory)
    rate = ceiling(kernel, batch_size=batch_size, momentum=momentum, population=population)
    return Ceiling(rate, rate * outputs / 2)
