"""Check that torch can run kernels on a GPU. torch also lists GPUs for which its build has no kernels."""

import re
from typing import Final, NamedTuple

import torch

from structlearn.hpc.runtime.errors import RunError

_NO_KERNEL: Final = re.compile(r"no kernel image|invalid device function|NoBinaryForGpu|ARCH_MISMATCH", re.IGNORECASE)
_BUSY: Final = re.compile(r"out of memory|ALLOC_FAILED|busy or unavailable", re.IGNORECASE)
_MATRIX_SIZE: Final = 8
_MIN_CUDA13_CAPABILITY: Final = (7, 5)
"""Lowest compute capability that CUDA 13 supports. torch's builds for CUDA 12.6 go down to 5.0 (x86-64, torch 2.16)."""


class KernelFailure(NamedTuple):
    """Why a GPU cannot be used, and what to do about it."""

    problem: str
    remedy: str
    busy: bool = False
    """Whether the GPU is only occupied by another process."""


def check_gpu(index: int) -> KernelFailure | None:
    """Run one of torch's kernels and a matrix product on a GPU; return None if the result is right."""
    try:
        result = _run_kernels(torch.device("cuda", index))
    except RuntimeError as error:
        return _explain_failure(index, str(error).strip().partition("\n")[0])
    return (
        None
        if result == _MATRIX_SIZE**3
        else _explain_failure(index, f"a test computation gave {result}, not {_MATRIX_SIZE**3}")
    )


def check_all_gpus() -> list[KernelFailure]:
    """Return the failures of all visible GPUs."""
    return [failure for index in range(torch.cuda.device_count()) if (failure := check_gpu(index))]


def default_device() -> torch.device:
    """Return the first GPU, or the CPU if there is none. Raises RunError if that GPU cannot run a kernel."""
    if not torch.cuda.is_available():
        return torch.device("cpu")
    if failure := check_gpu(0):
        raise RunError(f"{failure.problem}; {failure.remedy}, or use the CPU with CUDA_VISIBLE_DEVICES=-1")
    return torch.device("cuda")


def _run_kernels(device: torch.device) -> float:
    ones = torch.ones(_MATRIX_SIZE, _MATRIX_SIZE, device=device)
    return (ones @ ones).sum().item()  # waits for the device, which reports errors asynchronously


def _explain_failure(index: int, reason: str) -> KernelFailure:
    name = f"GPU {index} ({torch.cuda.get_device_name(index)})"
    if _NO_KERNEL.search(reason):
        major, minor = torch.cuda.get_device_capability(index)
        problem = (
            f"torch {torch.__version__} has no kernels for {name}, of compute capability {major}.{minor}: it is built "
            f"for {', '.join(torch.cuda.get_arch_list())} ({reason})"
        )
        remedy = "install a build of torch for this GPU (https://pytorch.org/get-started/locally)"
        if torch.version.cuda and (5, 0) <= (major, minor) < _MIN_CUDA13_CAPABILITY:
            release = torch.__version__.partition("+")[0]  # without the flag, pip would keep the installed build
            remedy += (
                f": pip install --force-reinstall torch=={release} --index-url https://download.pytorch.org/whl/cu126"
            )
        return KernelFailure(problem, remedy)
    if _BUSY.search(reason):
        remedy = "end the process that occupies it (see nvidia-smi), or choose another with CUDA_VISIBLE_DEVICES"
        return KernelFailure(f"{name} is occupied ({reason})", remedy, busy=True)
    remedy = "check the GPU and its driver (nvidia-smi), or choose another with CUDA_VISIBLE_DEVICES"
    return KernelFailure(f"{name} cannot run a kernel ({reason})", remedy)
