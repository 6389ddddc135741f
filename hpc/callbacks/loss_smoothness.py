"""The smoothness of the loss along the gradient in a run: the record's /smoothness."""

from collections.abc import Callable

import torch
from torch import Tensor, nn

from structlearn.gradients import Smoothness, smoothness
from structlearn.hpc.callbacks.callback import CallbackContext
from structlearn.hpc.callbacks.recording_callback import RecordingCallback
from structlearn.hpc.exchange import Exchange
from structlearn.hpc.files.record import Record
from structlearn.hpc.task.task import Task
from structlearn.tasks.batch_tree import map_tensors


class SmoothnessCallback(RecordingCallback):
    """Periodically measures the loss along the gradient of a step's first batch.

    Synchronous ranks measure together, on all their samples. Otherwise each rank has its own model, and the record has
    the rows of rank 0.

    Args:
        every: steps between two measurements.
        model: the model.
        task: its task.
        exchange: the distributed strategy.
        rate: returns the current learning rate.
    """

    def __init__(self, every: int, model: nn.Module, task: Task, exchange: Exchange, rate: Callable[[], float]) -> None:
        self._every, self._model, self._task, self._rate = every, model, task, rate
        self._mean = exchange.merge_weight_averages if exchange.replicated and exchange.comm.size > 1 else None
        self._pending: list[tuple[int, float, Tensor]] = []

    def on_step_start(self, context: CallbackContext) -> None:
        """Take a measurement if one is due; the result stays on the device."""
        if context.step % self._every:
            return
        lr, forward, batch = self._rate(), context.forward, context.batch
        found = smoothness(
            self._model, lambda: self._task.total_loss(forward, map_tensors(torch.clone, batch))[0], lr, mean=self._mean
        )
        self._pending.append((context.step, lr, torch.stack(found)))

    def record(self, record: Record) -> None:
        """Record the steps that were measured since the last call."""
        for step, lr, numbers in self._pending:
            record["smoothness"].append(
                step=step, lr=lr, **dict(zip(Smoothness._fields, numbers.tolist(), strict=True))
            )
        self._pending.clear()
