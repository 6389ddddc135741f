"""This rank's GPU, for a user's data code that calls ``.cuda()``."""

from collections.abc import Callable

import torch


def current_gpu() -> int | None:
    """Return this thread's GPU; None in a process that has not used CUDA, which is not started for this."""
    return torch.cuda.current_device() if torch.cuda.is_initialized() else None


def gpu_initializer() -> Callable[[], None]:
    """Return a function that gives another thread this thread's GPU. A new thread is on GPU 0, that of another rank."""
    gpu = current_gpu()

    def initialize() -> None:
        if gpu is not None:
            torch.cuda.set_device(gpu)

    return initialize
