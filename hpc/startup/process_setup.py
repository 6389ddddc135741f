"""Set up a process that does nothing but train: it starts sooner, and its steps are quicker. No result changes.

benchmarks/training/startup.py and benchmarks/training/allocator.py measure what each part gains.
"""

import atexit
import ctypes
import gc
import os
import platform
import sys
from importlib import import_module
from typing import Final

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
MAX_KEPT_BLOCK_BYTES: Final = 32 << 20
"""Bytes of the largest block that is kept when it is freed; older versions of glibc allow no more."""
_ALLOCATOR_VARIABLES: Final = (
    "MALLOC_TRIM_THRESHOLD_",
    "MALLOC_MMAP_THRESHOLD_",
    "MALLOC_MMAP_MAX_",
    "MALLOC_TOP_PAD_",
)


def set_up_process(*modules: str, optimizer: bool = False) -> None:
    """Import torch, all that a run needs, and further modules.

    A process that has imported torch already is somebody's program, and is left as it is.

    Args:
        *modules: names of further modules.
        optimizer: also import what the first optimizer would. That may start a GPU's driver.
    """
    if "torch" in sys.modules:
        return
    gc.disable()  # modules live until exit, so scanning them for garbage is wasted time, now and later
    try:
        for name in ("structlearn.hpc.run", *modules):
            import_module(name)
        if optimizer:
            _preload_optimizer()
        freeze_objects()
    finally:
        gc.enable()
    keep_freed_memory()


def freeze_objects() -> None:
    """Exempt all objects that exist now from garbage collection, until Python exits.

    They must be collected then: extensions built with nanobind, such as Triton, list what is left of theirs as leaks.
    """
    gc.freeze()
    atexit.register(gc.unfreeze)


def keep_freed_memory() -> None:
    """Have glibc keep freed memory for the next step, unless the user has set it up.

    It would give activations and gradients back to the kernel, which zeroes them again, page by page, in every step.
    """
    chosen = any(name in os.environ for name in _ALLOCATOR_VARIABLES) or "glibc.malloc." in os.environ.get(
        "GLIBC_TUNABLES", ""
    )
    if not chosen and platform.libc_ver()[0] == "glibc":
        libc = ctypes.CDLL(None)
        if libc.mallopt(_M_MMAP_THRESHOLD, MAX_KEPT_BLOCK_BYTES):
            libc.mallopt(_M_TRIM_THRESHOLD, 2**31 - 1)


def _preload_optimizer() -> None:
    """Import what torch's first optimizer imports lazily: its compiler, which takes about as long as torch itself."""
    import torch

    torch.optim.SGD([torch.empty(0, requires_grad=True)])
