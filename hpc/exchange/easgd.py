"""Elastic averaging SGD (EASGD): the workers and a center variable pull each other closer.

See Blot 2018, section 2.3.3.2, and Zhang, Choromanska, LeCun 2015.
"""

from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.flat_buffer import copy_all
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Easgd as EasgdConfig
from structlearn.hpc.exchange.messages.exchanged_tensors import UntrainedTensors, weights_and_buffers
from structlearn.hpc.exchange.messages.flat_layout import CutTransform, tensors_by_key
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.messages.server_transport import Floats
from structlearn.hpc.exchange.parameter_server import ParameterServerExchange, replace_non_finite
from structlearn.hpc.exchange.strategy import Exchange
from structlearn.hpc.exchange.synchronous_base import SynchronousExchange
from structlearn.torch_utils.averaging_rules import is_constant
from structlearn.torch_utils.reductions import accumulation_dtype, upcast

if TYPE_CHECKING:
    from structlearn.hpc.comm.coalesce import CoalescedTensors


class SyncEasgdStrategy(SynchronousExchange):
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

    has_center = True
    has_fixed_layout = True

    def __init__(
        self, comm: Communicator, model: nn.Module, config: EasgdConfig, pause_schedule: PauseSchedule, *, seed: int
    ) -> None:
        super().__init__(comm, model, pause_schedule, seed=seed, consensus_every=config.consensus_every)
        self._tau, self._alpha = config.tau, moving_rate(config, comm.size)
        self._values = weights_and_buffers(model)
        self._center: list[torch.Tensor] = []
        self._pulls: list[torch.Tensor] = []
        self._buffer: CoalescedTensors | None = None

    def resume(self, epoch: int, step: int) -> None:
        """Start training with rank 0's weights as the center, or resume after a pause. Collective."""
        super().resume(epoch, step)
        if self.comm.size == 1 or self._buffer is not None:
            return
        self._bindings.restore()
        self._allocate_buffers()
        if not self._center:
            self._center = [upcast(value).clone() for value in self._values]
            with self._through_host(self._center) as flat:
                self.comm.broadcast_(flat, "broadcast the initial center")
            for center, value in zip(self._center, self._values, strict=True):
                # A float64 constant may have been sent as float32.
                if is_constant(value, center.to(flat.dtype)):
                    center.copy_(value)

    def _allocate_buffers(self) -> None:
        self._pulls = [torch.empty_like(value, dtype=accumulation_dtype(value)) for value in self._values]
        self._untrained = UntrainedTensors(self.model)
        self._buffer = self._coalesce(self._pulls)

    def restructure(self, carry: CutTransform) -> None:
        """Prune the center like the weights."""
        super().restructure(carry)
        keys = list(tensors_by_key(self.model))
        if self._center:
            carried = carry(dict(zip(keys, self._center, strict=True)))
            self._center = [carried[key] for key in keys]
        self._values = weights_and_buffers(self.model)
        if self._buffer is not None:
            self._allocate_buffers()

    def reset_to_model(self) -> None:
        """Reinitialize the center from the new weights at the next :meth:`resume`."""
        self._center, self._buffer = [], None

    def _exchanges_after(self, step: int) -> bool:
        return step % self._tau == 0

    def synchronize(self, step: int) -> None:
        """Move the weights and the center towards each other, every ``tau`` steps."""
        if step % self._tau or self.comm.size == 1:
            return
        buffer, pulls = self._buffer, self._pulls
        assert buffer is not None, "resume() comes before the first step"
        self._bindings.restore()
        with torch.no_grad():
            copy_all(pulls, self._values)
            torch.foreach.sub_(pulls, self._center)
            torch.foreach.mul_(pulls, self._alpha)
            for value, pull in zip(self._values, pulls, strict=True):
                if value in self._untrained:
                    pull.nan_to_num_(0.0, 0.0, 0.0).add_(0.0)  # infinite entries stay, and so does -0.0
            torch.foreach.sub_(self._values, pulls)
            self._average(buffer, pulls, "average the elastic differences")
            torch.foreach.add_(self._center, pulls, alpha=self.comm.size)
        self._update_spectral_norms()
        self.counters.count_all_reduce(buffer.nbytes)

    def _to_consensus(self, values: list[torch.Tensor]) -> None:
        """Replace values by the center, which every rank holds once training has started."""
        self.copy_center_into(self.state_dict(), values)

    def copy_center_into(self, state: dict[str, Any], values: list[torch.Tensor]) -> None:
        """Copy the center into values. A single rank has none."""
        if state["centre"]:
            with UntrainedTensors(self.model).keeping_constants(values, state["centre"]):
                copy_all(values, state["centre"])

    def state_dict(self) -> dict[str, Any]:
        """Return the state, including the center."""
        return {**super().state_dict(), "centre": list(self._center)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned. Called before the first :meth:`resume`."""
        super().load_state_dict(state)
        self._center = [
            torch.empty_like(value, dtype=accumulation_dtype(value)).copy_(saved)
            for value, saved in zip(self._values, state["centre"], strict=False)
        ]


class AsyncEasgdStrategy(ParameterServerExchange):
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

    _config: EasgdConfig

    @property
    def _alpha(self) -> float:
        return moving_rate(self._config, self.num_workers)

    def _update_center(self, center: Floats, message: Floats) -> None:
        weights, statistics = self._split_statistics(center)
        sent, measured = self._split_statistics(message)
        sent -= weights
        sent *= self._alpha
        weights += sent
        old = statistics.copy()
        statistics += self._alpha * (measured - old)
        replace_non_finite(statistics, measured)
        measured[:] = old

    def _apply_reply(self, weights: list[torch.Tensor], statistics: list[torch.Tensor]) -> None:
        torch.foreach.sub_(self._weights, weights)
        for local, center in zip(self._statistics, statistics, strict=True):
            local.lerp_(center.to(local.dtype), self._alpha)


def moving_rate(config: EasgdConfig, workers: int) -> float:
    """Return the moving rate a: as configured, or 0.9 divided by the number of workers, as the EASGD authors chose."""
    return config.alpha if config.alpha is not None else 0.9 / workers


def build_easgd(
    comm: Communicator,
    model: nn.Module,
    config: EasgdConfig,
    pause_schedule: PauseSchedule,
    *,
    seed: int,
    deadline_s: float,
) -> SyncEasgdStrategy | AsyncEasgdStrategy:
    """Build the synchronous or the asynchronous form of elastic averaging."""
    if config.mode == "sync":
        return SyncEasgdStrategy(comm, model, config, pause_schedule, seed=seed)
    return AsyncEasgdStrategy(comm, model, config, pause_schedule, seed=seed, deadline_s=deadline_s)


def build_strategy(
    config: Config, comm: Communicator, model: nn.Module, _optimizer: Optimizer, pause_schedule: PauseSchedule
) -> Exchange:
    """Build the strategy for a configuration."""
    assert isinstance(config.exchange, EasgdConfig)
    return build_easgd(
        comm, model, config.exchange, pause_schedule, seed=config.seed, deadline_s=config.compute.deadline_s
    )
