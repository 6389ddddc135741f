"""Set up a process that does nothing but train: it starts sooner, and its steps are quicker. No result changes.

benchmarks/startup.py and benchmarks/allocator.py measure what each part gains.
"""

import ctypes
import gc
import inspect
import os
import platform
import sys
from collections.abc import Callable
from functools import wraps
from importlib import import_module
from typing import Any, Final

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
MAX_KEPT_BLOCK_BYTES: Final = 32 << 20
"""Bytes of the largest block that is kept when it is freed; older versions of glibc allow no more."""
_ALLOCATOR_VARIABLES: Final = (
    "MALLOC_TRIM_THRESHOLD_",
    "MALLOC_MMAP_THRESHOLD_",
    "MALLOC_MMAP_MAX_",
    "MALLOC_TOP_PAD_",
)


def set_up_process(*modules: str) -> None:
    """Import torch, all that a run needs, and further modules.

    A process that has imported torch already is somebody's program, and is left as it is.
    """
    if "torch" in sys.modules:
        return
    gc.disable()  # modules live until exit, so scanning them for garbage is wasted time, now and later
    try:
        for name in ("structlearn.hpc.run", *modules):
            import_module(name)
        gc.freeze()
    finally:
        gc.enable()
    _step_without_compiler()
    keep_freed_memory()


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


def _step_without_compiler() -> None:
    """Take from torch's optimisers the wrappers that hide them from its compiler: a run compiles its network at most.

    These wrappers import the compiler, which takes as long as torch itself (2.6 to 2.13). A version with other wrappers
    keeps them, and only starts later.
    """
    import torch

    base = torch.optim.Optimizer
    for name, method in list(vars(base).items()):
        if _wrapped_by(method, "_disable_dynamo"):
            setattr(base, name, method.__wrapped__)
    for kind in base.__subclasses__():
        if _wrapped_by(step := vars(kind).get("step"), "_use_grad_for_differentiable"):
            kind.step = _with_grad_as_asked(step.__wrapped__)  # type: ignore[method-assign, union-attr]


def _wrapped_by(method: object, decorator: str) -> bool:
    return inspect.isfunction(method) and method.__code__.co_qualname.startswith(f"{decorator}.")


def _with_grad_as_asked(step: Callable[..., Any]) -> Callable[..., Any]:
    import torch

    @wraps(step)
    def wrapper(self: torch.optim.Optimizer, *arguments: Any, **keywords: Any) -> Any:
        with torch.set_grad_enabled(self.defaults["differentiable"]):
            return step(self, *arguments, **keywords)

    return wrapper
