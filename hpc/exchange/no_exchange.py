"""No exchange: every rank trains by itself."""

from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import NoExchange
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.strategy import Exchange
from structlearn.hpc.exchange.synchronous_base import SynchronousExchange


class NoExchangeStrategy(SynchronousExchange):
    """Baseline without exchange: each rank trains alone on its share of the batches.

    The consensus model is rank 0's, because the mean of independently trained models is meaningless.
    """

    def synchronize(self, step: int) -> None:
        """Exchange nothing."""

    def _shares_buffers_after(self, step: int) -> bool:
        return False

    def _start_buffers(self) -> None:
        self.buffers.look()

    def restart_from_workers(self) -> None:
        """Leave each rank its own weights."""

    def _to_consensus(self, values: list[torch.Tensor]) -> None:
        for flat in self._host_parts(values):
            self.comm.broadcast_(flat, "broadcast rank 0's model")

    def _merge_spectral_vectors(self, same: set[int]) -> None:
        """Broadcast rank 0's spectral norm vectors, which match its weights."""
        if vectors := self._spectral_vectors():
            self._to_consensus(vectors)

    def consensus_weights(self, state: dict[str, Any], rank: int, ranks: int) -> list[float]:
        """Return 1 for rank 0, and 0 for all others."""
        return [float(rank == 0)]


def build_strategy(
    config: Config, comm: Communicator, model: nn.Module, _optimizer: Optimizer, pause_schedule: PauseSchedule
) -> Exchange:
    """Build the strategy for a configuration."""
    assert isinstance(config.exchange, NoExchange)
    return NoExchangeStrategy(
        comm, model, pause_schedule, seed=config.seed, consensus_every=config.exchange.consensus_every
    )
