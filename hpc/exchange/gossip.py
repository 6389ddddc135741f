"""GoSGD (``gosgd``, or ``gossip`` with ``compress: none``): each rank occasionally pushes its weights to a peer.

The default gossip, with one bit for each weight, is another algorithm, in ``compressed/gossip.py``. This one is that of
Blot 2018, algorithms 3 and 4. No rank waits, and ``messages/gossip_transport.py`` gives the order of the messages.
"""

import math
import time
from collections.abc import Sequence
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Gossip as GossipConfig
from structlearn.hpc.exchange import push_sum
from structlearn.hpc.exchange.asynchronous_base import MAX_STEPS_PER_ROUND, AsynchronousExchange
from structlearn.hpc.exchange.gossip_peers import GossipDraws, build_peer_selector, matrix_checksum, push_mixing_steps
from structlearn.hpc.exchange.messages.exchanged_tensors import (
    UntrainedTensors,
    averages_by_parameter,
    init_optimizer_state,
    message_dtype,
    running_averages,
    weights_and_buffers,
    zero_optimizer_state,
)
from structlearn.hpc.exchange.messages.flat_layout import CutTransform, FlatLayout, keys_by_slice, tensors_by_key
from structlearn.hpc.exchange.messages.gossip_transport import GossipTransport
from structlearn.hpc.exchange.messages.message_format import (
    MAX_MESSAGE_BYTES,
    Message,
    MessageHeader,
    Payload,
    SliceLayout,
    Workspace,
)
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.messages.progress_thread import TransportOptions
from structlearn.hpc.exchange.messages.slices import slice_views, split_slices, tensor_aligned_ends
from structlearn.hpc.exchange.strategy import Exchange
from structlearn.hpc.exchange.study.replay import EventKind
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.migrations.gossip_state import upgrade_masses
from structlearn.torch_utils.optimizer_traits import optimizer_traits

NUM_INBOXES = 2
"""Number of received messages that can wait to be mixed, per outbox. Further senders skip their pushes."""

_BYTES_PER_VALUE: Final = {"float64": 8, "float32": 4, "bfloat16": 2, "int8": 5}  # int8 is unpacked to float32


