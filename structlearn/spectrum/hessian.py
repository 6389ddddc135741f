"""The largest eigenvalues of the Hessian of a loss, from Hessian-vector products."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from structlearn.arguments.checks import check_count
from structlearn.spectrum.model_features import copy_for_gradients, pruned_weights
from structlearn.torch_utils.backend_precision import full_precision
from structlearn.torch_utils.restore_state import seed_generators
from structlearn.torch_utils.seeding import make_generator
from structlearn.torch_utils.unfused_kernels import twice_differentiable

type Array = npt.NDArray[np.float64]

_TOLERANCE: Final = 1e-4
"""Bound on each residual, relative to the scale of the Hessian. An eigenvalue's own error is usually far smaller."""
_MAX_ASYMMETRY: Final = 3e-3
_MAX_RESTARTS: Final = 100
_MIN_LANCZOS_VECTORS: Final = 20


class HessianSpectrum(NamedTuple):
    """The top of a Hessian's spectrum."""

    eigenvalues: Array
    """(k,), the largest first."""
    eigenvectors: Array
    """(k, parameters), of length 1, with the parameters in the order of `parameters()`."""
    products: int
    """Number of Hessian-vector products. Each was a pass over all batches."""


def hessian_eigenvalues(
    network: nn.Module,
    batches: Iterable[tuple[Any, Tensor]],
    k: int = 5,
    *,
    layer: str = "",
    loss: Callable[[Any, Tensor], Tensor] = cross_entropy,
    sparse: bool = False,
    seed: int = 0,
) -> HessianSpectrum:
    """Return the k largest eigenvalues of the Hessian of the mean loss, by scipy's restarted Lanczos method.

    The Hessian is never stored. It is that of a copy in evaluation mode, so the network and torch's random state stay
    as they are. Largest means most positive, not largest in magnitude.

    For the most negative eigenvalues, negate the loss. Results are accurate to about 1e-4 of the largest magnitude. An
    exactly repeated eigenvalue may be listed too few times. Products that are clearly not symmetric, as from some
    custom backward passes, are an error. The eigenvalues depend on the parametrization: scalings are not folded away.

    Each product is a double backward pass over all samples. The host holds the samples, max(20, 2k + 1) Lanczos vectors
    and k results, with 8 bytes per parameter.

    Args:
        network: Any module whose operations have second derivatives in torch.
        batches: Pairs of inputs and targets. Inputs are a tensor, a tuple of arguments or a dict of keywords. They are
            read once and kept, so that all products see the same samples.
        k: Number of eigenvalues.
        layer: A name of `named_modules`; "" is the network. Its parameters that require gradients count.
        loss: Returns the mean loss for the outputs and the targets of a batch. Batches count by their samples.
        sparse: Hold weights that are exactly 0 fixed: they are pruned, and not trained.
        seed: Seeds the start vector.

    Raises:
        ValueError: an argument is invalid, an operation has no second derivative, or the products are not finite.
        ArithmeticError: the method does not converge.

    Example:
        >>> import torch
        >>> from torch import nn
        >>> from structlearn.spectrum import hessian_eigenvalues
        >>> x = torch.tensor([[2.0, 0.0], [0.0, 1.0]])  # the Hessian of the mean squared error is 2 x'x / n
        >>> linear, batches = nn.Linear(2, 1, bias=False), [(x, torch.zeros(2, 1))]
        >>> hessian_eigenvalues(linear, batches, 2, loss=nn.functional.mse_loss).eigenvalues
        array([4., 1.])
    """
    check_count("k", k)
    product = _HessianProduct(network, batches, layer, loss, sparse=sparse)
    if k > product.size:
        raise ValueError(f"k must be at most the number of parameters, {product.size:,}, got {k:,}")
    if product.size <= max(2 * k + 1, _MIN_LANCZOS_VECTORS):  # Lanczos would span the whole space
        matrix = np.stack([product(each) for each in np.eye(product.size)])
        _check_symmetry(abs(matrix - matrix.T).max(), abs(matrix).max())
        values, vectors = np.linalg.eigh(matrix)
    else:
        values, vectors = _lanczos(product, k, make_generator(seed, "probe").standard_normal(product.size))
    top = np.argsort(-values)[:k]
    return HessianSpectrum(values[top], vectors.T[top], product.calls)


