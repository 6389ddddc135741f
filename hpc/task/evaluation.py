"""Distributed evaluation: every rank scores its shard of the samples, and the sums are all-reduced."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial

import numpy as np
import torch
from torch import nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.processes_adapter import RankProcesses
from structlearn.hpc.data import BatchLoader
from structlearn.hpc.task.metrics.metric_set import MetricSet
from structlearn.hpc.task.recurrent_state import RecurrentState
from structlearn.hpc.task.score import Score
from structlearn.hpc.task.task import Task
from structlearn.tasks.batch_tree import Batch
from structlearn.tasks.model_call import ForwardFn
from structlearn.torch_utils.restore_state import preserve_values
from structlearn.torch_utils.undo_writes import is_ordinary


def evaluate_model(
    model: ForwardFn,
    batches: Iterable[Batch],
    task: Task,
    comm: Communicator,
    what: str,
    metrics: MetricSet | None = None,
    *,
    strict: bool = False,
    group: Communicator | None = None,
    dummy: Callable[[], Batch] = tuple,
) -> Score:
    """Evaluate a model on samples that are sharded over the ranks. Collective.

    Args:
        model: the same model on every rank, in evaluation mode.
        batches: this rank's shard of the samples; all samples if ``task.is_joint``.
        task: the task.
        comm: the ranks.
        what: name of the samples, for the message of a timeout.
        metrics: what to compute beside the task's own scores, from ``build_metrics``.
        strict: whether a metric's error is raised even if the loss is not finite.
        group: the ranks that share the model, if it is sharded.
        dummy: returns the batch that a rank of the group evaluates while others have batches left.
    """
    is_duplicate = task.is_joint and comm.rank > 0  # each scores all samples, but they may round differently
    observe = None
    if metrics is not None and metrics.entries:
        metrics.reset()  # the last evaluation may have ended with the loss of a rank
        observe = None if is_duplicate else partial(metrics.update, ranks=1 if task.is_joint else comm.size)
    if group is not None and group.size > 1:
        ignore = None if observe is None else lambda *_: None  # for an observer, a custom task calls the model again
        batches = _in_lockstep(batches, group, lambda: task.score_sums(model, [dummy()], ignore))
    with torch.no_grad(), task.scoring(), _using_buffers_of_rank_0(task.user_object, comm):
        total = task.score_sums(RecurrentState(model).wrap(model), batches, observe).cpu()
    if is_duplicate:
        total.zero_()
    comm.all_reduce_(total, f"evaluate on {what}")
    score = task.score_from_sums(total.tolist())
    return score if metrics is None else metrics.finish(score, comm, what, strict=strict)


def dummy_batch(loader: BatchLoader) -> Batch:
    """Return a small batch for `dummy`. It is not augmented, since mixup leaves no classes that could be scored."""
    return next(loader.indexed_batches([np.arange(2)]))


def _in_lockstep(batches: Iterable[Batch], group: Communicator, score_dummy: Callable[[], object]) -> Iterator[Batch]:
    """Yield a rank's batches. Then evaluate dummies while another rank of the group needs its shards of the model."""
    label = "evaluate a sharded model"
    for batch in batches:
        group.start_max(1, label).wait()
        yield batch
    while group.start_max(0, label).wait():
        score_dummy()


@contextmanager
def _using_buffers_of_rank_0(user: object, comm: Communicator) -> Iterator[None]:
    """Let a loss module score with the buffers that a run keeps. Each rank trains with its own. Collective."""
    buffers = []
    if comm.size > 1 and isinstance(user, nn.Module):
        own = [buffer for buffer in user.buffers() if is_ordinary(buffer) and buffer.numel()]
        shapes = comm.all_gather([list(buffer.shape) for buffer in own], "compare the buffers of the loss")
        buffers = own if shapes.count(shapes[0]) == comm.size else []
    with preserve_values(buffers):
        for buffer in buffers:
            buffer.copy_(RankProcesses(comm, "hear the buffers of the loss").broadcast(buffer))
        yield
