"""Elastic averaging SGD (EASGD): the workers and a center variable pull each other closer.

See Blot 2018, section 2.3.3.2, and Zhang, Choromanska, LeCun 2015.
"""

from typing import TYPE_CHECKING, Any, ClassVar

import torch
from torch import nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.flat import copy_all
from structlearn.hpc.config.training import Easgd as EasgdConfig
from structlearn.hpc.exchange.instep import InStep
from structlearn.hpc.exchange.master import WithMaster, replace_non_finite
from structlearn.hpc.exchange.messages.agenda import Agenda
from structlearn.hpc.exchange.messages.carry import Carry
from structlearn.hpc.exchange.messages.constants import Untrained
from structlearn.hpc.exchange.messages.contents import weights_and_buffers
from structlearn.hpc.exchange.messages.desk import Floats
from structlearn.hpc.exchange.messages.form import keyed
from structlearn.structure.averaging import is_constant
from structlearn.structure.wide import wide, wide_type

if TYPE_CHECKING:
    from structlearn.hpc.comm.parcels import Parcels


class SyncEasgd(InStep):
    """Synchronous elastic averaging, every ``tau`` steps.

    The update is ``w_m += a (w_0 - w_m)`` and ``w_0 += a sum_m (w_m - w_0)``, both from the old values. No server is
    needed: w_0 depends only on a sum over ranks, so every rank holds a bit-identical center. The ranks all-reduce the
    differences ``d_m = a (w_m - w_0)`` rather than the weights. So each worker loses what it contributes (up to the
    rounding of the mean, times the world size), and rounding affects small numbers instead of weights.

    The center starts as rank 0's weights. Buffers are treated like weights; momentum stays local, as in Blot 2018.
    A single rank trains without any exchange.

    Args:
        comm: the communicator of all ranks.
        model: this rank's model.
        config: the section ``exchange``.
        pause_schedule: when the ranks pause.
        seed: the run's seed.
    """

    replicated: ClassVar[bool] = False

    def __init__(self, comm: Communicator, model: nn.Module, config: EasgdConfig, agenda: Agenda, *, seed: int) -> None:
        super().__init__(comm, model, agenda, seed=seed, consensus_every=config.consensus_every)
        self._tau, self._alpha = config.tau, moving_rate(config, comm.size)
        self._values = weights_and_buffers(model)
        self._centre: list[torch.Tensor] = []
        self._pulls: list[torch.Tensor] = []
        self._buffer: Parcels | None = None

    def resume(self, epoch: int, step: int) -> None:
        """Start training with rank 0's weights as the center, or resume after a pause. Collective."""
        super().resume(epoch, step)
        if self.comm.size == 1 or self._buffer is not None:
            return
        self._bindings.restore()
        self._make_room()
        if not self._centre:
            self._centre = [wide(value).clone() for value in self._values]
            start = self._flat_buffer(self._centre)  # broadcasts need host memory
            flat = start.pack(self._centre)
            with self._blocked():
                self.comm.broadcast_(flat, "agree on the centre")
            start.unpack(self._centre)
            for centre, value in zip(
                self._centre, self._values, strict=True
            ):  # a float64 constant may have been sent as float32
                if is_constant(value, centre.to(flat.dtype)):
                    centre.copy_(value)

    def _make_room(self) -> None:
        self._pulls = [torch.empty_like(value, dtype=wide_type(value)) for value in self._values]
        self._untrained = Untrained(self.model)
        self._buffer = self._parcels(self._pulls)

    def restructure(self, carry: Carry) -> None:
        """Prune the center like the weights."""
        super().restructure(carry)
        keys = list(keyed(self.model))
        if self._centre:
            carried = carry(dict(zip(keys, self._centre, strict=True)))
            self._centre = [carried[key] for key in keys]
        self._values = weights_and_buffers(self.model)
        if self._buffer is not None:
            self._make_room()

    def start_again(self) -> None:
        """Reinitialize the center from the new weights at the next :meth:`resume`."""
        self._centre, self._buffer = [], None

    def meet(self, step: int) -> None:
        """Move the weights and the center towards each other, every ``tau`` steps."""
        if step % self._tau or self.comm.size == 1:
            return
        buffer, pulls = self._buffer, self._pulls
        assert buffer is not None, "resume() comes before the first step"
        self._bindings.restore()
        with torch.no_grad():
            copy_all(pulls, self._values)
            torch._foreach_sub_(pulls, self._centre)
            torch._foreach_mul_(pulls, self._alpha)
            for value, pull in zip(self._values, pulls, strict=True):
                if value in self._untrained:
                    pull.nan_to_num_(0.0, 0.0, 0.0).add_(0.0)  # infinite entries stay, and so does -0.0
            torch._foreach_sub_(self._values, pulls)
            self._average(buffer, pulls, "draw the centre to all ranks")
            torch._foreach_add_(self._centre, pulls, alpha=self.comm.size)
        self._follow_weights()
        self.counters.sent += 1
        self.counters.received += 1
        self.counters.bytes_sent += buffer.nbytes

    def _agree(self, values: list[torch.Tensor]) -> None:
        """Replace values by the center, which every rank holds once training has started."""
        self.put_centre(self.state_dict(), values)

    def _unite(self, values: list[torch.Tensor]) -> None:
        """Average over the workers: the center has no weight average."""
        self._mean_of_workers(values)

    def put_centre(self, state: dict[str, Any], values: list[torch.Tensor]) -> None:
        """Copy the center into values. A single rank has none."""
        if state["centre"]:
            with Untrained(self.model).keeping_constants(values, state["centre"]):
                copy_all(values, state["centre"])

    def state_dict(self) -> dict[str, Any]:
        """Return the state, including the center."""
        return {**super().state_dict(), "centre": list(self._centre)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned. Called before the first :meth:`resume`."""
        super().load_state_dict(state)
        self._centre = [
            torch.empty_like(value, dtype=wide_type(value)).copy_(saved)
            for value, saved in zip(self._values, state["centre"], strict=False)
        ]


class AsyncEasgd(WithMaster):
    """Asynchronous elastic averaging: each worker contacts the parameter server after every ``tau`` of its own steps.

    The server handles one request at a time. A worker sends its weights x. The server computes ``d = a (x - w_0)``,
    sets ``w_0 <- w_0 + d`` and replies with d. The worker then sets ``w_m <- w_m - d``. Both move by the same d, so
    ``w_0 + sum_m w_m`` (minus the d in flight) is conserved. If the worker makes no step between request and reply,
    this is the matrix of Blot 2018 with one worker awake.

    The authors' implementation, mpiT, fetches w_0, waits for it, and computes d on the worker. Here the server sends d
    instead: a worker that keeps training would have to store x until the reply, and two devices might round the
    difference differently.

    Running statistics: the server sets ``s_0 <- s_0 + a (s - s_0)`` and replies with its old s_0; the worker sets
    ``s_m <- s_m + a (s_0 - s_m)``. Both remain convex combinations.
    """

    def __init__(
        self, comm: Communicator, model: nn.Module, config: EasgdConfig, agenda: Agenda, *, seed: int, deadline_s: float
    ) -> None:
        super().__init__(comm, model, config, agenda, seed=seed, deadline_s=deadline_s)
        self._alpha = moving_rate(config, self.workers)

    def _answer(self, centre: Floats, message: Floats) -> None:
        weights, statistics = self._parts(centre)
        asked, measured = self._parts(message)
        asked -= weights
        asked *= self._alpha
        weights += asked
        old = statistics.copy()
        statistics += self._alpha * (measured - old)
        replace_non_finite(statistics, measured)
        measured[:] = old

    def _take(self, weights: list[torch.Tensor], statistics: list[torch.Tensor]) -> None:
        torch._foreach_sub_(self._weights, weights)
        for own, centre in zip(self._statistics, statistics, strict=True):
            own.lerp_(centre.to(own.dtype), self._alpha)


def moving_rate(config: EasgdConfig, workers: int) -> float:
    """Return the moving rate a: as configured, or 0.9 divided by the number of workers, as the EASGD authors chose."""
    return config.alpha if config.alpha is not None else 0.9 / workers


def build(
    comm: Communicator, model: nn.Module, config: EasgdConfig, agenda: Agenda, *, seed: int, deadline_s: float
) -> SyncEasgd | AsyncEasgd:
    """Build the synchronous or the asynchronous form of elastic averaging."""
    if config.mode == "sync":
        return SyncEasgd(comm, model, config, agenda, seed=seed)
    return AsyncEasgd(comm, model, config, agenda, seed=seed, deadline_s=deadline_s)
