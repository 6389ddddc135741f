"""Elastic averaging (EASGD): workers and a centre pull each other closer.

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
    """Synchronous elastic averaging: all ranks and the centre meet every ``tau`` steps.

    They set ``w_m += a (w_0 - w_m)`` and ``w_0 += a sum_m (w_m - w_0)``, both from the old values. There is no master:
    w_0 needs only a sum over all ranks, so every rank holds the same centre, bit for bit. The ranks sum the differences
    ``d_m = a (w_m - w_0)`` themselves. So what a worker loses is what it gives into the sum (to the rounding of their
    mean, times their number), and rounding affects small numbers instead of weights.

    The centre starts as rank 0's weights. Buffers are treated like the weights; momentum stays as it is, as in
    Blot 2018. A single rank trains by itself.

    Args:
        comm: the communicator of all ranks.
        model: this rank's network.
        agenda: when the ranks pause.
        config: the section ``exchange``.
        seed: the master seed.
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
        """Start training, with rank 0's weights as the centre, or go on after a pause. Collective."""
        super().resume(epoch, step)
        if self.comm.size == 1 or self._buffer is not None:
            return
        self._bindings.restore()
        self._make_room()
        if not self._centre:
            self._centre = [wide(value).clone() for value in self._values]
            start = self._flat_buffer(self._centre)  # through the host: only sums and means take device memory
            flat = start.pack(self._centre)
            with self._blocked():
                self.comm.broadcast_(flat, "agree on the centre")
            start.unpack(self._centre)
            for centre, value in zip(
                self._centre, self._values, strict=True
            ):  # a float64 table may have come as float32
                if is_constant(value, centre.to(flat.dtype)):
                    centre.copy_(value)

    def _make_room(self) -> None:
        self._pulls = [torch.empty_like(value, dtype=wide_type(value)) for value in self._values]
        self._untrained = Untrained(self.model)
        self._buffer = self._parcels(self._pulls)

    def restructure(self, carry: Carry) -> None:
        """Cut the centre like the weights."""
        super().restructure(carry)
        keys = list(keyed(self.model))
        if self._centre:
            carried = carry(dict(zip(keys, self._centre, strict=True)))
            self._centre = [carried[key] for key in keys]
        self._values = weights_and_buffers(self.model)
        if self._buffer is not None:
            self._make_room()

    def start_again(self) -> None:
        """Take the centre from the new weights, when training goes on."""
        self._centre, self._buffer = [], None

    def meet(self, step: int) -> None:
        """Move the weights and the centre towards each other, every ``tau`` steps."""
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
        """Replace values by the centre, which every rank holds once it has begun to train."""
        self.put_centre(self.state_dict(), values)

    def _unite(self, values: list[torch.Tensor]) -> None:
        """Replace values by their mean over the ranks that train: the centre has none."""
        self._mean_of_workers(values)

    def put_centre(self, state: dict[str, Any], values: list[torch.Tensor]) -> None:
        """Copy the centre into values; a single rank has none."""
        if state["centre"]:
            with Untrained(self.model).keeping_constants(values, state["centre"]):
                copy_all(values, state["centre"])

    def state_dict(self) -> dict[str, Any]:
        """Return the state with the centre."""
        return {**super().state_dict(), "centre": list(self._centre)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned. Called before the first :meth:`resume`."""
        super().load_state_dict(state)
        self._centre = [
            torch.empty_like(value, dtype=wide_type(value)).copy_(saved)
            for value, saved in zip(self._values, state["centre"], strict=False)
        ]


class AsyncEasgd(WithMaster):
    """Asynchronous elastic averaging: a worker and the centre meet after every ``tau`` of the worker's own steps.

    The master serves one worker at a time. A worker sends its weights x. When it is this request's turn, the master
    computes ``d = a (x - w_0)``, sets ``w_0 <- w_0 + d`` and answers d. When d comes, the worker sets
    ``w_m <- w_m - d``. Both move by the same d, so that ``w_0 + sum_m w_m`` (less all d under way) is kept. If the
    worker makes no step between asking and taking, this is the matrix of Blot 2018 with one worker awake.

    mpiT, the program of the method's authors, fetches w_0, waits for it, and computes d at the worker. Here the master
    sends d instead: a worker that trains on would have to keep x until the answer comes, and two devices might round
    the difference differently.

    Statistics: the master sets ``s_0 <- s_0 + a (s - s_0)`` and answers its old s_0; the worker sets
    ``s_m <- s_m + a (s_0 - s_m)``. Both sides hold means of values.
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
    """Return elastic averaging in its synchronous or asynchronous form."""
    if config.mode == "sync":
        return SyncEasgd(comm, model, config, agenda, seed=seed)
    return AsyncEasgd(comm, model, config, agenda, seed=seed, deadline_s=deadline_s)
