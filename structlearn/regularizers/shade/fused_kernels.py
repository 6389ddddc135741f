"""SHADE's sums and gradients, each in one pass over the values, on a CPU with a C compiler (`variance.c`).

While the values are in the cache, these two loops take 0.5 and 0.8 ns a value. Torch makes a dozen passes, which take
2.9 ns. torch.compile does not fuse several sums of one input on a CPU (2.7 ns), and takes seconds.
The C file is compiled just in time with the system compiler, and called in threads.
"""

import ctypes
import math
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from structlearn.torch_utils.c_kernels import as_c_argument, call_in_threads, compile_library

SOURCE: Final = Path(__file__).with_name("variance.c")

MIN_MAP_SIZE: Final = 64
"""Maps with at least this many positions are summed unit by unit; in smaller ones each position is summed by itself."""

ROWS_PER_BLOCK: Final = 64
"""Number of rows that are summed together: short sums of float32 stay exact, and the rows stay in the cache."""

VALUES_PER_THREAD: Final = 1 << 15
"""Number of values for which another thread pays off."""


def fused_sums(y: Tensor, axis: int) -> Tensor | None:
    """Return sums over samples of y, y^2, p0 = exp(-relu(y)), relu(y) and p0 relu(y), [5, C, inner].

    `inner` is 1, or the number of positions if these are summed separately. The result has the same bits with any
    number of threads. It is None if the values are not float32 on a CPU, not contiguous, or if there is no compiler.

    Args:
        y: Values with the units on one axis.
        axis: The axis of the units, at least 0.
    """
    if (found := _library_and_layout(y, axis)) is None:
        return None
    functions, outer, units, inner = found
    if inner >= MIN_MAP_SIZE:
        table = y.new_empty(outer, 5, units, 1)
        _call_in_threads(functions.sums_of_maps, outer, y, y, table, units, inner)
    else:
        blocks = math.ceil(outer / ROWS_PER_BLOCK)
        table = y.new_empty(blocks, 5, units, inner)
        _call_in_threads(functions.sums_of_rows, blocks, y, y, table, outer, units * inner, ROWS_PER_BLOCK)
    return table.sum(0)


def fused_moments(y: Tensor, axis: int, mean0: Tensor, mean1: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor] | None:
    """Return the variance, summed over units and samples, and the sums of p0, p0 y and p1 y, [C] each.

    It is None in the same cases as `fused_sums`.

    Args:
        y: Values with the units on one axis.
        axis: The axis of the units, at least 0.
        mean0: [C].
        mean1: [C].
    """
    found = fused_sums(y, axis) if mean0.dtype == y.dtype else None
    functions = compile_library(SOURCE) if found is not None else None
    if found is None or functions is None:
        return None
    _, units, inner = found.shape
    p0, p0_y, p1_y = (y.new_empty(units) for _ in range(3))
    function = functions.moments
    function.restype = ctypes.c_float
    held = found, mean0.contiguous(), mean1.contiguous(), p0, p0_y, p1_y
    loss = function(*map(as_c_argument, (*held, y.numel() // max(1, units), units, inner)))
    return y.new_tensor(loss), p0, p0_y, p1_y


def fused_gradient(
    y: Tensor, axis: int, mean0: Tensor, mean1: Tensor, factor: Tensor, given: Tensor | None, out: Tensor
) -> bool:
    """Write `given` plus `factor` times the gradient of the variance to `out`; return False if that is not possible.

    Args:
        y: Values with the units on one axis.
        axis: The axis of the units, at least 0.
        mean0: [C].
        mean1: [C].
        factor: A number.
        given: A tensor like y, or None for zero.
        out: A tensor like y; it may be `given`.
    """
    found = _library_and_layout(y, axis)
    alike = all(each.stride() == y.stride() and each.dtype == y.dtype for each in (out, y if given is None else given))
    if found is None or not alike or mean0.dtype != y.dtype:
        return False
    functions, outer, units, inner = found
    number = ctypes.c_float(factor.item())
    if inner >= MIN_MAP_SIZE:
        means = mean0.contiguous(), mean1.contiguous()
        _call_in_threads(functions.slopes_of_maps, outer, y, y, given, out, *means, number, units, inner)
    else:
        means = mean0.repeat_interleave(inner), mean1.repeat_interleave(inner)
        _call_in_threads(functions.slopes_of_rows, outer, y, y, given, out, *means, number, units * inner)
    return True


def _library_and_layout(y: Tensor, axis: int) -> tuple[ctypes.CDLL, int, int, int] | None:
    """Return the library and the sizes (outer, units, inner) of the values as they lie in memory, or None."""
    if y.device.type != "cpu" or y.dtype != torch.float32:
        return None
    units = y.shape[axis]
    if y.is_contiguous():
        shape = math.prod(y.shape[:axis]), units, math.prod(y.shape[axis + 1 :])
    elif y.movedim(axis, -1).is_contiguous():
        shape = y.numel() // units, units, 1
    else:
        return None
    functions = compile_library(SOURCE)
    return None if functions is None else (functions, *shape)


def _call_in_threads(function: Any, count: int, y: Tensor, *arguments: Any) -> None:
    """Call a C function over a range of `count`, with torch's number of threads, or fewer if there are few values."""
    call_in_threads(function, arguments, count, max_threads=1 + y.numel() // VALUES_PER_THREAD)
