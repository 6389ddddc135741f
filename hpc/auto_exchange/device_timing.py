"""Time work on a device, and the parts of a step that are timed on stand-ins: the optimizer and the compression."""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from itertools import count
from time import perf_counter
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.hpc.comm.communicator import Communicator, uses_nccl
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.exchange_choice.candidates import Candidate
from structlearn.hpc.config.exchange_choice.throughput_model import POWERSGD_RANK, codec_key
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.exchange import PauseSchedule, build_exchange
from structlearn.hpc.exchange.messages.low_rank import matrix_shape, shrinks

_SAMPLE_SIZE: Final = {"cpu": 2**18, "cuda": 2**24}
"""About how many numbers stand in for a larger model. Its time is extrapolated."""
_CALLS: Final = 3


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
    """Return the shortest time of a few calls but the first, which allocates memory and has no round to complete."""
    return min([time_once(work, device) for _ in range(_CALLS)][1:])


def _stand_ins(parameters: Sequence[Tensor]) -> tuple[nn.ParameterList, float]:
    """Return copies of a bounded sample of large and small parameters, and how many times as large all of them are."""
    total, limit = sum(each.numel() for each in parameters), _SAMPLE_SIZE[parameters[0].device.type]
    chosen = sorted(parameters, key=Tensor.numel, reverse=True)[:: max(1, round(total / limit))]
    cut = [each if each.numel() <= limit else each[: math.ceil(len(each) * limit / each.numel())] for each in chosen]
    copies = nn.ParameterList(each.detach().clone() for each in cut)
    return copies, total / max(1, sum(each.numel() for each in cut))


def measure_optimizer(parameters: Sequence[Tensor], *, adaptive: bool) -> float:
    """Return an estimate of the seconds of an optimizer step: that of SGD or, if ``adaptive``, of Adam.

    The run's own optimizer cannot be timed, because methods act in its hooks.
    """
    model, scale = _stand_ins(parameters)
    values = [each.detach().abs().float() for each in model]  # fused kernels take no complex numbers
    for each in values:
        each.grad = each.clone()
    build = torch.optim.AdamW if adaptive else partial(torch.optim.SGD, momentum=0.9)
    return scale * _fastest(build(values, fused=True).step, parameters[0].device)


class _Echo(SingleProcess):
    """One of two ranks, which receives at once what it sends. It takes the devices that ``like`` takes."""

    size = 2

    def __init__(self, like: Communicator) -> None:
        self._like = like

    def supports_device(self, device: torch.device) -> bool:
        return self._like.supports_device(device)

    def is_stream_ordered(self, device: torch.device) -> bool:
        return uses_nccl(self._like, device)

    def all_gather(self, value: Any, label: str) -> list[Any]:
        return [value] * self.size


def measure_codecs(
    config: Config, parameters: Sequence[Tensor], candidates: Iterable[Candidate], comm: Communicator
) -> dict[str, float]:
    """Return the seconds that each candidate computes for one exchange, by :func:`codec_key`.

    The strategies themselves run, on stand-ins and without messages. A swap of gossip is timed as a round of persyn,
    which has the same arithmetic.
    """
    in_step = (replace(each, name="persyn") if each.name == "gossip" else each for each in candidates)
    distinct = {codec_key(each.name, each.compress): each for each in in_step if each.compress != "none"}
    return {
        key: _measure_exchange(config.with_exchange(each.section()), parameters, comm) for key, each in distinct.items()
    }


def _measure_exchange(config: Config, parameters: Sequence[Tensor], comm: Communicator) -> float:
    model, scale = _stand_ins(parameters)
    optimizer, steps = torch.optim.SGD(model.parameters()), count(1)
    exchange = build_exchange(config, _Echo(comm), model, optimizer, PauseSchedule(_CALLS, None, _Echo.size))
    exchange.resume(0, 0)
    for each in model:
        each.grad = each.detach().clone()

    def one_exchange() -> None:
        exchange.after_backward()
        exchange.after_step(next(steps))

    seconds = _fastest(one_exchange, parameters[0].device)
    exchange.close()
    return scale * seconds


def low_rank_size(parameters: Sequence[Tensor]) -> int:
    """Return the numbers that PowerSGD sends in a step."""
    return sum(
        POWERSGD_RANK * sum(matrix_shape(each)) if shrinks(each, POWERSGD_RANK) else each.numel() for each in parameters
    )
