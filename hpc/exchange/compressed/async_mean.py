"""``async_mean`` with 4 or 8 bits: a compressed mean of all ranks' changes, for which no rank waits."""

from typing import Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.exchange.compressed.mean_base import SCHEDULE_FREE_DAMPING, MeanExchange, momentum_of
from structlearn.hpc.exchange.compressed.mean_transport import Arrivals
from structlearn.hpc.exchange.compressed.rounds import AsyncMeanPass, OffsetFactors
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.flat_weights import FlatWeights
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.strategy import Exchange
from structlearn.methods.exchange import async_mean
from structlearn.torch_utils.optimizer_traits import optimizer_traits

MAX_STEPS_PER_MEAN: Final = 1.5
"""Longer rounds get a warning. With two steps in a round, a CNN on 16 ranks learned less than under gossip."""


class AsyncMeanStrategy(MeanExchange):
    """Local steps, which the mean of all ranks' steps replaces as soon as that has arrived.

    A rank's weights are::

        x = anchor + pending + offset

    The *anchor* is the sum of all means so far, and the same on all ranks. *Pending* are the rank's steps that no mean
    contains yet. It offers them, compressed. When a mean contains the offer, exactly what was sent leaves `pending`,
    so what compression has missed is offered again: that is the error feedback.

    The *offset* moves the point at which gradients are taken, and is never sent. With momentum b, a pending step
    repeats b U of the rank's own last step U, where the mean will repeat b M of the last mean step M. So it is::

        offset = b (M - U) + lookahead M

    Schedule-Free has no momentum. Its offset takes back a part of the pending steps, :data:`SCHEDULE_FREE_DAMPING`.

    A pause removes the offset, and moves each owner's residual into its weights. The mean of the ranks' weights is then
    the initial weights plus the mean of all steps. So a checkpoint needs nothing else, and any number of ranks can
    continue from it, with new slices.
    """

    slow_rounds_advice = "send less with local_sgd, or with gossip if the ranks differ in speed"

    def _start(self, weights: FlatWeights) -> None:
        self._offset: Tensor | None = None
        self._offers_since_pause = 0
        self._has_narrow_weights = any(
            each.dtype != weights.dtype for bucket in weights.buckets for each in bucket.weights
        )

    def _max_steps_per_round(self) -> float:
        return MAX_STEPS_PER_MEAN

    def _update_after_step(self, arrivals: Arrivals, new_offer: Tensor | None) -> None:
        if arrivals.rounds or new_offer is not None:
            self._update_weights(arrivals, self._offset_factors(arrivals), new_offer)
        self._offers_since_pause += new_offer is not None

    def _offset_factors(self, arrivals: Arrivals) -> OffsetFactors:
        if self._offers_since_pause < 2:  # the first also carries any change of the weights during the pause
            return OffsetFactors()
        if optimizer_traits(self._optimizer).exchanged_state:
            return OffsetFactors(pending=-SCHEDULE_FREE_DAMPING)
        momentum = momentum_of(self._optimizer)
        if not momentum or self._offer is None:
            return OffsetFactors()
        age = (self._offer.steps + 1) / 2
        repeated = sum(momentum ** (age + each) for each in range(self._unsent_steps))
        steps_of_mean = self._steps_of_mean(arrivals)
        return OffsetFactors(mean=(repeated + self._lookahead) / steps_of_mean, offer=-repeated / self._offer.steps)

    def _update_weights(self, arrivals: Arrivals, factors: OffsetFactors, new_offer: Tensor | None) -> None:
        """Add the means to the anchor, renew the offset, and encode the pending steps into ``new_offer``."""
        weights, owner = self._weights, self._owner
        assert owner is not None
        assert weights is not None
        if self._offset is None and (factors != OffsetFactors() or self._has_narrow_weights):
            self._offset = weights.zeros(torch.bfloat16)
        work = AsyncMeanPass(
            anchor=self._anchor,
            older_sum=arrivals.older_sum,
            means=arrivals.means,
            offer=None if self._offer is None else self._offer.rows,
            has_offer_returned=arrivals.include_offer,
            new_offer=new_offer,
            offset=self._offset,
            factors=factors,
        )
        for part in weights.parts():
            owner.rounds.async_mean(part, work)
            part.store()
            if part.is_rounded:  # the error of rounding joins the offset, or it would be sent as a step
                assert self._offset is not None
                exact = part.blocks.clone()
                part.load()
                self._offset[part.rows].add_(part.blocks.sub_(exact))
                del exact  # before the next is allocated
        self._update_spectral_norms()

    def _settle(self, arrivals: Arrivals) -> None:
        """Move all state into the weights."""
        weights, owner = self._weights, self._owner
        assert owner is not None
        assert weights is not None
        self._update_weights(arrivals, OffsetFactors(), None)
        self._offset = None
        self._unsent_steps = self._offers_since_pause = 0
        _add_blocks(weights, owner.take_residual().mul_(self.comm.size), owner.slices[self.comm.rank])

    def restructure(self, carry: CutTransform) -> None:
        """Divide the pruned weights into new slices, at the next :meth:`resume`."""
        super().restructure(carry)
        self.reset_to_model()


def _add_blocks(weights: FlatWeights, blocks: Tensor, rows: slice) -> None:
    """Add blocks from the host to the weights that ``rows`` covers, in whichever parts these are."""
    for part in weights.parts():
        start, stop = max(rows.start, part.rows.start), min(rows.stop, part.rows.stop)
        if start < stop:
            target = part.blocks[start - part.rows.start : stop - part.rows.start]
            target.add_(blocks[start - rows.start : stop - rows.start].to(target.device))
            part.store()


def build_strategy(
    config: Config, comm: Communicator, model: nn.Module, optimizer: Optimizer, pause_schedule: PauseSchedule
) -> Exchange:
    """Build the strategy for a configuration."""
    assert isinstance(config.exchange, async_mean)
    return AsyncMeanStrategy(
        comm, model, optimizer, config.exchange, pause_schedule, seed=config.seed, deadline_s=config.compute.deadline_s
    )
