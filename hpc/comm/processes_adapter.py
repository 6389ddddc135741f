"""Adapter from a run's communicator to the ``Collectives`` interface that the methods use."""

from typing import Any

import torch
from torch import Tensor

from structlearn.hpc.comm.communicator import Communicator
from structlearn.interfaces.process_group import Collectives


class RankProcesses(Collectives):
    """Collectives over a communicator, staged through host memory.

    Args:
        comm: the communicator.
        what: names the operations in timeout errors.
    """

    def __init__(self, comm: Communicator, what: str) -> None:
        super().__init__(torch.device("cpu"))
        self._comm, self._label = comm, what

    @property
    def is_first(self) -> bool:
        """Whether this is rank 0."""
        return self._comm.rank == 0

    def agree(self, value: Any) -> Any:
        """Return rank 0's plain value."""
        return self._comm.all_gather(value if self._comm.rank == 0 else None, self._label)[0]

    def first(self, values: Tensor) -> Tensor:
        """Return rank 0's tensor, on the device of this one."""
        message = values.to("cpu", copy=True).contiguous()
        self._comm.broadcast_(message.view(-1).view(torch.uint8), self._label)
        return message.to(values.device)

    def total(self, values: Tensor) -> Tensor:
        """Return the sum of all ranks' tensors, on the device of this one."""
        message = values.to("cpu", copy=True).contiguous()
        self._comm.all_reduce_(message.view(-1), self._label)
        return message.to(values.device)
