"""Downpour SGD: workers push their updates to a parameter server, and continue from its weights.

See Blot 2018, section 2.3.3.3, and Dean et al. 2012.
"""

from typing import Any

import torch
from torch import nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.flat import copy_all
from structlearn.hpc.config.training import Downpour as DownpourConfig
from structlearn.hpc.exchange.master import WithMaster, replace_non_finite, split
from structlearn.hpc.exchange.messages.agenda import Agenda
from structlearn.hpc.exchange.messages.carry import Carry
from structlearn.hpc.exchange.messages.desk import Floats
from structlearn.hpc.exchange.messages.form import flat_of


class Downpour(WithMaster):
    """Each worker sends its accumulated update to the parameter server after every ``tau`` of its own steps.

    Each worker keeps base weights b_m, so that ``w_m - b_m`` is the update accumulated since its last request. It sends
    ``u = w_m - b_m`` and sets ``b_m <- b_m + u``. The server sets ``w_0 <- w_0 + c u`` and replies with w_0. The worker
    then adopts w_0 and keeps its progress since the request: ``w_m <- w_0 + (w_m - b_m)``, ``b_m <- w_0``. So the
    center equals its initial value plus c times all updates ever sent, and no update is duplicated or lost.

    The matrices K(send) and K(receive) of Blot 2018 are these two steps, acting on updates.
    :mod:`structlearn.hpc.exchange.study.mixing_matrices` writes them for weights, with the base as an extra row. There
    c is 1, so M workers move the center M times as far as one would, which soon diverges. Usually c is 1 / M.

    Running statistics: the worker sends its own, the server sets ``s_0 <- s_0 + (s - s_0) / M`` and replies with s_0,
    and the worker adopts it. Momentum stays local, as in Blot 2018.
    """

    def __init__(
        self,
        comm: Communicator,
        model: nn.Module,
        config: DownpourConfig,
        agenda: Agenda,
        *,
        seed: int,
        deadline_s: float,
    ) -> None:
        super().__init__(comm, model, config, agenda, seed=seed, deadline_s=deadline_s)
        self._factor = 1.0 if config.updates == "sum" else 1 / self.workers
        self._bottom: torch.Tensor | None = None
        """b_m, flat, on the device of the weights."""

    def _base(self) -> torch.Tensor | None:
        return self._bottom

    def resume(self, epoch: int, step: int) -> None:
        """Start training with no accumulated update, or resume after a pause. Collective."""
        if self._bottom is None and self.comm.size > 1 and self.trains:
            self._bottom = torch.empty(self._numbers, dtype=self._dtype, device=self._weights[0].device)
            copy_all(split(self._bottom, self._weights), self._weights)
        super().resume(epoch, step)

    def restructure(self, carry: Carry) -> None:
        """Prune the base weights too, so that unsent updates are kept."""
        before = self._weights_form
        super().restructure(carry)
        if self._bottom is not None:
            self._bottom = flat_of(carry(before.named(self._bottom)), self._weights_form, self._bottom)

    def start_again(self) -> None:
        """Discard unsent updates."""
        super().start_again()
        self._bottom = None

    def _answer(self, centre: Floats, message: Floats) -> None:
        weights, statistics = self._parts(centre)
        accumulated, measured = self._parts(message)
        weights += accumulated * self._factor
        accumulated[:] = weights
        statistics += (measured - statistics) / self.workers
        replace_non_finite(statistics, measured)
        measured[:] = statistics

    def _take(self, weights: list[torch.Tensor], statistics: list[torch.Tensor]) -> None:
        assert self._bottom is not None
        base = split(self._bottom, self._weights)
        torch._foreach_sub_(self._weights, base)  # updates since the request; if none, w_m becomes exactly w_0
        torch._foreach_add_(self._weights, weights)
        copy_all(base, weights)
        copy_all(self._statistics, statistics)

    def state_dict(self) -> dict[str, Any]:
        """Return the state, including the base weights: a worker may pause with unsent updates."""
        return {**super().state_dict(), "base": self._bottom}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned. Called before the first :meth:`resume`."""
        super().load_state_dict(state)
        if state["base"] is not None:
            self._bottom = state["base"].to(self._weights[0].device, self._dtype, copy=True)
