"""Whether a scheduler has given GPUs to this process, whatever its torch can use."""

import os
from collections.abc import Mapping
from typing import Final

from structlearn.hpc.machine.gpus import torch_gpu_platform

GPU_JOB_VARIABLE: Final = "STRUCTLEARN_GPU_JOB"
"""Environment variable that is set in the jobs of a sweep that asks for GPUs."""
_LISTS: Final = ("SLURM_STEP_GPUS", "SLURM_JOB_GPUS")
_COUNTS: Final = ("SLURM_GPUS_ON_NODE", "SLURM_GPUS_PER_TASK", "SLURM_GPUS_PER_NODE", "SLURM_GPUS")


def job_holds_gpus(environ: Mapping[str, str] = os.environ) -> bool:
    """Return whether this process is part of a job with GPUs."""
    if any(environ.get(name) for name in (GPU_JOB_VARIABLE, *_LISTS)):
        return True
    return any(environ.get(name, "").rpartition(":")[2] not in {"", "0"} for name in _COUNTS)


def describe_unusable_gpus() -> str:
    """Say that torch finds none of the job's GPUs, and what to do."""
    build = {"cuda": "CUDA", "hip": "ROCm", "": "the CPU only"}[torch_gpu_platform()]
    return (
        f"this job holds GPUs, but torch finds none: it is built for {build}; use a torch for these GPUs and their "
        f"driver, and let a container see them (--nv, --rocm)"
    )
