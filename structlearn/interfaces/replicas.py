"""The ranks that train one model: what a training needs from them, beyond collective operations."""

import math
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import ClassVar, Self

import torch
from torch import Tensor, nn

from structlearn.interfaces.process_group import Collectives
from structlearn.structure import Cut


class Replicas(Collectives):
    """The ranks of the default torch.distributed group, which train synchronously; without a group, this process.

    ``structlearn.hpc`` has the subclass for ranks that an exchange connects. All ranks call each method, at a pause.

    Args:
        model: This rank's model. Messages are on its device, wherever it has been moved; without one, on the CPU.
    """

    error: ClassVar[type[Exception]] = RuntimeError
    """The class of the error for ranks that disagree."""
    uses_default_group: ClassVar[bool] = True
    replicated = True
    """Whether all ranks hold the same model after every step."""
    has_other_weights = False
    """Whether training depends on weights that differ from this rank's, so that it can restart only at a pause."""
    has_server = False
    """Whether rank 0 is a dedicated parameter server, which takes no steps."""
    divides_work = False
    """Whether the ranks may divide an optimizer's work. Those of a script do not: under `Join`, some take no step."""

    def __init__(self, model: nn.Module | None = None) -> None:
        super().__init__(torch.device("cpu"))
        self._model = model

    @property
    def mixing_steps(self) -> float:
        """The steps in which an exchange averages the weights of ranks that take their own; infinite if none does."""
        return math.inf

    def _preferred_device(self) -> torch.device:
        return self._device if self._model is None else next(self._model.parameters()).device

    @property
    def in_step(self) -> Replicas:
        """The ranks that may communicate within a step: all if they are replicated, otherwise just this one."""
        return self if self.replicated else SingleReplica()

    def to(self, purpose: str) -> Self:
        """Return these ranks, with the words that name the coming operations if they time out."""
        return self

    def all_reduce_(self, values: Tensor) -> None:
        """All-reduce in place, within a step, a contiguous tensor of which each rank has computed a part."""
        values.copy_(self.all_reduce(values))

    def consensus(self) -> AbstractContextManager[None]:
        """Return a context in which the model holds the weights that represent all ranks."""
        return nullcontext()

    def merge_averages(self) -> None:
        """Merge the weight averages that the ranks have loaded into their models, in place."""

    def restructure(self, cut: Cut, shifts: Mapping[str, Tensor]) -> None:
        """Prune all other copies of the weights as the model was pruned. No rank waits for another."""

    def reset_to_model(self) -> None:
        """Forget all other copies of the weights, since all ranks have just been given the same ones."""

    def restart_from_mean(self) -> None:
        """Give all ranks the mean of their weights, and forget any other copy."""


class SingleReplica(Replicas):
    """This process alone, even if it belongs to a group."""

    uses_default_group = False

    @property
    def size(self) -> int:
        """Always 1."""
        return 1
