"""Base class of the asynchronous strategies with a parameter server: Downpour and asynchronous EASGD.

``messages/server_transport.py`` gives the order of their messages.
"""

import time
from abc import abstractmethod
from typing import Any, Final, Literal

import numpy as np
import torch
from torch import nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.flat_buffer import copy_all, split_like
from structlearn.hpc.config.sections.exchange import ServerOptions
from structlearn.hpc.exchange.asynchronous_base import MAX_STEPS_PER_ROUND, AsynchronousExchange
from structlearn.hpc.exchange.messages.exchanged_tensors import (
    UntrainedTensors,
    float_buffers,
    message_dtype,
    named_weights,
)
from structlearn.hpc.exchange.messages.flat_layout import (
    VALUE_SLOT,
    CutTransform,
    FlatLayout,
    flatten_tensors,
    tensors_by_key,
)
from structlearn.hpc.exchange.messages.message_format import HostBuffer, Message, MessageHeader
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.messages.progress_thread import TransportOptions
from structlearn.hpc.exchange.messages.server_transport import SERVER_RANK, Floats, ParameterServer, ServerTransport
from structlearn.hpc.exchange.messages.slices import slice_views

NUM_REQUEST_SLOTS: Final = 4
"""Requests that the server can hold at once. More cost memory; with fewer, a slow worker blocks the others."""


