"""Downpour: workers send their updates to a master, and go on from its weights.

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
    """A strategy in which workers send accumulated updates to a master, after every ``tau`` of their own steps.

    Each worker has a base b_m: ``w_m - b_m`` is the update that it has accumulated since its last request. It sends
    ``u = w_m - b_m`` and sets ``b_m <- b_m + u``. The master sets ``w_0 <- w_0 + c u`` and answers w_0. When w_0 comes,
    the worker takes it and keeps what it has done since: ``w_m <- w_0 + (w_m - b_m)``, ``b_m <- w_0``. So the centre is
    where it started plus c times all updates ever sent, and no update is sent twice or lost.

    The matrices K(send) and K(receive) of Blot 2018 are these two steps, acting on updates. Written for weights, with
    the base as a row of its own, they are in :mod:`structlearn.hpc.exchange.study.matrices`. There c is 1, with which M
    workers move the centre as far as M times the steps of one, and soon too far. Usually c is 1 / M.

    Statistics: the worker sends its own, the master sets ``s_0 <- s_0 + (s - s_0) / M`` and answers s_0, which the
    worker takes as they are. Momentum stays with its worker, as in Blot 2018.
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
        """Start training, with nothing accumulated yet, or go on after a pause. Collective."""
        if self._bottom is None and self.comm.size > 1 and self.trains:
            self._bottom = torch.empty(self._numbers, dtype=self._dtype, device=self._weights[0].device)
            copy_all(split(self._bottom, self._weights), self._weights)
        super().resume(epoch, step)

    def restructure(self, carry: Carry) -> None:
        """Cut the base, too, like the weights: accumulated updates that have not been sent are kept."""
        before = self._weights_form
        super().restructure(carry)
        if self._bottom is not None:
            self._bottom = flat_of(carry(before.named(self._bottom)), self._weights_form, self._bottom)

    def start_again(self) -> None:
        """Forget the updates that have not been sent."""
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
        torch._foreach_sub_(self._weights, base)  # updates since the request; if there are none, w_m is w_0 exactly
        torch._foreach_add_(self._weights, weights)
        copy_all(base, weights)
        copy_all(self._statistics, statistics)

    def state_dict(self) -> dict[str, Any]:
        """Return the state with the base and the centre: a worker may pause with updates that it has not sent yet."""
        return {**super().state_dict(), "base": self._bottom}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned. Called before the first :meth:`resume`."""
        super().load_state_dict(state)
        if state["base"] is not None:
            self._bottom = state["base"].to(self._weights[0].device, self._dtype, copy=True)
