"""The default gossip, in which neighbors swap compressed differences of their weights (``gossip`` with ``compress``).

The arithmetic of a swap is in ``rounds.py``. Uncompressed gossip is GoSGD, in ``../gossip.py``.

Two fixed neighbors share a copy of the weights, the *anchor*, and send differences against it. Rejected: push-sum with
compressed weights, because weights do not compress to one bit; and CHOCO-SGD's broadcasts, which keep the mean only
with a common clock.
"""

import math
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.exchange.asynchronous_base import AsynchronousExchange, state_with_equal_mass
from structlearn.hpc.exchange.compressed.codecs import CODECS
from structlearn.hpc.exchange.compressed.corrected_exchange import CorrectedExchange
from structlearn.hpc.exchange.compressed.rounds import GossipPass, Outgoing, Rounds, Swap
from structlearn.hpc.exchange.gossip_mixing import mixing_steps_of_distances
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.flat_weights import FlatWeights, frozen_names
from structlearn.hpc.exchange.messages.gossip_transport import GossipTransport
from structlearn.hpc.exchange.messages.message_format import (
    MAX_MESSAGE_BYTES,
    Message,
    MessageHeader,
    Workspace,
)
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.messages.progress_thread import DUTY_EXPECTING, TransportOptions
from structlearn.hpc.exchange.strategy import Exchange
from structlearn.methods.exchange import gossip

MIXING: Final = 0.42
"""The fraction of their difference by which two neighbors move towards each other, if the codec does not overshoot.

A rank replies to others while its own offer is in flight, so it may give away parts of the same difference twice. With
replies that take several steps, 0.5 is at the edge of stability, and 0.6 beyond it.
"""
LOOKAHEAD: Final = 1.5
"""Steps by which a message extrapolates its sender's weights: about its age when it is applied.

Momentum makes the next steps similar to the last one. On 16 simulated ranks, 1 to 2.2 learned alike, and 4 less than 0.
"""
_MAX_CREDIT: Final = 2.0
"""Messages that a rank can save up while it has to skip them."""
_USUAL_ROUND_TRIP: Final = 2
"""Steps from an offer to its reply between equally fast ranks on a fast link."""
_FAST_ROUND_TRIP: Final = 3


def neighbors_of(rank: int, size: int, *, ring: bool) -> list[int]:
    """Return a rank's neighbors: the two beside it and, unless it is a ``ring``, the two at the best other distance.

    A rank keeps a copy of the weights for each neighbor, so it has at most four, however many ranks there are.
    """
    distances = [1] if ring or size < 4 else [1, _best_distance(size)]
    return list(dict.fromkeys((rank + sign * each) % size for sign in (1, -1) for each in distances))


