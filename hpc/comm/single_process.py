"""Communicator of a single process, without MPI."""

import contextlib
import json
import os
import time
from typing import TYPE_CHECKING, Any

from structlearn.hpc.comm.communicator import AllToAll, Channel, Communicator, PendingMax, PendingMean

if TYPE_CHECKING:  # import torch lazily: ranks connect before loading it, which takes seconds
    import torch


class _CompletedMean:
    def done(self) -> bool:
        return True

    def wait(self) -> None:
        pass


class _LocalAllToAll:
    def start(self, out: "torch.Tensor", into: "torch.Tensor", label: str) -> PendingMean:
        into.copy_(out)
        return _CompletedMean()


class SingleProcess(Communicator):
    """Communicator with world size 1: every collective is a no-op, and MPI is never loaded."""

    rank, size, local_rank, local_size = 0, 1, 0, 1
    transport = "none"

    def all_reduce_(self, values: "torch.Tensor", label: str) -> None:
        """Do nothing: the sum over one rank is the value."""

    def start_mean(self, values: "torch.Tensor", label: str) -> PendingMean:
        """Compute the mean immediately: the sum, divided by the number of ranks."""
        self.all_reduce_(values, label)
        values.div_(self.size)
        return _CompletedMean()

    def broadcast_(self, values: "torch.Tensor", label: str, root: int = 0) -> None:
        """Do nothing: there is no other rank."""

    def start_max(self, value: int, label: str) -> PendingMax:
        """Return a completed request that holds the value."""
        return PendingMax([value], wait=lambda: None)

    def all_gather(self, value: Any, label: str) -> list[Any]:
        """Return ``[value]`` after a JSON round trip, as between real ranks (tuples become lists)."""
        return [json.loads(json.dumps(value))]

    def barrier(self, label: str) -> None:
        """Do nothing: there is no other rank."""

    def subgroup(self, members: list[int]) -> Communicator:
        """Return this communicator."""
        return self

    def open_channel(self, *, threaded: bool = True) -> Channel:
        """Raise NotImplementedError: there is no other rank."""
        raise NotImplementedError("one process has no channel")

    def open_all_to_all(self, purpose: str = "") -> AllToAll:
        """Return an all-to-all that copies the only row."""
        return _LocalAllToAll()

    def set_exit_deadline(self) -> None:
        """Do nothing: there is no other rank."""

    def abort(self, code: int) -> None:
        """Terminate any peers that are waiting for this process in ``MPI_Init``. The caller exits by itself.

        Open MPI's launcher terminates them when one rank exits with an error code. MPICH's launcher (Hydra) must be
        told through the PMI 1 protocol, and then terminates this process as well.
        """
        if "PMI_FD" in os.environ and "MPI_LOCALRANKID" in os.environ and os.environ.get("PMI_SIZE") != "1":
            time.sleep(1.0)  # let the launcher forward this rank's last output first
            with contextlib.suppress(OSError):
                os.write(int(os.environ["PMI_FD"]), f"cmd=abort exitcode={code}\n".encode())
                time.sleep(10)
