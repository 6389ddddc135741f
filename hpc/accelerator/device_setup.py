"""Select a rank's device, and configure torch's threads and determinism."""

import math
import os
import socket
from typing import Final

import torch
from torch import nn

from structlearn.hpc.accelerator.gpu_check import check_gpu
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.files.hardware_names import processor_name
from structlearn.hpc.machine.cores_and_mpi import count_cpu_cores, usable_cores
from structlearn.hpc.machine.gpus import count_cuda_devices
from structlearn.hpc.machine.job_gpus import GPU_JOB_VARIABLE, describe_unusable_gpus, job_holds_gpus
from structlearn.hpc.runtime.console import format_count, print_notice
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.torch_utils.backend_precision import matmul_uses_tf32, set_tf32

TF32_CAPABILITY: Final = (8, 0)
"""The compute capability from which NVIDIA's GPUs have TF32 and bfloat16."""


def select_device(config: Compute, comm: Communicator) -> torch.device:
    """Choose this rank's device: the CUDA device for its local rank, or the CPU. Collective.

    Raises:
        RunError: there is no CUDA device, two ranks would use the same one, or it cannot run a kernel.
    """
    cuda = torch.cuda.is_available() and config.device != "cpu"
    if config.device == "cuda" and not cuda:
        raise RunError("compute.device: got cuda, but torch finds no CUDA device here; use cpu or auto")
    if not cuda:
        _report_unused_gpus(config, comm)
        device, identity = torch.device("cpu"), f"cpu of rank {comm.rank}"
    else:
        device = torch.device("cuda", comm.local_rank % torch.cuda.device_count())
        identity = device_identity(device)
        torch.cuda.set_device(device)
    # A launcher may show each rank a device of its own, all called cuda:0, or the same device to all ranks.
    # Only the device's UUID tells which.
    kinds, identities = zip(*comm.all_gather([device.type, identity], "compare devices"), strict=True)
    if others := [rank for rank, kind in enumerate(kinds) if kind != kinds[0]]:
        raise RunError(
            f"ranks {others} would train on {kinds[others[0]]}, and rank 0 on {kinds[0]}: the slower would hold up the "
            f"others; give every rank a device of one kind, or set compute.device: cpu"
        )
    if identities.count(identity) > 1 and not config.share_devices:
        same = [rank for rank, other in enumerate(identities) if other == identity]
        raise RunError(
            f"ranks {same} would all use the CUDA device {identity}; give each rank one (for example "
            f"srun --gpus-per-node=N), start fewer ranks, or set compute.share_devices: true"
        )
    if cuda and (failure := check_gpu(device.index)):
        raise RunError(f"compute.device: {failure.problem}; {failure.remedy}, or set compute.device: cpu")
    return device


def describe_device(device: torch.device) -> str:
    """Return the kind of a device, such as ``GPU NVIDIA A100``. It names no host."""
    return f"GPU {torch.cuda.get_device_name(device)}" if device.type == "cuda" else f"CPU {processor_name()}"


def _report_unused_gpus(config: Compute, comm: Communicator) -> None:
    """Warn if a run on the CPU leaves GPUs idle. In a sweep's job, whose output nobody watches, raise ConfigError."""
    if config.device == "auto" and os.environ.get(GPU_JOB_VARIABLE):
        raise ConfigError(f"compute.device: {describe_unusable_gpus()}, or set compute.device: cpu")
    if comm.local_rank:
        return
    kind, version = ("ROCm", torch.version.hip) if torch.version.hip else ("CUDA", torch.version.cuda)
    if config.device == "auto" and version and (found := count_cuda_devices()):
        print_notice(
            f"warning: this runs on the CPU. compute.device: auto finds {format_count(found, kind + ' device')} here, "
            f"which torch cannot use: it is built for {kind} {version}; give it a newer driver, take a torch for an "
            f"older {kind}, or set compute.device: cpu"
        )
    elif job_holds_gpus():
        reason = describe_unusable_gpus() if config.device == "auto" else "got cpu, so the GPUs of this job stay idle"
        print_notice(f"warning: this runs on the CPU. compute.device: {reason}")


def slow_precision_notice(config: Compute, device: torch.device) -> str | None:
    """Return advice for a run that leaves its GPU's TF32 unused without having chosen to."""
    if device.type != "cuda" or config.precision != "float32" or config.tf32 is not None:
        return None
    if torch.version.hip or torch.cuda.get_device_capability(device) < TF32_CAPABILITY or matmul_uses_tf32():
        return None
    return (
        "matrix products run in float32 without TF32; on this GPU, compute.precision: bfloat16 or compute.tf32: true "
        "can make them several times faster (compute.tf32: false hides this line, and keeps convolutions from TF32 too)"
    )


def check_deterministic(config: Compute, model: nn.Module, device: torch.device) -> None:
    """Raise RunError if the run asks for determinism but a layer has no deterministic backward pass on the device.

    torch would only fail in the first step, after all data are loaded, and without the layer's name.
    """
    if not config.deterministic or device.type == "cpu":
        return
    for name, layer in model.named_modules():
        if isinstance(layer, nn.AdaptiveAvgPool2d) and layer.output_size not in {1, (1, 1)}:  # 1 x 1 is a plain mean
            raise RunError(
                f"compute.deterministic: true, but {name}, an AdaptiveAvgPool2d to {layer.output_size}, has no "
                f"deterministic backward pass on {device.type}; take a network without it (resnet50, say), or set false"
            )


def ranks_per_device(device: torch.device, comm: Communicator) -> int:
    """Return the number of this machine's ranks that may use one device."""
    return 1 if device.type == "cpu" else math.ceil(comm.local_size / torch.cuda.device_count())


def cores_per_rank(comm: Communicator) -> int:
    """Return this rank's number of CPU cores, dividing shared cores among the ranks that share them. Collective.

    A launcher may bind each rank to its own cores, or let all ranks use all cores.
    """
    mine = [socket.gethostname(), usable_cores()]
    sharing = comm.all_gather(mine, "count the cores").count(mine)
    return max(1, len(mine[1]) // sharing)


def device_identity(device: torch.device) -> str:
    """Return a unique name of a CUDA device: its UUID."""
    return str(torch.cuda.get_device_properties(device).uuid)


def configure_torch(config: Compute, comm: Communicator) -> None:
    """Set threads, determinism and the switches of CUDA's libraries for this process."""
    threads = config.threads
    if threads is None and "OMP_NUM_THREADS" not in os.environ:
        threads = max(1, count_cpu_cores() // comm.local_size)
    if threads is not None:
        torch.set_num_threads(threads)
    if config.deterministic:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # cuBLAS requires it
        torch.use_deterministic_algorithms(True)
    if config.cudnn_benchmark:
        torch.backends.cudnn.benchmark = True
    if config.tf32 is not None:
        set_tf32(allowed=config.tf32)
