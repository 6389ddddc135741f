"""Base class of the asynchronous strategies with a parameter server: Downpour and asynchronous EASGD.

``messages/server_transport.py`` gives the order of their messages.
"""

from abc import abstractmethod
from typing import Any, ClassVar, Final, Literal

import numpy as np
import torch
from torch import nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.flat import copy_all
from structlearn.hpc.config.training import Downpour, Easgd, workers
from structlearn.hpc.exchange.messages.agenda import Agenda
from structlearn.hpc.exchange.messages.carry import Carry
from structlearn.hpc.exchange.messages.constants import Untrained
from structlearn.hpc.exchange.messages.contents import float_buffers, message_dtype, named_weights
from structlearn.hpc.exchange.messages.desk import Desk, Floats
from structlearn.hpc.exchange.messages.form import OWN, Form, flat_of, keyed
from structlearn.hpc.exchange.messages.slices import slices_of
from structlearn.hpc.exchange.messages.star import MASTER, Star
from structlearn.hpc.exchange.messages.wire import Envelope, Letter, Message, now_ns
from structlearn.hpc.exchange.pace import OwnPace

SLOTS: Final = 4
"""Requests that the server can hold at once. More cost memory; with fewer, a slow worker blocks the others."""


class WithMaster(OwnPace):
    """A strategy with a center variable w_0 on rank 0, which each worker contacts after every ``tau`` of its steps.

    A worker sends its values after that step, and keeps training. It applies the reply after the first step at which it
    has arrived. A worker has at most one request in flight: if the next is due before the reply, it is skipped and
    counted. The server handles requests in order of arrival.

    A message is a flat vector with two parts: the weights, and the statistics (float buffers, such as BatchNorm's
    running means and variances). A statistic is not a sum of updates: changes of a variance, added over M workers,
    overshoot and can make it negative. So statistics are only ever averaged, on the server and on the workers.

    The consensus model, which is evaluated and is the run's result, is w_0. A single rank trains without any exchange.

    Args:
        comm: the communicator of all ranks.
        model: this rank's model.
        config: the section ``exchange``.
        pause_schedule: when the ranks pause.
        seed: the run's seed.
        deadline_s: longest wait for another rank, in seconds.
    """

    replicated: ClassVar[bool] = False

    def __init__(
        self,
        comm: Communicator,
        model: nn.Module,
        config: Easgd | Downpour,
        agenda: Agenda,
        *,
        seed: int,
        deadline_s: float,
    ) -> None:
        super().__init__(
            comm, model, agenda, workers(config, comm.size), seed=seed, consensus_every=config.consensus_every
        )
        self.counters.mass = float(comm.rank == MASTER)
        self._tau, self._progress, self._deadline_s = config.tau, config.progress, deadline_s
        self._step = 0
        self._traffic: Star | None = None
        self._channel = comm.channel(threaded=config.progress == "thread") if comm.size > 1 else None
        self._look()
        self._dtype = message_dtype(model, self._weights + self._statistics)
        self._payload: Literal["float32", "float64"] = "float64" if self._dtype == torch.float64 else "float32"
        self._centre: torch.Tensor | None = None
        """w_0, flat, in host memory; only on rank 0."""
        self.events: list[tuple[str, int]] | None = None
        """If set to a list, collects ("ask", step) for each request and ("take", step) for each reply."""

    def _look(self) -> None:
        """Read the layout of the current model."""
        weights = named_weights(self.model)
        self._weights = slices_of(list(weights.values()), 1)[0]
        self._untrained = Untrained(self.model)
        self._statistics = slices_of(float_buffers(self.model), 1)[0]
        self._numbers = sum(view.numel() for view in self._weights)
        self._form = Form(keyed(self.model))
        self._weights_form = Form({(name, OWN): weight for name, weight in weights.items()})

    # --- defined by subclasses -- -----------------------------------------------------------------------

    @abstractmethod
    def _answer(self, centre: Floats, message: Floats) -> None:
        """On the server: update the center with a request, and overwrite the request with the reply.

        Called by the progress thread, one request at a time. :meth:`_split_statistics` splits both arguments.
        """

    @abstractmethod
    def _take(self, weights: list[torch.Tensor], statistics: list[torch.Tensor]) -> None:
        """On a worker: apply a reply, given as views that match the worker's own."""

    def _base(self) -> torch.Tensor | None:
        """Return the values to subtract from the weights before sending, or None to send the weights themselves."""
        return None

    def _parts(self, flat: Floats) -> tuple[Floats, Floats]:
        """Return (weights, statistics) of a flat vector."""
        return flat[: self._numbers], flat[self._numbers :]

    # --- one step --------------------------------------------------------------------------------------

    def after_step(self, step: int) -> None:
        """Apply the server's reply if it has arrived, and send a request if one is due."""
        if self.comm.size == 1:
            return
        star = self._traffic
        assert star is not None, "resume() comes before the first step"
        star.check()
        self._step = step
        self._mix()
        if step % self._tau == 0:
            self._ask(star, step)
        self._measure(step)
        if self._progress == "inline":
            star.pump()

    def attend(self) -> None:
        """Serve the workers briefly. A dedicated server rank does nothing else."""
        assert self._traffic is not None
        self._traffic.attend()
        self._measure(0)

    def _ask(self, star: Star, step: int) -> None:
        assert star.box is not None
        if not star.free():
            self.counters.skipped += 1
            return
        self._bindings.restore()
        star.box.pack(Letter(0, step, 0, now_ns(), self.comm.rank, self.structure), self._base())
        star.ask()
        self.counters.sent += 1
        self._note("ask", step)

    def _mix(self) -> None:
        star = self._traffic
        assert star is not None
        if star.box is None or not star.answered():
            return
        star.box.open().check(self.structure)
        self._bindings.restore()
        came = star.box.take(0)
        with torch.no_grad(), self._untrained.keeping_constants(self._weights + self._statistics, came):
            self._take(came[: len(self._weights)], came[len(self._weights) :])
        self._follow_weights()
        star.release()
        self.counters.received += 1
        self._note("take", self._step)

    def _note(self, what: str, step: int) -> None:
        if self.events is not None:
            self.events.append((what, step))

    # --- pauses ----------------------------------------------------------------------------------------

    def quiesce(self) -> None:
        """Wait until every request has been handled, and every reply applied. Collective."""
        super().quiesce()
        if self._traffic is not None:
            self.counters.bytes_sent += self._traffic.bytes_sent
            self._traffic.bytes_sent = 0

    def restructure(self, carry: Carry) -> None:
        """Prune the center like the weights. Nothing is in flight; the next :meth:`resume` allocates new messages."""
        if self._traffic is not None:
            self._traffic.close()
            self._traffic = None
        if self._survey is not None:
            self._survey.forget()
        super().restructure(carry)
        before = self._form
        self._look()
        if self._centre is not None:
            self._centre = flat_of(carry(before.named(self._centre)), self._form, self._centre)

    def start_again(self) -> None:
        """Reinitialize the center from the new weights when the transport is reopened."""
        self._centre = None

    def _open(self) -> Star:
        self._bindings.restore()
        views = self._weights + self._statistics
        box = Message([views], self._payload) if self.trains else None
        desk, slots = None, list[Envelope]()
        if self.comm.rank == MASTER:
            if self._centre is None:
                self._centre = torch.empty(sum(view.numel() for view in views), dtype=self._dtype)
                copy_all(split(self._centre, views), views)
            desk = Desk(self._centre.numpy(), self._answer, self.structure)
            remote = self.comm.size - 1
            slots = [Envelope(self._centre.nbytes) for _ in range(min(SLOTS, remote))]
        assert self._channel is not None
        return Star(
            self._channel,
            self.comm.size,
            self._deadline_s,
            self._decide,
            threaded=self._progress == "thread" and self.trains,  # a dedicated server polls inline
            box=box,
            desk=desk,
            slots=slots,
        )

    # --- the consensus model ---------------------------------------------------------------------------

    def _agree(self, values: list[torch.Tensor]) -> None:
        """Replace values by the center."""
        self.put_centre(self.state_dict(), values)
        buffer = self._flat_buffer(values)
        flat = buffer.pack(values)
        with self._blocked():
            self.comm.broadcast_(flat, "evaluate the master's network", MASTER)
        buffer.unpack(values)

    def _unite(self, values: list[torch.Tensor]) -> None:
        """Average over the workers: the center has no weight average."""
        self._mean_of_workers(values)

    def put_centre(self, state: dict[str, Any], values: list[torch.Tensor]) -> None:
        """Copy the center, which excludes unsent updates, into values. A single rank has none."""
        if state["centre"] is not None:
            views = slices_of(values, 1)[0]
            centre = split(state["centre"], views)
            with Untrained(self.model).keeping_constants(views, centre):
                copy_all(views, centre)

    def state_dict(self) -> dict[str, Any]:
        """Return the state, including the center on rank 0. Call :meth:`quiesce` first."""
        return {**super().state_dict(), "centre": self._centre}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned. Called before the first :meth:`resume`."""
        super().load_state_dict(state)
        assert self._traffic is None
        if state["centre"] is not None:
            self._centre = state["centre"].to("cpu", self._dtype, copy=True)


def replace_non_finite(statistics: Floats, measured: Floats) -> None:
    """Copy a worker's statistics wherever the center's are not finite: in masks, and in minima that start at inf."""
    np.copyto(statistics, measured, where=~np.isfinite(statistics))


def split(flat: torch.Tensor, like: list[torch.Tensor]) -> list[torch.Tensor]:
    """Split a flat tensor into views with the sizes of other tensors."""
    return list(flat.split([view.numel() for view in like]))
