"""Just-in-time compilation of this package's C files with the system compiler, and threads to call them."""

from __future__ import annotations

import ctypes
import functools
import itertools
import logging
import os
import shlex
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

COMPILER_FLAGS: Final = ("-O3", "-march=native", "-std=gnu11", "-shared", "-fPIC")
"""No -ffast-math: linking with it makes some compilers flush denormal numbers to zero in the whole process."""

_COMPILE_TIMEOUT_S: Final = 60

_log = logging.getLogger(__name__)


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