def _best_distance(size: int) -> int:
    """Return the distance that mixes fastest together with 1: that of the circulant graph with the largest gap."""
    angles = 2 * np.pi * np.arange(1, size // 2 + 1) / size
    second_eigenvalues = [(np.cos(angles) + np.cos(each * angles)).max() for each in range(2, size // 2 + 1)]
    return 2 + int(np.round(second_eigenvalues, 9).argmin())  # rounded, so that all machines break ties alike


class OfferSchedule:
    """Decides to which neighbor a rank offers a swap next.

    Open offers each give away a part of the same difference, which is unstable if replies take long. So a rank has two
    at a time on a fast link, enough to send in every step, and otherwise one. An offer to a neighbor that replies much
    later than the others does not count, so that a slow or stalled rank does not hold up the gossip of the rest.

    Args:
        neighbors: the rank's neighbors.
    """

    def __init__(self, neighbors: list[int]) -> None:
        self._round_trips = dict.fromkeys(neighbors, _USUAL_ROUND_TRIP)
        """Steps until the last reply of each neighbor. The first is the one that has waited longest for a swap."""
        self._offered_at: dict[int, int] = {}

    def next_neighbor(self, step: int) -> int | None:
        """Return the neighbor to make an offer to after this step; None while the rank waits for a reply."""
        usual = max(_USUAL_ROUND_TRIP, min(self._round_trips.values()))
        awaited = sum(
            max(step - since, self._round_trips[each]) <= 2 * usual for each, since in self._offered_at.items()
        )
        if awaited >= (2 if usual <= _FAST_ROUND_TRIP else 1):
            return None
        return next((each for each in self._round_trips if each not in self._offered_at), None)

    def offered(self, neighbor: int, step: int) -> None:
        """Note an offer."""
        self._offered_at[neighbor] = step

    def swapped(self, neighbor: int, step: int) -> None:
        """Note a complete swap, whichever side has offered it."""
        last = self._round_trips.pop(neighbor)
        self._round_trips[neighbor] = step - self._offered_at.pop(neighbor) if neighbor in self._offered_at else last

    def withdraw_offers(self) -> None:
        """Forget the open offers."""
        self._offered_at.clear()


class _SwapTransport(GossipTransport):
    """Polls more often while idle: an offer comes unannounced, and grows stale until it is noticed."""

    idle_duty = 0.0

    def _progress_messages(self) -> float:
        return max(super()._progress_messages(), self.idle_duty)


class CompressedGossipStrategy(CorrectedExchange, AsynchronousExchange):
    """Asynchronous pairwise averaging, compressed against a copy of the weights that both neighbors hold.

    Two neighbors i and j share an *anchor* a. A swap is two messages, an offer and its reply; two offers that cross
    reply to each other. Rank i sends c_i = compress(x_i + k u_i - a), where u_i is its last step and k is
    :data:`LOOKAHEAD`, and j sends c_j. Each keeps training until it has both::

        x_i += f (c_j - c_i)        x_j += f (c_i - c_j)        a += (c_i + c_j) / 2

    with f from :data:`MIXING`. One gains exactly what the other loses, so the ranks' mean is unchanged and all keep
    the same mass. What compression has missed is still in x - a, and is sent in later swaps: that is the error
    feedback. The anchor plays the part of the public copies in CHOCO-SGD (Koloskova et al. 2019), but needs no common
    clock.

    Rejected: a sender that gives away its half at once, as in push-sum. Half of every rank's latest progress is then
    in flight, so all gradients are computed behind the mean, and most of the gain over one rank is lost.

    Anchors are kept in bfloat16. Both sides round alike, so that only limits how closely they agree. A checkpoint needs
    no anchors: a resumed run starts them from the ranks' mean.

    Args:
        comm: the communicator of all ranks.
        model: this rank's model.
        config: the section ``exchange``.
        pause_schedule: when the ranks pause.
        seed: the run's seed.
        deadline_s: longest wait for another rank, in seconds.
    """

    slow_rounds_advice = "lower the exchange's rho"

    def __init__(
        self,
        comm: Communicator,
        model: nn.Module,
        config: gossip,
        pause_schedule: PauseSchedule,
        *,
        seed: int,
        deadline_s: float,
    ) -> None:
        super().__init__(comm, model, config, pause_schedule, seed=seed, deadline_s=deadline_s)
        self._codec, self._rho = CODECS[config.compress], config.rho
        self._neighbors = neighbors_of(comm.rank, comm.size, ring=config.peers == "ring")
        if comm.size > 1:
            distances = [(neighbor - comm.rank) % comm.size for neighbor in self._neighbors]
            self.mixing_steps = mixing_steps_of_distances(distances, comm.size, config.rho)
        self._schedule = OfferSchedule(self._neighbors)
        self._frozen = frozen_names(model)
        self._weights: FlatWeights | None = None
        self._anchors: dict[int, Tensor] = {}
        self._rounds = Rounds(self._codec)
        self._before_step: Tensor | None = None
        """See :attr:`GossipPass.before_step`. A pause frees it."""
        self._offers: dict[int, Tensor] = {}
        """What this rank has sent to the neighbors whose message it does not have yet."""
        self._unanswered: dict[int, Tensor] = {}
        """The neighbors' offers to which this rank has not replied yet, the oldest first."""
        self._credit = comm.rank / comm.size  # so that rare offers are spread over the steps
        """The messages that this rank may send: it gains ``rho`` with each step."""
        self._step = 0
        self._inboxes: list[Message] = []
        self._transport: GossipTransport | None = None

    def resume(self, epoch: int, step: int) -> None:
        """Start training, or resume after a pause. Collective."""
        if self._weights is None and self.comm.size > 1:
            self._weights = FlatWeights(self.model, frozen=self._frozen)
            common = self._weights.common(self.comm, torch.bfloat16)
            self._anchors = {
                each: common if each == self._neighbors[-1] else common.clone() for each in self._neighbors
            }
            self._resize_messages()
        if self._weights is not None:
            self._rounds = Rounds(self._codec, self._weights.blocks)
            self._update_weights([])
        self._follow_correction()
        super().resume(epoch, step)

    def _follow_correction(self) -> None:
        """On skewed data, deny `auto` its factor for the ranks, unless all ranks are neighbors.

        In single runs on 8 simulated ranks, the factor cost an MLP 7 points and a CNN 3.6. On 4 it gained that CNN 1.
        """
        if self.correction is not None and self.correction.is_on and len(self._neighbors) < self.comm.size - 1:
            self.mixing_steps = math.inf

    def _open_transport(self, options: TransportOptions) -> GossipTransport:
        assert self._weights is not None
        largest = self._placeholder(self._weights.blocks + len(self._weights.buckets))  # a cut may add padding
        workspace = Workspace() if len(largest) > MAX_MESSAGE_BYTES else None
        outbox, *self._inboxes = [
            Message([[largest]], "uint8", workspace=workspace) for _ in range(1 + len(self._neighbors))
        ]
        self._resize_messages()
        transport = _SwapTransport(options, outbox, self._inboxes)
        transport.idle_duty = self._rho * DUTY_EXPECTING
        return transport

    def _placeholder(self, blocks: int) -> Tensor:
        """Return a tensor with the length and the device of encoded blocks, but without their memory."""
        assert self._weights is not None
        return torch.empty(1, dtype=torch.uint8, device=self._weights.device).expand(blocks * self._codec.block_bytes)

    def _resize_messages(self) -> None:
        assert self._weights is not None
        for message in self._inboxes:
            message.set_slices([[self._placeholder(self._weights.blocks)]])

    def _max_steps_per_round(self) -> float:
        # On 16 simulated ranks, a CNN lost 0.6 points with 1.6 steps, and four with 2.2 and skipped messages.
        return _USUAL_ROUND_TRIP / self._rho

    # --- one step --------------------------------------------------------------------------------------

    def _communicate(self, step: int) -> None:
        """Complete the swaps whose replies have arrived. Then send at most one message: a reply, or else an offer."""
        transport = self._transport
        assert transport is not None
        self._advance_correction(step)
        self._follow_correction()
        self._step, self._credit = step, self._credit + self._rho
        if self._inline:
            transport.progress()  # what has arrived during this step
        swaps = self._receive()
        self.counters.round_steps += len(self._offers)
        to = self._next_receiver() if transport.can_send() else None
        if to is None:
            self._update_weights(swaps)
        else:
            self._send(to, swaps)
        if self._credit >= _MAX_CREDIT:
            self._credit -= 1
            self.counters.skipped += 1

    def _next_receiver(self) -> int | None:
        if self._unanswered:
            return next(iter(self._unanswered))
        return self._schedule.next_neighbor(self._step) if self._credit >= 1 else None

    def _send(self, to: int, swaps: list[Swap]) -> None:
        """Complete the swaps, and send a neighbor the reply to its offer, or else an offer."""
        transport, weights = self._transport, self._weights
        assert transport is not None
        assert weights is not None
        weights.check_frozen()
        if swaps:
            rows = swaps[0].sent  # the pass has used each of its blocks before it writes that
        else:
            rows = torch.empty((weights.blocks, self._codec.block_bytes), dtype=torch.uint8, device=weights.device)
        offer = self._unanswered.pop(to, None)
        self._update_weights(swaps, Outgoing(self._anchors[to], rows, replies_to=offer))
        transport.outbox.set_slices([[rows.view(-1)]])
        transport.outbox.pack(MessageHeader(0, self._step, 0, time.time_ns(), self.comm.rank, self.structure_version))
        transport.push(to, size := transport.outbox.size(0))
        self._credit -= 1
        self.counters.sent += 1
        self.counters.bytes_sent += size
        if offer is None:
            self._offers[to] = rows
            self._schedule.offered(to, self._step)
            self.counters.begin_round()
        else:
            self._schedule.swapped(to, self._step)

    def _apply_received(self) -> None:
        swaps = self._receive()
        if swaps:
            self._update_weights(swaps)

    def _receive(self) -> list[Swap]:
        """Keep the offers that have arrived, and return the swaps whose replies have."""
        transport, swaps = self._transport, []
        assert transport is not None
        while transport.arrived:
            message = transport.arrived.popleft()
            header = message.read_header()
            header.check_structure(self.structure_version)
            # A copy: inboxes may share their memory on the device, and one that waited for the outbox could deadlock.
            rows = message.received_views(0)[0].view(-1, self._codec.block_bytes).clone()
            if header.sender in self._offers:
                swaps.append(Swap(self._anchors[header.sender], self._offers.pop(header.sender), rows))
                self._schedule.swapped(header.sender, self._step)
            else:
                self._unanswered[header.sender] = rows
            transport.release(message)
            self.counters.received += 1
        return swaps

    def _update_weights(self, swaps: list[Swap], outgoing: Outgoing | None = None) -> None:
        """Make a :class:`GossipPass`."""
        assert self._weights is not None
        if self._before_step is None:
            self._before_step = self._weights.zeros(torch.bfloat16)
        work = GossipPass(
            reference=self._anchors[self._neighbors[0]],
            before_step=self._before_step,
            swaps=swaps,
            outgoing=outgoing,
            mixing=MIXING / self._codec.overshoot,
            lookahead=LOOKAHEAD,
        )
        moves_weights = bool(swaps) or (outgoing is not None and outgoing.replies_to is not None)
        for part in self._weights.parts():
            self._rounds.gossip(part, work)
            if moves_weights:
                part.store()
            if moves_weights and part.is_rounded:  # or the rounding would count as a step
                part.load()
                self._rounds.gossip(part, replace(work, swaps=[], outgoing=None))
        if moves_weights:
            self._update_spectral_norms()

    # --- pauses ----------------------------------------------------------------------------------------

    def quiesce(self) -> None:
        """Complete the swaps whose two messages were sent. An offer without a reply has moved nothing. Collective."""
        super().quiesce()
        self._offers.clear()
        self._unanswered.clear()
        self._schedule.withdraw_offers()
        self._before_step = None

    def restructure(self, carry: CutTransform) -> None:
        """Prune the anchors like the weights."""
        super().restructure(carry)
        if (before := self._weights) is not None:
            self._weights = before.after_cut()
            for neighbor, anchor in self._anchors.items():
                self._anchors[neighbor] = self._weights.carry(anchor, before, carry)
            self._resize_messages()

    def reset_to_model(self) -> None:
        """Start the anchors from the new weights, at the next :meth:`resume`."""
        super().reset_to_model()
        self._weights, self._anchors = None, {}

    def state_after_rank_loss(
        self, states: Sequence[dict[str, Any]], rank: int, ranks: int
    ) -> tuple[dict[str, Any], float]:
        """Give the survivors equal masses again."""
        return state_with_equal_mass(states, rank, ranks)


def build_strategy(
    config: Config, comm: Communicator, model: nn.Module, _optimizer: Optimizer, pause_schedule: PauseSchedule
) -> Exchange:
    """Build the strategy for a configuration."""
    assert isinstance(config.exchange, gossip)
    return CompressedGossipStrategy(
        comm, model, config.exchange, pause_schedule, seed=config.seed, deadline_s=config.compute.deadline_s
    )
