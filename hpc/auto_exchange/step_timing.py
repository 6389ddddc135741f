"""Measure a step of every rank, without changing the training."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from statistics import harmonic_mean, median
from time import perf_counter
from typing import Final

import torch
from torch import nn

from structlearn.hpc.accelerator.narrow_convolutions import NarrowConvolutionGuard
from structlearn.hpc.auto_exchange.device_timing import measure_optimizer, time_once
from structlearn.hpc.comm.communicator import Communicator, uses_nccl
from structlearn.hpc.config.exchange_choice.throughput_model import OWN_MESSAGE_BYTES, Workload
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import NCCL_BUCKET_MB
from structlearn.hpc.task.loss_reduction import preserve_loss_state
from structlearn.hpc.task.task import Task
from structlearn.tasks.batch_tree import Batch, map_tensors
from structlearn.torch_utils.restore_state import preserve_values, trial_pass

LABEL: Final = "measure a step (exchange.name: auto)"
_MIN_PASSES: Final = 2
_MAX_PASSES: Final = 8
_ENOUGH_MS: Final = 20
MIN_SLOWDOWN: Final = 1.5
"""A rank counts as slow from this factor on. Equal cores of a shared machine differ by less for seconds at a time."""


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
    )
    if uses_nccl(comm, task.device):
        work = replace(work, layers=1, bucket_mb=NCCL_BUCKET_MB)  # it packs the large gradients too
    steps: list[float] = []
    for _ in range(2):
        steps += time_steps(config, model, task, batch, comm)
        step_s, slowest = find_straggler(comm.all_gather([min(steps), median(steps)], LABEL))
        work = replace(work, step_s=step_s, slowest=slowest if slowest >= MIN_SLOWDOWN else 1.0)
        if work.slowest == 1:
            break
    return work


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
    with _undoing_passes(model, task):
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


@contextmanager
def _undoing_passes(model: nn.Module, task: Task) -> Iterator[None]:
    """Restore whatever forward and backward passes may change. That includes the weights of `Embedding(max_norm)`."""
    stateful = [
        task.regularizers,
        *task.regularizers.each,
        getattr(task, "criterion", None),
        getattr(task, "user", None),
    ]
    with trial_pass(model), preserve_values(model.parameters()), ExitStack() as stack:
        for each in stateful:
            stack.enter_context(preserve_loss_state(each, task.device))
        yield
