"""Distributed evaluation: every rank scores its shard of the samples, and the sums are all-reduced."""

from collections.abc import Iterable

import torch

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.data.batch_tree import Batch
from structlearn.hpc.task.model_call import ForwardFn
from structlearn.hpc.task.recurrent_state import RecurrentState
from structlearn.hpc.task.score import Score
from structlearn.hpc.task.task import Task


def evaluate_model(model: ForwardFn, batches: Iterable[Batch], task: Task, comm: Communicator, what: str) -> Score:
    """Evaluate a model on samples that are sharded over the ranks. Collective.

    Args:
        model: the same model on every rank, in evaluation mode.
        batches: this rank's shard of the samples; all samples if ``task.is_joint``.
        task: the task.
        comm: the ranks.
        what: name of the samples, for the message of a timeout.
    """
    with torch.no_grad():
        total = task.score_sums(RecurrentState(model).wrap(model), batches).cpu()
    if task.is_joint and comm.rank > 0:  # each has scored all samples, but they may round differently
        total.zero_()
    comm.all_reduce_(total, f"evaluate on {what}")
    return task.score_from_sums(total.tolist())