def _lanczos(product: Callable[[Array], Array], k: int, start: Array) -> tuple[Array, Array]:
    """Return the k largest eigenvalues, and their eigenvectors as columns."""
    from scipy.sparse.linalg import ArpackError, LinearOperator, eigsh

    once = product(start)
    if not once.any():
        return np.zeros(k), np.eye(len(start), k)
    twice = product(once / (length := float(np.linalg.norm(once))))
    scale = float(np.linalg.norm(twice))
    _check_symmetry(abs(float(start @ twice) - length), scale + length)  # v'H(Hv) = |Hv|^2
    # ARPACK's tolerance is relative to each eigenvalue, which those near 0 never meet in float32. So it gets the
    # Hessian in units of its own scale, plus the identity.
    shifted = LinearOperator((len(start),) * 2, lambda x: product(x.ravel()) / scale + x.ravel(), dtype=np.float64)
    try:
        values, vectors = eigsh(shifted, k, which="LA", v0=start, tol=_TOLERANCE, maxiter=_MAX_RESTARTS)
    except ArpackError as error:
        raise ArithmeticError(f"the eigenvalues were not found ({error}); ask for fewer, or use float64") from None
    return (values - 1) * scale, vectors


def _check_symmetry(difference: float, scale: float) -> None:
    """Raise ValueError if the products are not those of a symmetric matrix, where Lanczos would return nonsense."""
    if difference > _MAX_ASYMMETRY * scale:
        raise ValueError(
            "the second derivatives are not symmetric, so they are no Hessian; look for a gradient hook, or for a "
            "custom backward pass that cannot be differentiated"
        )


class _HessianProduct:
    """Multiplies a vector by the Hessian, with a double backward pass for each batch."""

    def __init__(
        self, network: nn.Module, batches: Iterable[Any], layer: str, loss: Callable[..., Tensor], *, sparse: bool
    ) -> None:
        kept = list(batches)
        for batch in kept:
            if not (isinstance(batch, tuple | list) and len(batch) == 2 and getattr(batch[1], "ndim", 0) > 0):
                raise ValueError(
                    f"a batch must be a pair of inputs and a tensor of targets, got {type(batch).__name__}; for one "
                    f"batch, give [(inputs, targets)]"
                )
        self._batches, self._loss = [batch for batch in kept if len(batch[1])], loss
        if not self._batches:
            raise ValueError("got no samples; give batches, such as [(inputs, targets)]")
        self._network, self._parameters = copy_for_gradients(network, layer)
        self._is_widened = any(each.dtype in {torch.float16, torch.bfloat16} for each in self._parameters)
        if self._is_widened:  # the rounding errors of 16 bits exceed the tolerance
            self._network.float()
        self._trained = ~pruned_weights(self._parameters).numpy() if sparse else 1.0
        self.size, self.calls = sum(each.numel() for each in self._parameters), 0

    def __call__(self, vector: Array) -> Array:
        self.calls += 1
        samples, parameters = sum(len(targets) for _, targets in self._batches), self._parameters
        with twice_differentiable(self._network), full_precision():
            seed_generators(self._network, 0)  # a model may draw in evaluation mode, too
            pieces = torch.from_numpy(vector * self._trained).split([each.numel() for each in parameters])
            direction = [piece.to(each).view(each.shape) for piece, each in zip(pieces, parameters, strict=True)]
            self._network.zero_grad()
            for inputs, targets in self._batches:
                self._accumulate(inputs, targets, direction, len(targets) / samples)
            found = [torch.zeros_like(each) if each.grad is None else each.grad.to_dense() for each in parameters]
            result = torch.cat([each.flatten().to("cpu", torch.float64) for each in found])
        if not result.isfinite().all():
            raise ValueError("the loss's second derivatives are not finite; check the weights and the samples")
        return np.asarray(result.numpy() * self._trained)

    def _accumulate(self, inputs: Any, targets: Tensor, direction: list[Tensor], weight: float) -> None:
        """Add a batch's product to the parameters' `grad`."""
        if isinstance(inputs, Mapping):
            outputs = self._network(**{key: self._copy(each) for key, each in inputs.items()})
        else:
            outputs = self._network(*map(self._copy, inputs if isinstance(inputs, tuple | list) else [inputs]))
        value = self._loss(outputs, self._copy(targets))
        if not isinstance(value, Tensor) or value.numel() != 1 or not value.requires_grad:
            raise ValueError("the loss must be one number that depends on the parameters; return the batch's mean")
        try:
            gradients = torch.autograd.grad(value, self._parameters, create_graph=True, allow_unused=True)
            pairs = zip(gradients, direction, strict=True)
            slope = sum((gradient.to_dense() * each).sum() for gradient, each in pairs if gradient is not None)
            if isinstance(slope, Tensor) and slope.requires_grad:  # else the loss is linear
                (weight * slope).backward()  # unlike autograd.grad, it fails where there is only a first derivative
        except torch.OutOfMemoryError:
            raise
        except RuntimeError as error:
            raise ValueError(f"an operation of the network or the loss has no second derivative ({error})") from error

    def _copy(self, value: Any) -> Any:
        """Return a tensor on the network's device. It is copied, since a network may write into it."""
        if not isinstance(value, Tensor):
            return value
        dtype = torch.float32 if self._is_widened and value.is_floating_point() else None
        return value.to(self._parameters[0].device, dtype, copy=True)
