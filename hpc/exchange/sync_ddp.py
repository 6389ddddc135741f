"""Synchronous data-parallel training (``sync``), as in DDP: gradients are all-reduced in every step.

See Blot 2018, algorithm 1.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import ClassVar

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator, sum_over_ranks_, uses_nccl
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Sync as SyncConfig
from structlearn.hpc.exchange.gradient_averaging import GradientAveraging
from structlearn.hpc.exchange.messages.exchanged_tensors import summed_tensors_of
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.gradient_buckets import GradientObserver, GradientReducer
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.strategy import Exchange


class SyncStrategy(GradientAveraging):
    """All ranks step with the mean of their gradients, so their models stay identical.

    Each rank's gradient is the mean over its mini-batch, and all mini-batches have the same size b. The mean over
    W ranks is then the gradient of the mean loss over the global batch of W b samples. So W ranks with batch b match
    one rank with batch W b, up to rounding.

    A hook on each parameter notifies the :class:`GradientReducer` in every ``backward`` on this model. Code that needs
    gradients for another purpose calls ``torch.autograd.grad``, which runs no hooks. A single rank has no hooks.

    Args:
        comm: the communicator of all ranks.
        model: this rank's model.
        pause_schedule: when the ranks pause.
        config: the section ``exchange``.
        extra_sums: returns further tensors to sum over ranks in every step, after the gradients: the likelihoods of
            Alrao's heads. The posterior over the heads is part of the model, so it must be the same on all ranks.
            (Other strategies mix it like the weights.)
    """

    replicated: ClassVar[bool] = True
    sends_whole_gradients: ClassVar[bool] = True

    def __init__(
        self,
        comm: Communicator,
        model: nn.Module,
        pause_schedule: PauseSchedule,
        config: SyncConfig = SyncConfig(),  # noqa: B008
        extra_sums: Callable[[], Sequence[torch.Tensor]] = tuple,
    ) -> None:
        super().__init__(comm, model, pause_schedule)
        self._config, self._extra_sums = config, extra_sums
        self._buckets: GradientReducer | None = None
        self.single_round = True
        """Whether the last step needed only one round, that is, no gradient arrived late."""
        if comm.size > 1:
            self._register_hooks()

    def _register_hooks(self) -> None:
        """Register a hook on each parameter that reports when its gradient is ready."""
        parameters = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        limit, payload = self._config.bucket_bytes, getattr(torch, self._config.sent_format)
        if parameters and uses_nccl(self.comm, parameters[0].device):
            limit = self._config.nccl_bucket_bytes
        self._buckets = GradientReducer(self.comm, parameters, limit, payload)
        for index, parameter in enumerate(parameters):
            self._hooks.append(
                parameter.register_post_accumulate_grad_hook(partial(_on_gradient_ready, self._buckets, index))
            )

    def observe_gradients(self, observer: GradientObserver) -> None:
        """Pass this step's local gradients to ``observer`` before they are averaged. Does nothing on a single rank."""
        if self._buckets is not None:
            self._buckets.observer = observer

    def before_backward(self, *, last: bool) -> None:
        """Send gradients only in the last backward pass of a step; earlier passes accumulate, as in DDP's no_sync."""
        if self._buckets is not None:
            self._buckets.complete = last

    def after_backward(self) -> None:
        """Wait for the averaged gradients. A parameter gets none if no rank has used it."""
        if self._buckets is None:
            return
        start = time.perf_counter()
        self._buckets.notice = self.buffers.has_unseen_writes() if self.buffers.is_needed else None
        rounds = self._buckets.finish()
        if self._buckets.notice:
            self.buffers.find_changes()
        self._buckets.observer, self.single_round = None, rounds == 1
        for values in self._extra_sums():
            sum_over_ranks_(self.comm, values, "sum the likelihoods of Alrao's heads")
        self.counters.seconds_blocked += time.perf_counter() - start
        self.counters.count_all_reduce(rounds * self._buckets.nbytes)

    def after_step(self, step: int) -> None:
        """Do nothing: the weights are already identical."""

    def restructure(self, carry: CutTransform) -> None:
        """Rebuild the buckets and hooks for the pruned model."""
        super().restructure(carry)
        if self.comm.size > 1:
            self._remove_hooks()
            self._register_hooks()


def _on_gradient_ready(buckets: GradientReducer, index: int, _parameter: torch.Tensor) -> None:
    buckets.mark_ready(index)


def build_strategy(
    config: Config, comm: Communicator, model: nn.Module, _optimizer: Optimizer, pause_schedule: PauseSchedule
) -> Exchange:
    """Build the strategy for a configuration."""
    assert isinstance(config.exchange, SyncConfig)
    return SyncStrategy(comm, model, pause_schedule, config.exchange, summed_tensors_of(model))
