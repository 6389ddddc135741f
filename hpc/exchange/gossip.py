"""Gossip SGD: each rank occasionally pushes its weights to a peer, and never waits.

The method is GoSGD (Blot 2018, algorithms 3 and 4). ``messages/gossip_transport.py`` gives the order of its messages.
"""

from collections.abc import Sequence
from typing import Any, ClassVar

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.training import Gossip as GossipConfig
from structlearn.hpc.errors import ConfigError
from structlearn.hpc.exchange import mass, peers
from structlearn.hpc.exchange.messages.agenda import Agenda
from structlearn.hpc.exchange.messages.carry import Carry
from structlearn.hpc.exchange.messages.constants import Untrained
from structlearn.hpc.exchange.messages.contents import (
    averages_by_parameter,
    forget,
    message_dtype,
    prepare,
    running_averages,
    weights_and_buffers,
)
from structlearn.hpc.exchange.messages.form import Form, in_slices, keyed
from structlearn.hpc.exchange.messages.post import Post
from structlearn.hpc.exchange.messages.slices import borders, slices_of
from structlearn.hpc.exchange.messages.wire import Layout, Letter, Message, Payload, now_ns
from structlearn.hpc.exchange.pace import OwnPace
from structlearn.hpc.exchange.study.replay import Kind

INBOXES = 2
"""Number of received messages that can wait to be mixed. Further senders skip their pushes, which bounds memory."""