class ParameterServerExchange(AsynchronousExchange):
    """A strategy with a center variable w_0 on rank 0, which each worker contacts after every ``tau`` of its steps.

    A worker sends its values after that step, and keeps training. It applies the reply after the first step at which it
    has arrived. A worker has at most one request in flight: if the next is due before the reply, it is skipped and
    counted. The server handles requests in order of arrival.

    A message is a flat vector with two parts: the weights, and the statistics (float buffers, such as BatchNorm's
    running means and variances). A statistic is not a sum of updates: changes of a variance, added over M workers,
    overshoot and can make it negative. So statistics are only ever averaged, on the server and on the workers.

    The consensus model, which is evaluated and is the run's result, is w_0. A single rank trains without any exchange.
    """

    has_center = True
    has_fixed_layout = True
    slow_rounds_advice = "raise the exchange's tau"

    def __init__(
        self,
        comm: Communicator,
        model: nn.Module,
        config: ServerOptions,
        pause_schedule: PauseSchedule,
        *,
        seed: int,
        deadline_s: float,
    ) -> None:
        super().__init__(comm, model, config, pause_schedule, seed=seed, deadline_s=deadline_s)
        self.counters.mass = float(comm.rank == SERVER_RANK)
        self._config = config
        self._step = 0
        self._transport: ServerTransport | None = None
        self._read_layout()
        self._dtype = message_dtype(model, self._weights + self._statistics)
        self._payload: Literal["float32", "float64"] = "float64" if self._dtype == torch.float64 else "float32"
        self._center: torch.Tensor | None = None
        """w_0, flat, in host memory; only on rank 0."""
        self._base_weights: torch.Tensor | None = None
        """Flat, on the device of the weights. If a subclass sets them, a request holds the weights minus these."""
        self.events: list[tuple[str, int]] | None = None
        """If set to a list, collects ("request", step) for each request and ("reply", step) for each reply."""

    def _read_layout(self) -> None:
        """Read the layout of the current model."""
        weights = named_weights(self.model)
        self._weights = slice_views(list(weights.values()), 1)[0]
        self._untrained = UntrainedTensors(self.model)
        self._statistics = slice_views(float_buffers(self.model), 1)[0]
        self._weight_numel = sum(view.numel() for view in self._weights)
        self._layout = FlatLayout(tensors_by_key(self.model))
        self._weights_layout = FlatLayout({(name, VALUE_SLOT): weight for name, weight in weights.items()})

    # --- defined by subclasses -------------------------------------------------------------------------

    @abstractmethod
    def _update_center(self, center: Floats, message: Floats) -> None:
        """On the server: update the center with a request, and overwrite the request with the reply.

        Called by the progress thread, one request at a time. :meth:`_split_statistics` splits both arguments.
        """

    @abstractmethod
    def _apply_reply(self, weights: list[torch.Tensor], statistics: list[torch.Tensor]) -> None:
        """On a worker: apply a reply, given as views that match the worker's own."""

    def _note_request(self) -> None:
        """On a worker: remember what :meth:`_apply_reply` needs to know of the request that has just been sent."""

    def _split_statistics(self, flat: Floats) -> tuple[Floats, Floats]:
        """Return (weights, statistics) of a flat vector."""
        return flat[: self._weight_numel], flat[self._weight_numel :]

    def _max_steps_per_round(self) -> float:
        if self.comm.rank == SERVER_RANK:
            return 0.0  # its requests cross no network, so they must not hide that all others are slow
        return max(MAX_STEPS_PER_ROUND, 2 * self._config.tau)

    # --- one step --------------------------------------------------------------------------------------

    def _communicate(self, step: int) -> None:
        """Apply the server's reply if it has arrived, and send a request if one is due."""
        assert self._transport is not None
        self._step = step
        self._apply_received()
        if not self._transport.can_send():
            self.counters.round_steps += 1
        if step % self._config.tau == 0:
            self._send_request(step)

    def serve(self) -> None:
        """Serve the workers briefly. A dedicated server rank does nothing else."""
        assert self._transport is not None
        self._transport.serve()
        self._measure_consensus(0)

    def _send_request(self, step: int) -> None:
        transport = self._transport
        assert transport is not None
        assert transport.buffer is not None
        if not transport.can_send():
            self.counters.skipped += 1
            return
        self._bindings.restore()
        transport.buffer.pack(
            MessageHeader(0, step, 0, time.time_ns(), self.comm.rank, self.structure_version), self._base_weights
        )
        transport.send_request()
        self._note_request()
        self.counters.begin_round()
        self.counters.sent += 1
        self._log_event("request", step)

    def _apply_received(self) -> None:
        transport = self._transport
        assert transport is not None
        if transport.buffer is None or not transport.has_reply():
            return
        transport.buffer.read_header().check_structure(self.structure_version)
        self._bindings.restore()
        received = transport.buffer.received_views(0)
        with torch.no_grad(), self._untrained.keeping_constants(self._weights + self._statistics, received):
            self._apply_reply(received[: len(self._weights)], received[len(self._weights) :])
        self._update_spectral_norms()
        transport.release()
        self.counters.received += 1
        self._log_event("reply", self._step)

    def _log_event(self, kind: str, step: int) -> None:
        if self.events is not None:
            self.events.append((kind, step))

    # --- pauses ----------------------------------------------------------------------------------------

    def quiesce(self) -> None:
        """Wait until every request has been handled, and every reply applied. Collective."""
        super().quiesce()
        if self._transport is not None:
            self.counters.bytes_sent += self._transport.bytes_sent
            self._transport.bytes_sent = 0

    def restructure(self, carry: CutTransform) -> None:
        """Prune the center like the weights. Nothing is in flight; the next :meth:`resume` allocates new messages."""
        self._close_transport()
        super().restructure(carry)
        before = self._layout
        self._read_layout()
        if self._center is not None:
            self._center = flatten_tensors(carry(before.unflatten(self._center)), self._layout, self._center)

    def reset_to_model(self) -> None:
        """Reinitialize the center from the new weights when the transport is reopened."""
        self._close_transport()
        self._center = None

    def _close_transport(self) -> None:
        if self._transport is not None:
            self._transport.close()
            self._transport = None
        if self._monitor is not None:
            self._monitor.discard()

    def _open_transport(self, options: TransportOptions) -> ServerTransport:
        self._bindings.restore()
        views = self._weights + self._statistics
        buffer = Message([views], self._payload) if self.is_worker else None
        server, slots = None, list[HostBuffer]()
        if self.comm.rank == SERVER_RANK:
            if self._center is None:
                self._center = torch.empty(sum(view.numel() for view in views), dtype=self._dtype)
                copy_all(split_like(self._center, views), views)
            server = ParameterServer(self._center.numpy(), self._update_center, self.structure_version)
            remote = self.comm.size - 1
            slots = [HostBuffer(self._center.nbytes) for _ in range(min(NUM_REQUEST_SLOTS, remote))]
        return ServerTransport(options, buffer=buffer, server=server, slots=slots)

    # --- the consensus model ---------------------------------------------------------------------------

    def _to_consensus(self, values: list[torch.Tensor]) -> None:
        """Replace values by the center."""
        self.copy_center_into(self.state_dict(), values)
        for flat in self._host_parts(values):
            self.comm.broadcast_(flat, "broadcast the center", SERVER_RANK)

    def copy_center_into(self, state: dict[str, Any], values: list[torch.Tensor]) -> None:
        """Copy the center, which excludes unsent updates, into values. A single rank has none."""
        if state["centre"] is not None:
            views = slice_views(values, 1)[0]
            center = split_like(state["centre"], views)
            with UntrainedTensors(self.model).keeping_constants(views, center):
                copy_all(views, center)

    def state_dict(self) -> dict[str, Any]:
        """Return the state, including the center on rank 0. Call :meth:`quiesce` first."""
        return {**super().state_dict(), "centre": self._center}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned. Called before the first :meth:`resume`."""
        super().load_state_dict(state)
        assert self._transport is None
        if state["centre"] is not None:
            self._center = state["centre"].to("cpu", self._dtype, copy=True)


def replace_non_finite(statistics: Floats, measured: Floats) -> None:
    """Copy a worker's statistics wherever the center's are not finite: in masks, and in minima that start at inf."""
    np.copyto(statistics, measured, where=~np.isfinite(statistics))
