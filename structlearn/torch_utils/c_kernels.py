"""Compiles the package's C files just in time, with the system compiler, and calls their functions in threads."""

import ctypes
import functools
import itertools
import logging
import os
import shlex
import subprocess
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import torch

COMPILER_FLAGS: Final = ("-O3", "-march=native", "-std=gnu11", "-shared", "-fPIC")
"""No -ffast-math: linking with it makes some compilers flush denormal numbers to zero in the whole process."""

_COMPILE_TIMEOUT_S: Final = 60

_log = logging.getLogger(__name__)


@functools.cache
def compile_library(source: Path, *flags: str) -> ctypes.CDLL | None:
    """Return a C file as a compiled library, or None if there is no compiler (`CC`, or cc) or it fails.

    The C code makes one pass over large arrays where torch makes a dozen; callers can use torch instead. Compiling
    takes up to a second, once per process. The library is not kept: each node of a cluster needs its own code, and
    a folder from which all users' processes load code would have to be trusted. (Rejected: torch.compile, whose loops
    over more than one sum have a third of this speed on a CPU, and take seconds to compile; wheels for each platform.)
    """
    try:
        compiler = shlex.split(os.environ.get("CC", "")) or ["cc"]
        with tempfile.TemporaryDirectory(prefix="structlearn-", ignore_cleanup_errors=True) as folder:
            made = Path(folder, source.with_suffix(".so").name)
            subprocess.run(
                [*compiler, *COMPILER_FLAGS, *flags, "-o", made, source],
                check=True, capture_output=True, timeout=_COMPILE_TIMEOUT_S, stdin=subprocess.DEVNULL,
            )  # fmt: skip
            return ctypes.CDLL(str(made))
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        stderr = (getattr(error, "stderr", None) or b"").decode(errors="replace")
        _log.info("%s is not compiled (%s), torch does its work: %s", source.name, error, stderr[-500:])
        return None


def as_c_argument(value: Any) -> Any:
    """Return an int as a `size_t`, and a tensor as a pointer. None is a null pointer."""
    if isinstance(value, int):
        return ctypes.c_size_t(value)
    if isinstance(value, torch.Tensor):
        return ctypes.c_void_p(value.data_ptr())
    return value


def call_in_threads(function: Any, arguments: Sequence[Any], count: int, *, max_threads: int) -> None:
    """Call a C function with `arguments` and a part (first, last) of the range of `count`, in each thread."""
    call = functools.partial(function, *map(as_c_argument, arguments))
    threads = min(torch.get_num_threads(), max_threads)
    run_in_threads(lambda first, last: call(as_c_argument(first), as_c_argument(last)), count, threads)


def run_in_threads(function: Any, count: int, threads: int) -> None:
    """Call a C function with (first, last) in `threads` threads, which share the range of `count`."""
    edges = [count * number // threads for number in range(threads + 1)]
    ranges = [(first, last) for first, last in itertools.pairwise(edges) if last > first]
    if len(ranges) < 2:
        for each in ranges:
            function(*each)
        return
    futures = []
    for each in ranges:
        try:
            futures.append(_thread_pool(threads).submit(function, *each))
        except RuntimeError as error:
            if "cannot schedule" not in str(error):
                raise
            function(*each)  # Python closes the pools before `atexit`, where a rank may still exchange its weights
    for future in futures:
        future.result()


@functools.cache
def _thread_pool(threads: int) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(threads, "structlearn-native")


os.register_at_fork(after_in_child=_thread_pool.cache_clear)  # a forked child has none of its parent's threads
