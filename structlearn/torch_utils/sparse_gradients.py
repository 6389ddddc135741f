"""Gradients that may be sparse, as those of ``nn.Embedding(sparse=True)`` are."""

from collections.abc import Iterable

from torch import Tensor
from torch.nn.utils import clip_grads_with_norm_

from structlearn.torch_utils.shards import is_sharded, total_norm


def densify_gradients(parameters: Iterable[Tensor]) -> None:
    """Replace the sparse gradients of some parameters by dense ones."""
    for parameter in parameters:
        gradient = parameter.grad
        if gradient is not None and gradient.is_sparse:
            parameter.grad = gradient.to_dense()


def gradient_norm(parameters: Iterable[Tensor]) -> Tensor:
    """Return the 2-norm of all gradients together. Collective if they are sharded."""
    return total_norm([_entries(parameter.grad) for parameter in parameters if parameter.grad is not None])


def clip_gradient_norm(parameters: Iterable[Tensor], max_norm: float) -> Tensor:
    """Clip as torch's `clip_grad_norm_` does, and return the norm from before. Sparse gradients stay sparse."""
    parameters = list(parameters)
    norm = gradient_norm(parameters)
    for sharded in (False, True):  # one kernel cannot take both kinds
        alike = [parameter for parameter in parameters if is_sharded(parameter) == sharded]
        clip_grads_with_norm_(alike, max_norm, norm)
    return norm


def _entries(gradient: Tensor) -> Tensor:
    """Return a dense tensor with the norm of a gradient. A sparse one may hold several terms for one entry."""
    if not gradient.is_sparse:
        return gradient
    if gradient.is_cpu:
        return gradient.coalesce().values()
    return gradient.to_dense()  # to coalesce, the host would wait for the number of entries
