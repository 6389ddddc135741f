"""A compressed mean of all ranks' changes, for which no rank waits (``async_mean``).

``mean_transport.py`` gives the order of the messages.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.exchange.asynchronous_base import AsynchronousExchange, state_with_equal_mass
from structlearn.hpc.exchange.compressed.codecs import CODECS
from structlearn.hpc.exchange.compressed.corrected_exchange import CorrectedExchange
from structlearn.hpc.exchange.compressed.mean_transport import Arrivals, MeanTransport
from structlearn.hpc.exchange.compressed.rounds import AsyncMeanPass, OffsetFactors
from structlearn.hpc.exchange.compressed.slice_owner import SliceOwner
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.flat_weights import FlatWeights, frozen_names
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.messages.progress_thread import TransportOptions
from structlearn.hpc.exchange.strategy import Exchange
from structlearn.methods.exchange import async_mean
from structlearn.torch_utils.optimizer_traits import optimizer_traits

SCHEDULE_FREE_DAMPING: Final = 0.5
"""The share of its pending steps that a rank leaves out of its weights under Schedule-Free.

With `auto`'s factor for many ranks, one rank's step is much noisier than the mean. On 4 to 64 simulated ranks, a
transformer learned best with one half.
"""
MAX_STEPS_PER_MEAN: Final = 1.5
"""Longer rounds get a warning. With two steps in a round, a CNN on 16 ranks learned less than under gossip."""


def momentum_of(optimizer: Optimizer) -> float:
    """Return the share of a step that the next one repeats: the lowest momentum, or first beta, of the groups."""
    return min(float(group.get("momentum") or (group.get("betas") or [0])[0] or 0) for group in optimizer.param_groups)


@dataclass(frozen=True)
class _Offer:
    """A change of this rank that has not returned in a mean."""

    rows: Tensor
    steps: int


class AsyncMeanStrategy(CorrectedExchange, AsynchronousExchange):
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

    Args:
        comm: the communicator of all ranks.
        model: this rank's model.
        optimizer: its optimizer, whose momentum is read.
        config: the section ``exchange``.
        pause_schedule: when the ranks pause.
        seed: the run's seed.
        deadline_s: longest wait for another rank, in seconds.
    """

    slow_rounds_advice = "send less with local_sgd, or with gossip if the ranks differ in speed"

    def __init__(
        self,
        comm: Communicator,
        model: nn.Module,
        optimizer: Optimizer,
        config: async_mean,
        pause_schedule: PauseSchedule,
        *,
        seed: int,
        deadline_s: float,
    ) -> None:
        super().__init__(comm, model, config, pause_schedule, seed=seed, deadline_s=deadline_s)
        self._optimizer, self._codec, self._lookahead = optimizer, CODECS[config.compress], config.lookahead
        self.mixing_steps = 1.0
        self._frozen = frozen_names(model)
        self._weights: FlatWeights | None = None
        self._owner: SliceOwner | None = None
        self._anchor = torch.empty(0)
        self._offset: Tensor | None = None
        self._has_narrow_weights = False
        self._offer: _Offer | None = None
        self._unsent_steps = 0
        self._offers_since_pause = 0
        self._transport: MeanTransport | None = None

    def resume(self, epoch: int, step: int) -> None:
        """Start training, or resume after a pause. Collective."""
        if self._weights is None and self.comm.size > 1:
            self._weights = weights = FlatWeights(self.model, frozen=self._frozen)
            self._anchor = weights.common(self.comm)
            self._has_narrow_weights = any(
                each.dtype != weights.dtype for bucket in weights.buckets for each in bucket.weights
            )
            self._owner = SliceOwner(weights, self._codec, self.comm.rank, self.comm.size)
            if self._transport is not None:
                self._transport.owner = self._owner
        super().resume(epoch, step)

    def _open_transport(self, options: TransportOptions) -> MeanTransport:
        assert self._owner is not None
        return MeanTransport(options, self.comm.rank, self._owner)

    def _max_steps_per_round(self) -> float:
        return MAX_STEPS_PER_MEAN

    # --- one step --------------------------------------------------------------------------------------

    def _communicate(self, step: int) -> None:
        """Apply the means that have arrived, and offer the pending steps unless an offer is in flight."""
        transport, weights = self._transport, self._weights
        assert transport is not None
        assert weights is not None
        self._advance_correction(step)
        transport.note_step()
        self._unsent_steps += 1
        if self._offer is not None and not transport.has_offer_returned():
            # A mean that misses this step is a whole step late, so it also gets the time of the optimizer's kernels.
            self.host_lead.wait_for_queue()
        if self._inline:
            transport.progress()  # what has arrived during this step
        arrivals = transport.take_arrivals()
        rows = None
        if self._offer is None or arrivals.include_offer:
            weights.check_frozen()
            rows = self._anchor.new_empty((weights.blocks, self._codec.block_bytes), dtype=torch.uint8)
        if arrivals.rounds or rows is not None:
            self._update_weights(arrivals, self._offset_factors(arrivals), rows)
        if rows is None:
            self.counters.skipped += 1
            self.counters.round_steps += 1
            return
        self.counters.begin_round()
        transport.offer(rows, self._unsent_steps)
        self._offer, self._unsent_steps = _Offer(rows, self._unsent_steps), 0
        self._offers_since_pause += 1

    def _apply_received(self) -> None:
        """Leave the means to the next step or pause. They block no message meanwhile."""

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
        steps_of_mean = max(1.0, arrivals.last_steps / self.comm.size)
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
        self.counters.sent += arrivals.include_offer
        self.counters.received += arrivals.rounds
        self.counters.bytes_sent += arrivals.bytes_sent

    # --- pauses ----------------------------------------------------------------------------------------

    def quiesce(self) -> None:
        """Complete the round in flight, and move all state into the weights. Collective."""
        super().quiesce()
        self._settle()

    def abandon_communication(self) -> None:
        """Apply the complete means. The rank keeps its own steps of a round that is not complete."""
        super().abandon_communication()
        self._settle()

    def _settle(self) -> None:
        weights, owner = self._weights, self._owner
        if self._transport is None or weights is None or owner is None:
            return
        arrivals = self._transport.take_arrivals()
        if not arrivals.rounds and self._offer is None:
            return
        self._update_weights(arrivals, OffsetFactors(), None)
        self._offer = self._offset = None
        self._unsent_steps = self._offers_since_pause = 0
        _add_blocks(weights, owner.take_residual().mul_(self.comm.size), owner.slices[self.comm.rank])

    def restructure(self, carry: CutTransform) -> None:
        """Divide the pruned weights into new slices, at the next :meth:`resume`."""
        super().restructure(carry)
        self._weights, self._anchor = None, torch.empty(0)

    def reset_to_model(self) -> None:
        """Start the anchor from the ranks' mean, at the next :meth:`resume`."""
        super().reset_to_model()
        self._weights, self._anchor = None, torch.empty(0)

    def state_after_rank_loss(
        self, states: Sequence[dict[str, Any]], rank: int, ranks: int
    ) -> tuple[dict[str, Any], float]:
        """Give the survivors equal masses again. Their new exchange divides the slices among them."""
        return state_with_equal_mass(states, rank, ranks)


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
