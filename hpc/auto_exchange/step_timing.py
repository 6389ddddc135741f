"""Measure a step of every rank, without changing the training.

The optimizer and the compression are timed on stand-ins, on the device.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from itertools import count
from statistics import harmonic_mean, median
from time import perf_counter
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.hpc.accelerator.narrow_convolutions import NarrowConvolutionGuard
from structlearn.hpc.comm.communicator import Communicator, uses_nccl
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.exchange_choice.candidates import MIN_SLOWDOWN, Candidate
from structlearn.hpc.config.exchange_choice.throughput_model import (
    OWN_MESSAGE_BYTES,
    POWERSGD_RANK,
    Workload,
    codec_key,
)
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.exchange import PauseSchedule, build_exchange
from structlearn.hpc.exchange.messages.low_rank import matrix_shape, shrinks
from structlearn.hpc.task.task import Task
from structlearn.hpc.task.trial_passes import undoing_passes
from structlearn.tasks.batch_tree import Batch, map_tensors

LABEL: Final = "measure a step (exchange.name: auto)"
_MIN_PASSES: Final = 2
_MAX_PASSES: Final = 8
_ENOUGH_MS: Final = 20
_SAMPLE_SIZE: Final = {"cpu": 2**20, "cuda": 2**24}
"""About how many numbers stand in for a larger model. Its time is extrapolated, so the calls must cost little beside
the arithmetic."""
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

    The strategies themselves run, on stand-ins and without messages. Gossip and async_mean need other ranks, so a round
    of persyn is timed in their place.
    """
    seconds = {}
    for key in dict.fromkeys(codec_key(each.name, each.compress) for each in candidates if each.compress != "none"):
        name, compress = key.split()
        seconds[key] = _measure_exchange(config.with_exchange(Candidate(name, compress).section()), parameters, comm)
    return seconds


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


def measure_workload(config: Config, model: nn.Module, task: Task, batch: Batch, comm: Communicator) -> Workload:
    """Return the model's size, its step time and the straggler's, the same on all ranks. Collective.

    If a rank seems slow, the steps are timed once more.
    """
    sizes = [each.numel() for each in model.parameters() if each.requires_grad]
    work = Workload(
        parameters=sum(sizes),
        spread=0.0,
        layers=sum(4 * each >= OWN_MESSAGE_BYTES for each in sizes),
        gpu=task.device.type == "cuda",
        accumulate=config.accumulate,
        without_nccl=not uses_nccl(comm, task.device),
    )
    steps: list[float] = []
    for _ in range(2):
        steps += time_steps(config, model, task, batch, comm)
        times = comm.all_gather([min(steps), median(steps)], LABEL)
        step_s, slowest = find_straggler(times)
        if slowest < MIN_SLOWDOWN:
            return replace(work, step_s=step_s)
    rank_times = tuple(min(usual / step_s, slowest) for _, usual in times)
    return replace(work, step_s=step_s, slowest=slowest, rank_times=rank_times)


def time_steps(config: Config, model: nn.Module, task: Task, batch: Batch, comm: Communicator) -> list[float]:
    """Return the seconds of a few steps of this rank, without communication. Collective.

    All ranks run forward and backward passes on the same batch at the same time, and undo their effects. Loading
    batches and callbacks are not timed. The passes are not compiled, which would take longer than many steps.
    """
    if config.compute.channels_last or config.compute.compile:
        NarrowConvolutionGuard(model).update()
    trained = [each for each in model.parameters() if each.requires_grad]
    optimizer_s = measure_optimizer(trained, adaptive=config.optimizer.name not in {"sgd", "alrao"})

    def one_pass() -> None:
        task.total_loss(model, map_tensors(torch.clone, batch))[0].backward()
        model.zero_grad()

    passes: list[float] = []
    with undoing_passes(model, task):
        one_pass()  # the first one allocates memory and chooses kernels
        comm.barrier(LABEL)
        began, elapsed_ms = perf_counter(), 0
        while len(passes) < (_MAX_PASSES if elapsed_ms < _ENOUGH_MS else _MIN_PASSES):
            passes.append(time_once(one_pass, task.device))
            elapsed_ms = comm.start_max(int(1e3 * (perf_counter() - began)), LABEL).wait()
    return [config.accumulate * each + optimizer_s for each in passes]


def find_straggler(times: Sequence[Sequence[float]]) -> tuple[float, float]:
    """Return (the mean step time of all ranks but the slowest, how many times as long the slowest takes).

    That rank is slow only as far as even its fastest step is: a machine's noise lengthens steps, but not all of them.

    Args:
        times: each rank's (fastest, median) step time.
    """
    *others, (fastest, _) = sorted(map(tuple, times))
    step_s = harmonic_mean([usual for _, usual in others])
    return step_s, max(1.0, fastest / step_s)