class Gossip(OwnPace):
    """Push-sum gossip with integer weights (see :mod:`structlearn.hpc.exchange.push_sum`).

    A sender halves its push-sum weight, and sends one half along with its parameters. Before its next step, the
    receiver averages both sets of parameters in proportion to their push-sum weights, and adds the weights. The total
    push-sum weight of all ranks and messages is constant. Without gradients, so is the weighted sum of the parameters.
    With ``slices``, each slice of the model has its own push-sum weight.

    Pruning keeps the push-sum weights, because every remaining element stays in its slice. The engine quiesces before
    pruning, so in its runs a message never meets a model of another structure. Other callers may prune with messages in
    flight, so each message carries its sender's structure version. An older message is pruned on arrival and mixed, so
    that its weight is not lost; a newer one is deferred until the receiver has pruned too.

    Args:
        comm: the communicator of all ranks.
        model: this rank's model.
        optimizer: its optimizer, whose running averages are sent with the parameters under ``momentum: mix``.
        config: the section ``exchange``.
        pause_schedule: when the ranks pause.
        seed: the run's seed.
        deadline_s: longest wait for another rank, in seconds.
        shrinks: whether the model will be pruned. Slices then end at tensor boundaries.
    """

    replicated: ClassVar[bool] = False

    def __init__(
        self,
        comm: Communicator,
        model: nn.Module,
        optimizer: Optimizer,
        config: GossipConfig,
        agenda: Agenda,
        *,
        seed: int,
        deadline_s: float,
        shrinks: bool = False,
    ) -> None:
        super().__init__(comm, model, agenda, comm.size, seed=seed, consensus_every=config.consensus_every)
        self._ends = borders(weights_and_buffers(model), config.slices) if shrinks else config.slices
        self._at_rest = True
        self._older: dict[int, tuple[list[Form], Carry, list[Layout]]] = {}
        """By structure version: the layouts to read its messages, and the transform to the next version."""
        self._forms: list[Form] = []
        self._inboxes: list[Message] = []
        self._early: list[Message] = []
        """Messages from a newer structure version than this rank's."""
        self._optimizer, self._config, self._deadline_s = optimizer, config, deadline_s
        double = config.payload == "float32" and message_dtype(model, []) == torch.float64
        self._payload: Payload = "float64" if double else config.payload
        self.masses = [mass.UNITS] * config.slices
        self._draws = peers.Draws(seed, comm.rank)
        self._peers = peers.build(config, comm.rank, comm.size) if comm.size > 1 else None
        self._matrix = peers.digest(config, comm.size) if comm.size > 1 else 0
        self._channel = comm.channel(threaded=config.progress == "thread") if comm.size > 1 else None
        self._traffic: Post | None = None
        self.events: list[tuple[Kind, int, int, int, int]] | None = None
        """If set to a list, collects this rank's events in the format of ``replay_schedule``."""
        self.deliveries: list[tuple[int, int, int]] | None = None
        """If set to a list, collects when each message was sent, received and mixed (``time.time_ns``)."""

    # --- one step --------------------------------------------------------------------------------------

    def resume(self, epoch: int, step: int) -> None:
        """Start training, or resume after a pause. Collective."""
        super().resume(epoch, step)
        self._at_rest = False

    def quiesce(self) -> None:
        """Wait until every message has arrived and is mixed. Collective."""
        super().quiesce()
        self._at_rest = True
        self._older.clear()

    def after_step(self, step: int) -> None:
        """Mix the messages that have arrived; push with probability ``rho``."""
        if self._peers is None:
            return
        post = self._traffic
        assert post is not None, "resume() comes before the first step"
        post.check()
        if self.events is not None:
            self._note(Kind.STEP, -1, 0, 0)
        if post.arrived:
            self._mix()
        whether, whom = self._draws.at(step)
        if whether < self._config.rho:
            rounds = self.counters.sent // self._config.slices  # Exponential: one distance for all slices
            self._push(post, step, self._peers.choose(whom, rounds))
        self._measure(step)
        if self._config.progress == "inline":
            post.pump()

    def _push(self, post: Post, step: int, to: int) -> None:
        part = self.counters.sent % self._config.slices
        if self._config.progress == "inline" and not post.free():
            post.pump()  # the last send may have completed during this step
        if not post.free() or self.masses[part] < mass.LEAST:
            self.counters.skipped += 1
            return
        self.masses[part], given = mass.halve(self.masses[part])
        self._bindings.restore()
        post.outbox.pack(Letter(given, step, part, now_ns(), self.comm.rank, self.structure))
        size = post.outbox.size(part)
        post.push(to, size)
        self.counters.sent += 1
        self.counters.bytes_sent += size
        self._weigh()
        self._note(Kind.SEND, to, self.masses[part], given)

    def _mix(self) -> None:
        post = self._traffic
        assert post is not None
        while post.arrived:
            message = post.arrived.popleft()
            letter = message.open()
            if letter.structure > self.structure:
                self._early.append(message)
                continue
            self._bindings.restore()
            part = letter.slice
            share = mass.share(self.masses[part], letter.mass)
            if letter.structure == self.structure:
                message.mix(part, share)
            else:
                self._mix_older(message, letter, share)
            self._follow_weights()
            self._note(Kind.RECEIVE, letter.sender, self.masses[part], letter.mass)
            self.masses[part] += letter.mass
            if self._config.momentum == "reset":
                forget(self._optimizer)
            if self.deliveries is not None:
                self.deliveries.append((letter.sent_ns, message.arrived_ns, now_ns()))
            post.release(message)
            self.counters.received += 1
            self._weigh()

    @torch.no_grad()
    def _mix_older(self, message: Message, letter: Letter, share: float) -> None:
        """Apply all pruning steps since a message was sent, and mix it in.

        Only needed if the model was pruned without :meth:`quiesce`, which the engine never does.
        """
        if letter.structure not in self._older:
            letter.check(self.structure)
        forms, _, layouts = self._older[letter.structure]
        came = forms[letter.slice].named(message.numbers(layouts[letter.slice]))
        for structure in range(letter.structure, self.structure):
            came = self._older[structure][1](came)
        tensors = keyed(self.model, self._mixed)
        with self._untrained().keeping_constants([tensors[key] for key in came], list(came.values())):
            for key, value in came.items():
                tensors[key].lerp_(value.to(tensors[key].dtype), share)

    def _weigh(self) -> None:
        self.counters.mass = sum(self.masses) / (mass.UNITS * len(self.masses) * self.comm.size)

    def _note(self, kind: Kind, peer: int, own: int, moved: int) -> None:
        if self.events is not None:
            self.events.append((kind, self.comm.rank, peer, own, moved))

    # --- messages ---------------------------------------------------------------------------------------

    @property
    def _mixed(self) -> Optimizer | None:
        """The optimizer if its running averages are sent, else None."""
        return self._optimizer if self._config.momentum == "mix" else None

    def _views(self) -> list[list[torch.Tensor]]:
        """Return views of the values that are sent, in slices."""
        averages = averages_by_parameter(self._optimizer) if self._mixed is not None else {}
        return slices_of(weights_and_buffers(self.model), self._ends, averages)

    def _untrained(self) -> Untrained:
        return Untrained(self.model, running_averages(self._optimizer))

    def _open(self) -> Post:
        if self._mixed is not None:
            prepare(self._optimizer)
        self._bindings.restore()
        self._forms = self._read_off()
        slices, untrained = self._views(), self._untrained()
        outbox, *self._inboxes = [Message(slices, self._payload, untrained) for _ in range(1 + INBOXES)]
        threaded = self._config.progress == "thread"
        assert self._channel is not None
        return Post(
            self._channel, outbox, self._inboxes, self.comm.size, self._deadline_s, self._decide, threaded=threaded
        )

    def _read_off(self) -> list[Form]:
        """Return the layout of each slice of the current model; empty if the model is never pruned."""
        if isinstance(self._ends, int):
            return []
        tensors = keyed(self.model, self._mixed)
        return [Form({key: tensors[key] for key in keys}) for keys in in_slices(list(tensors), self._ends)]

    def restructure(self, carry: Carry) -> None:
        """Switch messages to the pruned model, and keep the old layouts for messages in flight."""
        if not self._at_rest:
            self._older[self.structure] = self._forms, carry, self._inboxes[0].layouts if self._inboxes else []
        super().restructure(carry)
        post = self._traffic
        if post is None:
            return
        self._forms, slices, untrained = self._read_off(), self._views(), self._untrained()
        post.outbox = Message(slices, self._payload, untrained)  # the old one may be in flight
        for message in self._inboxes:
            message.fit(slices, untrained)
        post.arrived.extendleft(reversed(self._early))
        self._early.clear()

    # --- the consensus model ---------------------------------------------------------------------------

    def slices(self, values: list[torch.Tensor]) -> list[list[torch.Tensor]]:
        """Return the slices that are sent in turn. Each has its own push-sum weight."""
        return slices_of(values, self._ends)

    def _agree(self, values: list[torch.Tensor]) -> None:
        """Average values over all ranks, weighted by the push-sum weights."""
        whole = mass.UNITS * self.comm.size
        for part, own in zip(self.slices(values), self.masses, strict=True):
            if part:
                torch._foreach_mul_(part, own / whole)
        buffer = self._flat_buffer(values)
        flat = buffer.pack(values)
        with self._blocked():
            self.comm.sum_(flat, "evaluate the weighted mean of all ranks")
        buffer.unpack(values)

    def shares(self, state: dict[str, Any], rank: int, ranks: int) -> list[float]:
        """Return the rank's push-sum weights as fractions of the total."""
        return [units / (mass.UNITS * ranks) for units in state["masses"]]

    def let_go(self) -> None:
        """Mix the messages that have arrived. Those in flight are lost."""
        if self._traffic is not None:
            self._traffic.let_go()
            self._mix()

    def survive(self, states: Sequence[dict[str, Any]], rank: int, ranks: int) -> tuple[dict[str, Any], float]:
        """Rescale the survivors' push-sum weights, so that those of each slice add up to the full total again."""
        held = list(zip(*(state["masses"] for state in states), strict=True))
        whole = mass.UNITS * len(states)
        masses = [mass.renormalise(units, whole)[rank] for units in held]
        before = mass.UNITS * ranks * len(held)
        counters = {**states[rank]["counters"], "mass": sum(masses) / (whole * len(held))}
        state = {"counters": counters, "masses": masses, "matrix": 0, "ends": states[rank]["ends"]}
        return state, (before - sum(map(sum, held))) / before

    def state_dict(self) -> dict[str, Any]:
        """Return the state, including the push-sum weights. Call :meth:`quiesce` first."""
        return {**super().state_dict(), "masses": list(self.masses), "matrix": self._matrix, "ends": self._ends}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned."""
        super().load_state_dict(state)
        if state["matrix"] != self._matrix:
            raise ConfigError(
                f"exchange.matrix: {self._config.matrix} holds other numbers than when this run was trained with it; "
                f"restore them, or start in a new run_dir"
            )
        self.masses = [int(units) for units in state["masses"]]
        self._ends = state["ends"]
