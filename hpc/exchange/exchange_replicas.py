"""An exchange as the ``Replicas`` of the training core."""

from collections.abc import Mapping
from contextlib import AbstractContextManager

from torch import Tensor

from structlearn.hpc.comm.processes_adapter import RankProcesses
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.strategy import Exchange
from structlearn.interfaces.replicas import Replicas
from structlearn.structure import Cut


class ExchangeReplicas(RankProcesses):
    """The ranks that an exchange connects. When these change, a training is connected to the new exchange's."""

    def __init__(self, exchange: Exchange) -> None:
        super().__init__(exchange.comm)
        self._exchange = exchange
        self.replicated = exchange.replicated
        self.has_other_weights = exchange.has_other_weights
        self.has_server = exchange.num_workers < exchange.comm.size
        self.divides_work = exchange.sends_whole_gradients and exchange.comm.size > 1

    @property
    def mixing_steps(self) -> float:
        """The steps in which the exchange averages the weights. It may change them during training."""
        return self._exchange.mixing_steps

    @property
    def in_step(self) -> Replicas:
        """The ranks that may communicate within a step. Those that share a model always may."""
        group = self._exchange.shard_comm
        return super().in_step if self.replicated or group.size == 1 else RankProcesses(group)

    def all_reduce_(self, values: Tensor) -> None:
        """All-reduce a tensor where it is, as gradients are."""
        self._comm.all_reduce_(values.view(-1), "share the optimizer's work")

    def consensus(self) -> AbstractContextManager[None]:
        """Return a context in which the model holds the strategy's consensus."""
        return self._exchange.consensus()

    def merge_averages(self) -> None:
        """Weight the averages as the models are. A center variable takes no steps, so there it is the workers' mean."""
        if self.size > 1:
            self._exchange.merge_weight_averages(self._exchange.rank_local_tensors())

    def restructure(self, cut: Cut, shifts: Mapping[str, Tensor]) -> None:
        """Prune the strategy's own tensors."""
        self._exchange.restructure(CutTransform(cut, shifts))

    def reset_to_model(self) -> None:
        """Restart the strategy from the model's weights."""
        self._exchange.reset_to_model()

    def restart_from_mean(self) -> None:
        """Restart the strategy from the mean of the workers."""
        self._exchange.restart_from_workers()
