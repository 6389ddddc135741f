"""Downpour SGD: workers push their updates to a parameter server, and continue from its weights.

See Blot 2018, section 2.3.3.3, and Dean et al. 2012.
"""

from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.flat_buffer import copy_all, split_like
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Downpour as DownpourConfig
from structlearn.hpc.exchange.messages.flat_layout import CutTransform, flatten_tensors
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.messages.server_transport import Floats
from structlearn.hpc.exchange.parameter_server import ParameterServerExchange, replace_non_finite
from structlearn.hpc.exchange.strategy import Exchange


class DownpourStrategy(ParameterServerExchange):
    """Each worker sends its accumulated update to the parameter server after every ``tau`` of its own steps.

    Each worker keeps base weights b_m, so that ``w_m - b_m`` is the update accumulated since its last request. It sends
    ``u = w_m - b_m`` and sets ``b_m <- b_m + u``. The server sets ``w_0 <- w_0 + c u`` and replies with w_0. The worker
    then adopts w_0 and keeps its progress since the request: ``w_m <- w_0 + (w_m - b_m)``, ``b_m <- w_0``. So the
    center equals its initial value plus c times all updates ever sent, and no update is duplicated or lost.

    The matrices K(send) and K(receive) of Blot 2018 are these two steps, acting on updates.
    :mod:`structlearn.hpc.exchange.study.mixing_matrices` writes them for weights, with the base as an extra row. There
    c is 1, so M workers move the center M times as far as one would, which soon diverges. Usually c is 1 / M.

    Running statistics: the worker sends its own, the server sets ``s_0 <- s_0 + (s - s_0) / M`` and replies with s_0.
    The worker adopts it, and adds what it has measured since the request. Otherwise, with ``tau`` 1, each reply would
    erase the measurement that the next request should carry. The sum is clamped between s_0 and the worker's own value,
    so a variance stays positive. Momentum stays local, as in Blot 2018.
    """

    _config: DownpourConfig
    _sent_statistics: torch.Tensor
    """The flat running statistics of the request in flight. No request outlasts a pause, so they are not saved."""

    def resume(self, epoch: int, step: int) -> None:
        """Start training with no accumulated update, or resume after a pause. Collective."""
        if self._base_weights is None and self.comm.size > 1 and self.is_worker:
            self._base_weights = torch.empty(self._weight_numel, dtype=self._dtype, device=self._weights[0].device)
            copy_all(split_like(self._base_weights, self._weights), self._weights)
        super().resume(epoch, step)

    def restructure(self, carry: CutTransform) -> None:
        """Prune the base weights too, so that unsent updates are kept."""
        before = self._weights_layout
        super().restructure(carry)
        if self._base_weights is not None:
            self._base_weights = flatten_tensors(
                carry(before.unflatten(self._base_weights)), self._weights_layout, self._base_weights
            )

    def reset_to_model(self) -> None:
        """Discard unsent updates."""
        super().reset_to_model()
        self._base_weights = None

    def _update_center(self, center: Floats, message: Floats) -> None:
        weights, statistics = self._split_statistics(center)
        accumulated, measured = self._split_statistics(message)
        scale = 1.0 if self._config.updates == "sum" else 1 / self.num_workers
        weights += accumulated * scale
        accumulated[:] = weights
        statistics += (measured - statistics) / self.num_workers
        replace_non_finite(statistics, measured)
        measured[:] = statistics

    def _apply_reply(self, weights: list[torch.Tensor], statistics: list[torch.Tensor]) -> None:
        assert self._base_weights is not None
        base = split_like(self._base_weights, self._weights)
        torch.foreach.sub_(self._weights, base)  # updates since the request; if none, w_m becomes exactly w_0
        torch.foreach.add_(self._weights, weights)
        copy_all(base, weights)
        if statistics:
            own = torch.cat(self._statistics)
            center = torch.cat(statistics).to(own)
            measured = (own - self._sent_statistics).nan_to_num(0.0, 0.0, 0.0)
            merged = (center + measured).clamp(center.fmin(own), center.fmax(own))
            copy_all(self._statistics, split_like(merged, self._statistics))

    def _note_request(self) -> None:
        if self._statistics:
            self._sent_statistics = torch.cat(self._statistics)

    def state_dict(self) -> dict[str, Any]:
        """Return the state, including the base weights: a worker may pause with unsent updates."""
        return {**super().state_dict(), "base": self._base_weights}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned. Called before the first :meth:`resume`."""
        super().load_state_dict(state)
        if state["base"] is not None:
            self._base_weights = state["base"].to(self._weights[0].device, self._dtype, copy=True)


def build_strategy(
    config: Config, comm: Communicator, model: nn.Module, _optimizer: Optimizer, pause_schedule: PauseSchedule
) -> Exchange:
    """Build the strategy for a configuration."""
    assert isinstance(config.exchange, DownpourConfig)
    return DownpourStrategy(
        comm, model, config.exchange, pause_schedule, seed=config.seed, deadline_s=config.compute.deadline_s
    )
