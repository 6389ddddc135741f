"""Time work on a device, and the parts of a step that can be timed on stand-ins: the optimizer and the codecs."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from time import perf_counter
from typing import Final

import torch
from torch import Tensor

_SAMPLE_SIZE: Final = {"cpu": 2**20, "cuda": 2**24}
"""The most numbers that stand in for a model. The time of more is extrapolated."""


def wait_for_device(device: torch.device) -> None:
    """Wait until the device has done all queued work."""
    if device.type == "cuda":
        torch.cuda.synchronize(device)


def time_once(work: Callable[[], object], device: torch.device) -> float:
    """Return the seconds of one call, including the kernels that it queues."""
    wait_for_device(device)
    began = perf_counter()
    work()
    wait_for_device(device)
    return perf_counter() - began


def _fastest(work: Callable[[], object], device: torch.device) -> float:
    """Return the shortest time of three calls. The first also allocates memory and loads kernels."""
    return min(time_once(work, device) for _ in range(3))


def _sample(parameters: Sequence[Tensor]) -> tuple[Tensor, float]:
    """Return a bounded vector that stands for the parameters, and how many times as large they are."""
    count, device = sum(each.numel() for each in parameters), parameters[0].device
    size = max(1, min(count, _SAMPLE_SIZE[device.type]))
    return torch.arange(size, dtype=torch.float32, device=device).sin_(), count / size


def measure_optimizer(parameters: Sequence[Tensor], *, adaptive: bool) -> float:
    """Return an estimate of the seconds of an optimizer step: that of SGD or, if ``adaptive``, of Adam.

    The run's own optimizer cannot be timed, because methods act in its hooks.
    """
    sample, scale = _sample(parameters)
    stand_ins = [each.clone() for each in sample.tensor_split(max(1, round(len(parameters) / scale)))]
    for each in stand_ins:
        each.grad = each.clone()
    build = torch.optim.AdamW if adaptive else partial(torch.optim.SGD, momentum=0.9)
    return scale * _fastest(build(stand_ins, fused=True).step, sample.device)


def measure_codecs(parameters: Sequence[Tensor], names: Iterable[str]) -> dict[str, float]:
    """Return the seconds to encode and decode the parameters once, for each of these compressions."""
    sample, scale = _sample(parameters)
    return {name: scale * _fastest(partial(_encode_and_decode, name, sample), sample.device) for name in names}


def _encode_and_decode(_name: str, values: Tensor) -> None:
    values.to(torch.bfloat16).float()
