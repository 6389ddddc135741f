"""Reuse of tensor memory: on a CPU, a new allocation costs as much as the computation on it."""

import functools
import sys
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor


class BufferPool:
    """A pool of CPU tensors that are reused in each step. A copy or pickle of the pool is empty.

    Args:
        most: Maximum number of tensors to keep.
    """

    def __init__(self, most: int = 2) -> None:
        self._capacity = most
        self._buffers: list[Tensor] = []

    def take(self, like: Tensor) -> Tensor:
        """Return an uninitialized tensor with the layout of `like`, whose memory is not in use elsewhere."""
        if like.device.type != "cpu" or torch.compiler.is_compiling():  # there torch reuses memory by itself
            return torch.empty_like(like)
        layout = (like.shape, like.dtype, like.stride())
        self._buffers = [each for each in self._buffers if (each.shape, each.dtype, each.stride()) == layout][
            -self._capacity :
        ]
        for index in range(len(self._buffers)):
            if _reference_counts(self._buffers, index) == _counts_in_list():
                return self._buffers[index]
        self._buffers.append(torch.empty_like(like))
        return self._buffers[-1]

    def __deepcopy__(self, memo: Any) -> BufferPool:
        return BufferPool(self._capacity)

    def __reduce__(self) -> tuple[type[BufferPool], tuple[int]]:
        return BufferPool, (self._capacity,)


def is_held_only_by_autograd(gradients: tuple[Tensor | None, ...], place: int) -> bool:
    """Return whether only autograd references a gradient. It may then be modified in place, as torch does to sum two.

    Args:
        gradients: The arguments of an autograd function's `backward`. No other variable may refer to the gradient yet.
        place: The gradient's index.
    """
    held = _reference_counts(gradients, place)
    return held is not None and held == _counts_in_autograd()


def _reference_counts(tensors: Sequence[Tensor | None], index: int) -> tuple[int, ...] | None:
    """Return the reference counts of a tensor in Python and in torch, and that of its storage.

    A detached or reshaped tensor shares the storage. The counts differ between versions, so callers compare them with
    those of a tensor that is known to have a single owner.
    """
    if len(tensors) <= index or tensors[index] is None or torch.compiler.is_compiling():
        return None
    memory = tensors[index].untyped_storage()  # type: ignore[union-attr]
    count = torch._C._storage_Use_Count(memory._cdata)
    return sys.getrefcount(tensors[index]), tensors[index]._use_count(), count  # type: ignore[union-attr]


@functools.cache
def _counts_in_list() -> tuple[int, ...] | None:
    return _reference_counts([torch.empty(1, device="cpu")], 0)


@functools.cache
def _counts_in_autograd() -> tuple[int, ...] | None:
    with torch.enable_grad():
        y = torch.ones(1, requires_grad=True, device="cpu")
        (2 * _CountReferences.apply(y)).backward()
    return _CountReferences.held


class _CountReferences(torch.autograd.Function):
    held: tuple[int, ...] | None = None

    @staticmethod
    def forward(_ctx: Any, y: Tensor) -> Tensor:
        return y.clone()

    @staticmethod
    def backward(_ctx: Any, *gradients: Tensor | None) -> Tensor | None:
        _CountReferences.held = _reference_counts(gradients, 0)
        return gradients[0]
