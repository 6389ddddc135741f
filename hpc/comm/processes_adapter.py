"""Adapter from a run's communicator to the ``Replicas`` interface that the training core uses."""

import copy
from typing import Any, Self

import torch
from torch import Tensor

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.runtime.errors import RunError
from structlearn.interfaces.replicas import Replicas


class RankProcesses(Replicas):
    """The ranks of a communicator, without an exchange. Tensors are staged through host memory.

    Args:
        comm: the communicator.
        what: names the operations in timeout errors.
    """

    error = RunError
    uses_default_group = False
    replicated = False

    def __init__(self, comm: Communicator, what: str = "agree between steps") -> None:
        super().__init__()
        self._comm, self._label = comm, what

    @property
    def size(self) -> int:
        """The number of ranks."""
        return self._comm.size

    @property
    def rank(self) -> int:
        """The number of this rank."""
        return self._comm.rank

    def to(self, purpose: str) -> Self:
        """Return these ranks, with another name for their operations."""
        named = copy.copy(self)
        named._label = purpose  # noqa: SLF001 - one of this class
        return named

    def all_gather(self, value: Any) -> list[Any]:
        """Return the plain value of each rank."""
        return self._comm.all_gather(value, self._label)

    def broadcast(self, values: Tensor) -> Tensor:
        """Return rank 0's tensor, on the device of this one."""
        message = values.to("cpu", copy=True).contiguous()
        self._comm.broadcast_(message.view(-1).view(torch.uint8), self._label)
        return message.to(values.device)

    def all_reduce(self, values: Tensor) -> Tensor:
        """Return the sum of all ranks' tensors, on the device of this one."""
        message = values.to("cpu", copy=True).contiguous()
        self._comm.all_reduce_(message.view(-1), self._label)
        return message.to(values.device)
