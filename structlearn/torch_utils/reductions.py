"""Fast sums over many entries, accumulated in float32 or wider."""

from functools import reduce
from typing import Final

import torch
from torch import Tensor

_BLOCK_SIZE: Final = 1 << 17  # numbers: half a megabyte
_MAX_SQUARED: Final = 1 << 22
_SLICE_MULTIPLE: Final = 64


def accumulation_dtype(*tensors: Tensor) -> torch.dtype:
    """Return float32, or the tensors' dtype if that is wider.

    In bfloat16, 256 + 1 is 256, so a running sum of thousands of entries stops growing. In float16 the square of a
    small weight is 0.
    """
    return reduce(torch.promote_types, (tensor.dtype for tensor in tensors), torch.float32)


def upcast(tensor: Tensor) -> Tensor:
    """Cast a tensor to float32, unless its dtype is wider. Differentiable."""
    return tensor.to(accumulation_dtype(tensor))


def sum_magnitudes(tensor: Tensor) -> Tensor:
    """Return the 1-norm of a real tensor. torch's norm is one kernel on a GPU, but far slower than two on a CPU."""
    if tensor.is_cpu:
        return tensor.abs().sum(dtype=accumulation_dtype(tensor))
    norm: Tensor = torch.linalg.vector_norm(tensor, 1, dtype=accumulation_dtype(tensor))
    return norm


def has_batched_norm(tensors: list[Tensor]) -> bool:
    """Return whether `get_total_norm` takes the norm of these tensors in a few kernels of a GPU, and in float32."""
    kinds = {(tensor.device.type, tensor.dtype, tensor.layout, type(tensor)) for tensor in tensors}
    return kinds == {("cuda", torch.float32, torch.strided, Tensor)}


def sum_except_axis(tensor: Tensor, axis: int) -> Tensor:
    """Return the sums over all axes but one.

    The axes before it are summed first, which is five times as fast for a convolution's inputs.
    """
    if axis:
        tensor = tensor.sum(tuple(range(axis)))
    return tensor.sum(tuple(range(1, tensor.dim()))) if tensor.dim() > 1 else tensor


def sum_squares_except_axis(tensor: Tensor, axis: int) -> Tensor:
    """Return the sums of squares over all axes but one, in float32 or wider.

    On a CPU rows are squared and added block by block, in memory that stays in the cache. This takes two fifths of the
    time of squaring all weights at once. On a device, a large tensor is squared in slices of the axis, to save memory.
    """
    if not tensor.is_cpu and tensor.numel() > _MAX_SQUARED:
        width = _SLICE_MULTIPLE * max(1, _MAX_SQUARED * tensor.shape[axis] // tensor.numel() // _SLICE_MULTIPLE)
        return torch.cat([sum_except_axis(upcast(part).square(), axis) for part in torch.split(tensor, width, axis)])
    if axis == 0 or tensor.device.type != "cpu" or tensor.numel() <= _BLOCK_SIZE:
        return sum_except_axis(upcast(tensor).square(), axis)
    rows = tensor.flatten(1)
    count = max(1, _BLOCK_SIZE // rows.shape[1])
    sums = upcast(rows[:count]).square()
    for start in range(count, len(rows), count):
        block = upcast(rows[start : start + count])
        sums[: len(block)].addcmul_(block, block)
    return sum_except_axis(sums.view(-1, *tensor.shape[1:]), axis)
