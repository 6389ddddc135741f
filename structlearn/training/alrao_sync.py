"""Synchronization of Alrao's head likelihoods across the ranks of a torch.distributed group."""

from __future__ import annotations

from typing import TYPE_CHECKING

from torch import distributed

from structlearn.process_group import is_distributed
from structlearn.step_hook import StepHook

if TYPE_CHECKING:
    from structlearn.alrao import Alrao


class EvidenceAllReduce(StepHook):
    """A step hook that all-reduces :attr:`structlearn.alrao.Alrao.evidence` before each step.

    DistributedDataParallel only averages gradients. Without this hook each rank would weight the heads by its own
    batches, and the replicas would diverge, permanently once a single rank disables a unit.

    Args:
        model: The model, wrapped in Alrao.
    """

    def __init__(self, model: Alrao) -> None:
        self._model = model

    def regularise(self) -> None:
        """Sum the evidence over all ranks."""
        if is_distributed():
            distributed.all_reduce(self._model.evidence)
