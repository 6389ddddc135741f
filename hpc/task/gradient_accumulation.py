"""The loss of one optimizer step whose batch is split over ranks and gradient accumulation steps."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Final

import torch
from torch import Tensor, nn

from structlearn.hpc.comm.communicator import Communicator, sum_over_ranks_
from structlearn.hpc.task.loss_buffer import NO_LOSS
from structlearn.hpc.task.task import Task
from structlearn.tasks.batch_tree import Batch
from structlearn.tasks.model_call import ForwardFn
from structlearn.torch_utils.reductions import upcast
from structlearn.torch_utils.shards import local_shard

_OPERATION: Final = "add up the weights of the batches"


class GradientAccumulator:
    """Scales the losses of a step's batches, so that their gradients add up to the gradient of the global batch.

    In a plain mean all batches count equally. In a weighted mean each counts by its weight, the denominator of its
    mean. The total weight is known only at the last batch, so the earlier gradients are weighted sums until then. They
    are divided right before the last backward pass, during which the all-reduce starts.

    Args:
        task: the task.
        model: the model whose gradients accumulate.
        batches: number of batches of this rank in the step.
        comm: the ranks that average their gradients in this step.
        mean_batches: the mean of their numbers of batches, if these differ.
        waiting: returns the context in which :meth:`add` waits for them.
        on_divide: called with the total weight when the earlier gradients are divided by it.
        keeps_objective: whether :meth:`objective` will be called.
    """

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        batches: int,
        comm: Communicator,
        mean_batches: int | None = None,
        waiting: Callable[[], AbstractContextManager[None]] = nullcontext,
        on_divide: Callable[[Tensor], None] | None = None,
        *,
        keeps_objective: bool = False,
    ) -> None:
        self._on_divide, self._keeps_objective = on_divide, keeps_objective
        self._task, self._comm, self._waiting = task, comm, waiting
        self._batches, self._mean_batches = batches, mean_batches or batches
        self._has_equal_shares = mean_batches is None
        # After a forward pass, a sharded model holds other parameters than those that have the gradients.
        self._accumulating = list(model.parameters()) if self._batches > 1 else []
        self._losses: list[Tensor] = []
        self._scaled_losses: list[Tensor] = []
        self.regularizer_losses: list[Tensor] = []
        """The detached sum of the regularizers' terms, for each batch that has any."""
        self._weights: list[Tensor] = []
        self._total: Tensor | None = None
        """The total weight of a rank's batches, averaged over the ranks."""

    def add(self, forward: ForwardFn, batch: Batch) -> Tensor:
        """Return the scaled loss of the next batch, to call ``backward`` on. Collective for the last one."""
        terms: list[Tensor] = []
        scaled_loss = self._scaled_loss(forward, batch, terms)
        if terms:
            with torch.no_grad():  # a custom term may be a number, or have the shape [1]
                self.regularizer_losses.append(sum(terms, scaled_loss.new_zeros(())).view(()))
        if self._keeps_objective:
            self._scaled_losses.append(scaled_loss.detach())
        return scaled_loss

    def _scaled_loss(self, forward: ForwardFn, batch: Batch, terms: list[Tensor]) -> Tensor:
        found = self._task.batch_loss(forward, batch)
        if self._task.batch_reduction == "sum":
            found.loss = found.loss * (self._mean_batches * self._comm.size)
        self._losses.append(found.reported)
        loss, weight = found.loss, found.weight
        if weight is None:
            total_loss = found.total(terms)
            return total_loss / self._mean_batches if self._mean_batches > 1 else total_loss
        self._weights.append(weight)
        penalty = found.terms(terms)
        if len(self._weights) < self._batches:
            return (loss + penalty) * weight.to(loss.dtype)
        loss_share, penalty_share = self._normalize()
        return loss * loss_share.to(loss.dtype) + penalty * penalty_share.to(loss.dtype)

    def _normalize(self) -> tuple[Tensor, Tensor]:
        """Divide the gradients so far by the total weight. Return the last batch's shares of loss and regularizers."""
        last = self._weights[-1]
        means = torch.stack([torch.stack(self._weights).sum(), last])
        if self._comm.size > 1:
            with self._waiting():
                sum_over_ranks_(self._comm, means, _OPERATION)
            means = means / self._comm.size
        self._total, mean_last = means
        empty = self._total == 0
        total = torch.where(empty, 1.0, self._total)
        for parameter in self._accumulating:
            if parameter.grad is not None:
                local_shard(parameter.grad).div_(total)
        if self._on_divide is not None:
            self._on_divide(total)
        return last / total, torch.where(empty, 1.0, mean_last / total)

    def objective(self) -> Tensor:
        """Return the value that this rank's gradients are the derivative of, with the regularizers' terms."""
        assert self._keeps_objective
        *earlier, objective = self._scaled_losses
        divisor = 1.0 if self._total is None else torch.where(self._total == 0, 1.0, self._total)
        for loss in earlier:
            objective = objective + loss / divisor
        return objective

    def loss(self) -> Tensor:
        """Return this rank's loss of the step; the mean over the ranks is that of the global batch.

        With unequal shares the ranks' own means would not give that. Each then gets the global loss, in a collective.
        """
        if self._total is None:
            loss = torch.stack(self._losses).mean() if self._batches > 1 else self._losses[0]
            return loss if self._has_equal_shares else self._mean_over_ranks(loss, self._batches / self._mean_batches)
        loss = (torch.stack(self._weights) / self._total * torch.stack(self._losses)).sum()
        return torch.where(self._total == 0, NO_LOSS, loss if self._has_equal_shares else self._mean_over_ranks(loss))

    def _mean_over_ranks(self, loss: Tensor, weight: float = 1.0) -> Tensor:
        part = upcast(loss) * (weight / self._comm.size)
        sum_over_ranks_(self._comm, part.view(1), "average the loss of the step")
        return part