class GossipStrategy(AsynchronousExchange):
    """Push-sum gossip with integer weights (see :mod:`structlearn.hpc.exchange.push_sum`).

    A sender halves its push-sum weight, and sends one half along with its parameters. Before its next step, the
    receiver averages both sets of parameters in proportion to their push-sum weights, and adds the weights. The total
    push-sum weight of all ranks and messages is constant. Without gradients, so is the weighted sum of the parameters.
    With ``slices``, each slice of the model has its own push-sum weight.

    A slice above :data:`MAX_MESSAGE_BYTES` is split into k, and k times as many pushes are made, so ``rho`` is still
    the fraction of a given slice that is sent per step. There is an outbox for each push of a step. Only the first and
    its inboxes have pinned and device memory of their own; the others share one buffer on the device.

    Pruning keeps the push-sum weights, because every remaining element stays in its slice. The engine quiesces before
    pruning, so in its runs a message never meets a model of another structure. ``run.follow`` prunes with messages in
    flight, so each message carries its sender's structure version. An older message is pruned on arrival and mixed, so
    that its weight is not lost; a newer one is deferred until the receiver has pruned too.

    Args:
        comm: the communicator of all ranks.
        model: this rank's model.
        optimizer: its optimizer, whose running averages are sent with the parameters under ``momentum: mix``. A
            Schedule-Free optimizer's leads are always sent.
        config: the section ``exchange``.
        pause_schedule: when the ranks pause.
        seed: the run's seed.
        deadline_s: longest wait for another rank, in seconds.
        shrinks: whether the model will be pruned. Slices then end at tensor boundaries.
    """

    slow_rounds_advice = "lower the exchange's rho, or set its compress to sign"
    has_fixed_layout = True

    def __init__(
        self,
        comm: Communicator,
        model: nn.Module,
        optimizer: Optimizer,
        config: GossipConfig,
        pause_schedule: PauseSchedule,
        *,
        seed: int,
        deadline_s: float,
        shrinks: bool = False,
    ) -> None:
        super().__init__(comm, model, config, pause_schedule, seed=seed, deadline_s=deadline_s)
        self._quiescent = True
        self._old_structures: dict[int, tuple[list[FlatLayout], CutTransform, list[SliceLayout]]] = {}
        """The message layouts and the transform to the next version, by structure version."""
        self._flat_layouts: list[FlatLayout] = []
        self._outboxes: list[Message] = []
        self._inboxes: list[Message] = []
        self._workspace = Workspace()
        self._deferred: list[Message] = []
        """Messages from a newer structure version than this rank's."""
        self._optimizer, self._config, self._required_only = optimizer, config, config.momentum != "mix"
        double = config.payload == "float32" and message_dtype(model, []) == torch.float64
        self._payload: Payload = "float64" if double else config.payload
        # A weight, and its exchanged state or two running averages. The optimizer has no state yet to count.
        copies = 1 + len(optimizer_traits(optimizer).exchanged_state) if self._required_only else 3
        self._max_numel = MAX_MESSAGE_BYTES // (copies * _BYTES_PER_VALUE[self._payload])
        values = weights_and_buffers(model)
        given = tensor_aligned_ends(values, config.slices) if shrinks else config.slices
        self._slice_ends, self._origins = split_slices(values, given, self._max_numel)
        self.push_sum_weights = [push_sum.INITIAL_WEIGHT] * len(self._origins)
        self._draws = GossipDraws(seed, comm.rank)
        self._peers = build_peer_selector(config, comm.rank, comm.size) if comm.size > 1 else None
        if comm.size > 1:
            self.mixing_steps = push_mixing_steps(config, comm.size)
        self._matrix_checksum = matrix_checksum(config, comm.size) if comm.size > 1 else 0
        self._transport: GossipTransport | None = None
        self.events: list[tuple[EventKind, int, int, int, int]] | None = None
        """If set to a list, collects this rank's events in the format of ``replay_schedule``."""
        self.deliveries: list[tuple[int, int, int]] | None = None
        """If set to a list, collects when each message was sent, received and mixed (``time.time_ns``)."""

    def _max_steps_per_round(self) -> float:
        return max(MAX_STEPS_PER_ROUND, 2 / self._config.rho)

    # --- one step --------------------------------------------------------------------------------------

    def resume(self, epoch: int, step: int) -> None:
        """Start training, or resume after a pause. Collective."""
        super().resume(epoch, step)
        self._quiescent = False

    def quiesce(self) -> None:
        """Wait until every message has arrived and is mixed. Collective."""
        super().quiesce()
        self._quiescent = True
        self._old_structures.clear()

    def _communicate(self, step: int) -> None:
        """Mix the messages that have arrived; push with probability ``rho``."""
        transport = self._transport
        assert transport is not None
        assert self._peers is not None
        if self.events is not None:
            self._log_event(EventKind.STEP, -1, 0, 0)
        if transport.arrived:
            self._apply_received()
        push_draw, peer_draw = self._draws.at(step)
        certain, chance = divmod(self._pushes_per_step, 1)
        sent_before = self.counters.sent
        for _ in range(int(certain) + (push_draw < chance)):
            rounds = self.counters.sent // len(self.push_sum_weights)  # Exponential: one distance for all slices
            self._push(transport, step, self._peers.choose(peer_draw, rounds))
        # Sends complete in order, so any beyond the new ones are from earlier steps.
        self.counters.round_steps += max(0, transport.num_in_flight - (self.counters.sent - sent_before))

    @property
    def _pushes_per_step(self) -> float:
        return self._config.rho * (len(self.push_sum_weights) / self._config.slices)

    def _push(self, transport: GossipTransport, step: int, to: int) -> None:
        part = self.counters.sent % len(self.push_sum_weights)
        if self._inline and not transport.can_send():
            transport.progress()  # the last send may have completed during this step
        if not transport.can_send() or self.push_sum_weights[part] < push_sum.MIN_SPLIT_WEIGHT:
            self.counters.skipped += 1
            return
        self.push_sum_weights[part], given = push_sum.split_weight(self.push_sum_weights[part])
        self._bindings.restore()
        transport.outbox = self._outboxes[self.counters.sent % len(self._outboxes)]
        transport.outbox.pack(MessageHeader(given, step, part, time.time_ns(), self.comm.rank, self.structure_version))
        size = transport.outbox.size(part)
        transport.push(to, size)
        self.counters.begin_round()
        self.counters.sent += 1
        self.counters.bytes_sent += size
        self._update_weight_counter()
        self._log_event(EventKind.SEND, to, self.push_sum_weights[part], given)

    def _apply_received(self) -> None:
        transport = self._transport
        assert transport is not None
        while transport.arrived:
            message = transport.arrived.popleft()
            header = message.read_header()
            if header.structure > self.structure_version:
                self._deferred.append(message)
                continue
            self._bindings.restore()
            part = header.slice
            fraction = push_sum.mixing_fraction(self.push_sum_weights[part], header.push_sum_weight)
            if header.structure == self.structure_version:
                message.mix(part, fraction)
            else:
                self._mix_from_old_structure(message, header, fraction)
            self._update_spectral_norms()
            self._log_event(EventKind.RECEIVE, header.sender, self.push_sum_weights[part], header.push_sum_weight)
            self.push_sum_weights[part] += header.push_sum_weight
            given = self._config.slices  # reset once for each of these, however they were split
            begins_given_slice = part * given % len(self.push_sum_weights) < given
            if self._config.momentum == "reset" and begins_given_slice:
                zero_optimizer_state(self._optimizer)
            if self.deliveries is not None:
                self.deliveries.append((header.sent_ns, message.arrived_ns, time.time_ns()))
            transport.release(message)
            self.counters.received += 1
            self._update_weight_counter()

    @torch.no_grad()
    def _mix_from_old_structure(self, message: Message, header: MessageHeader, fraction: float) -> None:
        """Apply all pruning steps since a message was sent, and mix it in.

        Only needed if the model was pruned without :meth:`quiesce`, which the engine never does.
        """
        if header.structure not in self._old_structures:
            header.check_structure(self.structure_version)
        flat_layouts, _, layouts = self._old_structures[header.structure]
        received = flat_layouts[header.slice].unflatten(message.received_flat(layouts[header.slice]))
        for structure in range(header.structure, self.structure_version):
            received = self._old_structures[structure][1](received)
        tensors = tensors_by_key(self.model, self._optimizer, required_only=self._required_only)
        with self._untrained_tensors().keeping_constants([tensors[key] for key in received], list(received.values())):
            for key, value in received.items():
                tensors[key].lerp_(value.to(tensors[key].dtype), fraction)

    def _update_weight_counter(self) -> None:
        self.counters.mass = sum(self.push_sum_weights) / (
            push_sum.INITIAL_WEIGHT * len(self.push_sum_weights) * self.comm.size
        )

    def _log_event(self, kind: EventKind, peer: int, own: int, moved: int) -> None:
        if self.events is not None:
            self.events.append((kind, self.comm.rank, peer, own, moved))

    # --- messages ---------------------------------------------------------------------------------------

    def _slice_views(self) -> list[list[torch.Tensor]]:
        """Return views of the values that are sent, in slices."""
        averages = averages_by_parameter(self._optimizer, required_only=self._required_only)
        return slice_views(weights_and_buffers(self.model), self._slice_ends, averages)

    def _untrained_tensors(self) -> UntrainedTensors:
        return UntrainedTensors(self.model, running_averages(self._optimizer))

    def _open_transport(self, options: TransportOptions) -> GossipTransport:
        optimizer_traits(self._optimizer).init_state()
        if not self._required_only:
            init_optimizer_state(self._optimizer)
        self._bindings.restore()
        self._flat_layouts = self._slice_layouts()
        count = math.ceil(self._pushes_per_step)
        self._outboxes, self._inboxes = self._allocate(1, count), self._allocate(NUM_INBOXES, NUM_INBOXES * count)
        return GossipTransport(options, self._outboxes[0], self._inboxes, count)

    def _allocate(self, pinned: int, count: int) -> list[Message]:
        """Return messages for the current model, of which at most ``pinned`` have device memory of their own."""
        slices, untrained = self._slice_views(), self._untrained_tensors()
        if max(sum(map(len, part)) for part in self.slices(weights_and_buffers(self.model))) > self._max_numel:
            pinned = 0  # a large tensor of a model that is pruned, or large slices from a checkpoint
        return [
            Message(slices, self._payload, untrained, None if index < pinned else self._workspace)
            for index in range(count)
        ]

    def _slice_layouts(self) -> list[FlatLayout]:
        """Return the layout of each slice of the current model; empty if the model is never pruned."""
        if isinstance(self._slice_ends, int):
            return []
        tensors = tensors_by_key(self.model, self._optimizer, required_only=self._required_only)
        return [
            FlatLayout({key: tensors[key] for key in keys}) for keys in keys_by_slice(list(tensors), self._slice_ends)
        ]

    def restructure(self, carry: CutTransform) -> None:
        """Switch messages to the pruned model, and keep the old layouts for messages in flight."""
        if not self._quiescent:
            self._old_structures[self.structure_version] = (
                self._flat_layouts,
                carry,
                self._inboxes[0].layouts if self._inboxes else [],
            )
        super().restructure(carry)
        transport = self._transport
        if transport is None:
            return
        self._flat_layouts, slices, untrained = self._slice_layouts(), self._slice_views(), self._untrained_tensors()
        self._outboxes = self._allocate(1, len(self._outboxes))  # the old ones may be in flight
        transport.outbox = self._outboxes[0]
        for message in self._inboxes:
            message.set_slices(slices, untrained)
        transport.arrived.extendleft(reversed(self._deferred))
        self._deferred.clear()

    # --- the consensus model ---------------------------------------------------------------------------

    def slices(self, values: list[torch.Tensor]) -> list[list[torch.Tensor]]:
        """Return the slices that are sent in turn. Each has its own push-sum weight."""
        return slice_views(values, self._slice_ends)

    def _to_consensus(self, values: list[torch.Tensor]) -> None:
        """Average values over all ranks, weighted by the push-sum weights."""
        total = push_sum.INITIAL_WEIGHT * self.comm.size
        for part, weight in zip(self.slices(values), self.push_sum_weights, strict=True):
            if part:
                torch.foreach.mul_(part, weight / total)
        for flat in self._host_parts(values):
            self.comm.all_reduce_(flat, "evaluate the weighted mean of all ranks")

    def consensus_weights(self, state: dict[str, Any], rank: int, ranks: int) -> list[float]:
        """Return the rank's push-sum weights as fractions of the total."""
        masses = upgrade_masses(state["masses"], self._origins, len(self.push_sum_weights))
        return [units / (push_sum.INITIAL_WEIGHT * ranks) for units in masses]

    def state_after_rank_loss(
        self, states: Sequence[dict[str, Any]], rank: int, ranks: int
    ) -> tuple[dict[str, Any], float]:
        """Rescale the survivors' push-sum weights, so that those of each slice add up to the full total again."""
        held = list(zip(*(state["masses"] for state in states), strict=True))
        total = push_sum.INITIAL_WEIGHT * len(states)
        weights = [push_sum.renormalize_weights(units, total)[rank] for units in held]
        before = push_sum.INITIAL_WEIGHT * ranks * len(held)
        counters = {**states[rank]["counters"], "mass": sum(weights) / (total * len(held))}
        state = {"counters": counters, "masses": weights, "matrix": 0, "ends": states[rank]["ends"]}
        return state, (before - sum(map(sum, held))) / before

    def state_dict(self) -> dict[str, Any]:
        """Return the state, including the push-sum weights. Call :meth:`quiesce` first."""
        return {
            **super().state_dict(),
            "masses": list(self.push_sum_weights),
            "matrix": self._matrix_checksum,
            "ends": self._slice_ends,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned."""
        super().load_state_dict(state)
        if state["matrix"] != self._matrix_checksum:
            raise ConfigError(
                f"exchange.matrix: {self._config.matrix} has changed since this run was trained with it; "
                f"restore it, or start in a new run_dir"
            )
        self.push_sum_weights = [int(units) for units in state["masses"]]
        self._slice_ends = state["ends"]


def build_strategy(
    config: Config, comm: Communicator, model: nn.Module, optimizer: Optimizer, pause_schedule: PauseSchedule
) -> Exchange:
    """Build the strategy for a configuration."""
    assert isinstance(config.exchange, GossipConfig)
    shrinks = config.pruning.removes_units or config.optimizer.drops_heads or config.sparsity is not None
    return GossipStrategy(
        comm,
        model,
        optimizer,
        config.exchange,
        pause_schedule,
        seed=config.seed,
        deadline_s=config.compute.deadline_s,
        shrinks=shrinks,
    )
