"""SHADE's sums and gradients, each in one pass over the values, on a CPU with a C compiler (`variance.c`).

While the values are in the cache, these two loops take 0.5 and 0.8 ns a value. Torch makes a dozen passes, which take
2.9 ns. torch.compile does not fuse several sums of one input on a CPU (2.7 ns), and takes seconds.
The C file is compiled just in time with the system compiler, and called in threads.
"""

from __future__ import annotations

import ctypes
import functools
import itertools
import logging
import math
import os
import shlex
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import torch

if TYPE_CHECKING:
    from torch import Tensor

SOURCE: Final = Path(__file__).with_name("variance.c")

MIN_MAP_SIZE: Final = 64
"""Maps with at least this many positions are summed unit by unit; in smaller ones each position is summed by itself."""

ROWS_PER_BLOCK: Final = 64
"""Number of rows that are summed together: short sums of float32 stay exact, and the rows stay in the cache."""

VALUES_PER_THREAD: Final = 1 << 15
"""Number of values for which another thread pays off."""

COMPILER_FLAGS: Final = ("-O3", "-march=native", "-std=gnu11", "-shared", "-fPIC")
"""No -ffast-math: linking with it makes some compilers flush denormal numbers to zero in the whole process."""

_COMPILE_TIMEOUT_S: Final = 60

_log = logging.getLogger(__name__)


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
    loss = function(*map(_as_c, (*held, y.numel() // max(1, units), units, inner)))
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
    call = partial(function, *map(_as_c, arguments))
    threads = min(torch.get_num_threads(), 1 + y.numel() // VALUES_PER_THREAD)
    run_in_threads(lambda first, last: call(_as_c(first), _as_c(last)), count, threads)


def _as_c(value: Any) -> Any:
    if isinstance(value, int):
        return ctypes.c_size_t(value)
    if isinstance(value, torch.Tensor):
        return ctypes.c_void_p(value.data_ptr())
    return value


@functools.cache
def compile_library(source: Path) -> ctypes.CDLL | None:
    """Return a C file as a compiled library, or None if there is no compiler (`CC`, or cc) or it fails.

    The C code makes one pass over large arrays where torch makes a dozen; callers can use torch instead. Compiling
    takes a tenth of a second, once per process. The library is not kept: each node of a cluster needs its own code, and
    a folder from which all users' processes load code would have to be trusted. (Rejected: torch.compile, whose loops
    over more than one sum have a third of this speed on a CPU, and take seconds to compile; wheels for each platform.)
    """
    try:
        compiler = shlex.split(os.environ.get("CC", "")) or ["cc"]
        with tempfile.TemporaryDirectory(prefix="structlearn-", ignore_cleanup_errors=True) as folder:
            made = Path(folder, source.with_suffix(".so").name)
            subprocess.run(
                [*compiler, *COMPILER_FLAGS, "-o", made, source],
                check=True, capture_output=True, timeout=_COMPILE_TIMEOUT_S, stdin=subprocess.DEVNULL,
            )  # fmt: skip
            return ctypes.CDLL(str(made))
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        stderr = (getattr(error, "stderr", None) or b"").decode(errors="replace")
        _log.info("%s is not compiled (%s), torch does its work: %s", source.name, error, stderr[-500:])
        return None


def run_in_threads(function: Any, count: int, threads: int) -> None:
    """Call a C function with (first, last) in `threads` threads, which share the range of `count`."""
    edges = [count * number // threads for number in range(threads + 1)]
    ranges = [(first, last) for first, last in itertools.pairwise(edges) if last > first]
    if len(ranges) < 2:
        for each in ranges:
            function(*each)
    else:
        for done in [_thread_pool(threads).submit(function, *each) for each in ranges]:
            done.result()


@functools.cache
def _thread_pool(threads: int) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(threads, "structlearn-native")


os.register_at_fork(after_in_child=_thread_pool.cache_clear)  # a forked child has none of its parent's threads
