"""The size of a model, in weights."""

from collections.abc import Iterable

from torch import Tensor


def count_weights(tensors: Iterable[Tensor]) -> int:
    """Return the number of real values in the tensors.

    A complex entry counts two, so a layer has the same size whether it stores complex numbers or pairs of real ones.
    """
    return sum(tensor.numel() * (2 if tensor.is_complex() else 1) for tensor in tensors)
