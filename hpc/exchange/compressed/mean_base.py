"""What the two forms of ``async_mean`` share: a rank offers a change whenever its last one has returned in a mean.

``mean_transport.py`` gives the order of the messages.
"""

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.exchange.asynchronous_base import AsynchronousExchange
from structlearn.hpc.exchange.compressed.codecs import CODECS
from structlearn.hpc.exchange.compressed.fused_rounds import build_rounds
from structlearn.hpc.exchange.compressed.mean_transport import Arrivals, MeanTransport
from structlearn.hpc.exchange.compressed.slice_owner import SliceOwner
from structlearn.hpc.exchange.messages.flat_weights import FlatWeights, frozen_names
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.messages.progress_thread import TransportOptions
from structlearn.methods.exchange import async_mean

SCHEDULE_FREE_DAMPING: Final = 0.5
"""The share of its pending steps that a rank leaves out of its weights under Schedule-Free.

With `auto`'s factor for many ranks, one rank's step is much noisier than the mean. On 4 to 64 simulated ranks, a
transformer learned best with one half.
"""


def momentum_of(optimizer: Optimizer) -> float:
    """Return the share of a step that the next one repeats: the lowest momentum, or first beta, of the groups."""
    return min(float(group.get("momentum") or (group.get("betas") or [0])[0] or 0) for group in optimizer.param_groups)


@dataclass(frozen=True)
class Offer:
    """A change of this rank that has not returned in a mean."""

    rows: Tensor
    steps: int


class MeanExchange(AsynchronousExchange):
    """Local steps, and rounds that average them. A subclass says what is offered, and how a mean moves the weights.

    Args:
        comm: the communicator of all ranks.
        model: this rank's model.
        optimizer: its optimizer, whose momentum is read.
        config: the section ``exchange``.
        pause_schedule: when the ranks pause.
        seed: the run's seed.
        deadline_s: longest wait for another rank, in seconds.
    """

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
        self._offer: Offer | None = None
        self._unsent_steps = 0
        self._transport: MeanTransport | None = None

    @abstractmethod
    def _start(self, weights: FlatWeights) -> None:
        """Build the rest of the state, once the anchor holds the mean of the ranks' weights. Collective."""

    @abstractmethod
    def _update_after_step(self, arrivals: Arrivals, new_offer: Tensor | None) -> None:
        """Apply the means to the weights, and encode ``new_offer`` if one is due."""

    @abstractmethod
    def _settle(self, arrivals: Arrivals) -> None:
        """Apply the last means before a pause, and take back an offer that is in none of them."""

    def load_kernels(self) -> None:
        """Compile ``rounds.c``, if it serves these weights."""
        if self.comm.size > 1:
            build_rounds(self._codec, FlatWeights(self.model, frozen=self._frozen))

    def resume(self, epoch: int, step: int) -> None:
        """Start training, or resume after a pause. Collective."""
        if self._weights is None and self.comm.size > 1:
            self._weights = weights = FlatWeights(self.model, frozen=self._frozen)
            self._anchor = weights.common(self.comm)
            self._owner = SliceOwner(weights, self._codec, self.comm.rank, self.comm.size)
            self._start(weights)
            if self._transport is not None:
                self._transport.owner = self._owner
        super().resume(epoch, step)

    def _open_transport(self, options: TransportOptions) -> MeanTransport:
        assert self._owner is not None
        return MeanTransport(options, self.comm.rank, self._owner)

    # --- one step --------------------------------------------------------------------------------------

    def _communicate(self, step: int) -> None:
        """Apply the means that have arrived, and offer the pending steps unless an offer is in flight."""
        transport, weights = self._transport, self._weights
        assert transport is not None
        assert weights is not None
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
        self._update_after_step(arrivals, rows)
        self._count(arrivals)
        if rows is None:
            self.counters.skipped += 1
            self.counters.round_steps += 1
            return
        self.counters.begin_round()
        transport.offer(rows, self._unsent_steps)
        self._offer, self._unsent_steps = Offer(rows, self._unsent_steps), 0

    def _apply_received(self) -> None:
        """Leave the means to the next step or pause. They block no message meanwhile."""

    def _count(self, arrivals: Arrivals) -> None:
        self.counters.sent += arrivals.include_offer
        self.counters.received += arrivals.rounds
        self.counters.bytes_sent += arrivals.bytes_sent

    def _steps_of_mean(self, arrivals: Arrivals) -> float:
        """Return the steps of an average rank that the last mean stands for."""
        return max(1.0, arrivals.last_steps / self.comm.size)

    # --- pauses ----------------------------------------------------------------------------------------

    def quiesce(self) -> None:
        """Complete the round in flight, and apply it. Collective."""
        super().quiesce()
        self._apply_last_means()

    def abandon_communication(self) -> None:
        """Apply the complete means. The rank keeps its own steps of a round that is not complete."""
        super().abandon_communication()
        self._apply_last_means()

    def _apply_last_means(self) -> None:
        if self._transport is None or self._weights is None:
            return
        arrivals = self._transport.take_arrivals()
        if arrivals.rounds or self._offer is not None:
            self._settle(arrivals)
            self._count(arrivals)
            self._offer = None

    def reset_to_model(self) -> None:
        """Start the anchor from the ranks' mean, at the next :meth:`resume`."""
        self._weights, self._anchor = None, torch.empty(0)

    def state_after_rank_loss(
        self, states: Sequence[dict[str, Any]], rank: int, ranks: int
    ) -> tuple[dict[str, Any], float]:
        """Give the survivors equal masses again. Their new exchange divides the slices among them."""
        return {"counters": {**states[rank]["counters"], "mass": 1 / len(states)}}, 1 - len(states) / ranks
