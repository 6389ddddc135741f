"""Communicator of ranks without MPI, which torchrun, a similar launcher or srun has started."""

import json
import os
import socket
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import torch

from structlearn.hpc.comm.communicator import AllToAll, Channel, Communicator, PendingMax, PendingMean
from structlearn.hpc.comm.deadlines import call_with_deadline
from structlearn.hpc.comm.rendezvous import Rendezvous
from structlearn.hpc.comm.torch_group import GroupAllToAll, TorchGroup
from structlearn.hpc.machine.launcher import needs_mpi_message
from structlearn.hpc.runtime.errors import ConfigError, RankTimeoutError

_CPU: Final = torch.device("cpu")
_CLAIM_TIMEOUT_S: Final = 5.0


class GlooCommunicator(Communicator):
    """The ranks of a gloo group, for tensors on the host. It has collectives, but no channels.

    Args:
        rendezvous: the launcher's store.
        launcher: its name, for messages.
        variables: its LOCAL_RANK and LOCAL_WORLD_SIZE. Without them, the ranks of each host are counted.
    """

    transport = "gloo"

    def __init__(self, rendezvous: Rendezvous, launcher: str, variables: Mapping[str, str]) -> None:
        self._variables = variables
        self.rendezvous, self.launcher = rendezvous, launcher
        self.rank, self.size, self._deadline_s = rendezvous.rank, rendezvous.size, rendezvous.deadline_s
        self._group = self._open_group()
        self._all_to_alls: dict[str, AllToAll] = {}
        hosts = self.all_gather(socket.gethostname(), "find the ranks of this machine")
        self.local_rank = int(variables.get("LOCAL_RANK", hosts[: self.rank].count(hosts[self.rank])))
        self.local_size = int(variables.get("LOCAL_WORLD_SIZE", hosts.count(hosts[self.rank])))

    def _open_group(self) -> TorchGroup:
        return self.rendezvous.create_group(
            "gloo", _CPU, lambda group: TorchGroup(group, lambda: self._deadline_s), self._deadline_s
        )

    def is_stream_ordered(self, device: torch.device) -> bool:
        """Return whether the device is the CPU, where gloo's threads make the progress."""
        return device.type == "cpu"

    def all_reduce_(self, values: torch.Tensor, label: str) -> None:
        """Sum in place."""
        self._group.start_sum(values, label).wait()

    def start_mean(self, values: torch.Tensor, label: str) -> PendingMean:
        """Start a mean, in place."""
        return self._group.start_sum(values, label, self.size)

    def broadcast_(self, values: torch.Tensor, label: str, root: int = 0) -> None:
        """Broadcast the values' bytes."""
        self._group.start_broadcast(values, label, root).wait()

    def start_max(self, value: int, label: str) -> PendingMax:
        """Start computing the maximum."""
        buffer = torch.tensor([value], dtype=torch.int64, device=_CPU)
        return PendingMax(buffer, self._group.start_max(buffer, label).wait)

    def all_gather(self, value: Any, label: str) -> list[Any]:
        """Exchange values as JSON text, padded to the longest: torch's ``all_gather_object`` pickles."""
        text = json.dumps(value).encode()
        length = self.start_max(len(text), label).wait()
        rows = torch.empty((self.size, length), dtype=torch.uint8, device=_CPU)
        mine = torch.frombuffer(bytearray(text.ljust(length)), dtype=torch.uint8)
        self._group.start_all_gather(rows, mine, label).wait()
        return [json.loads(row.tobytes()) for row in rows.numpy()]

    def barrier(self, label: str) -> None:
        """Wait for all ranks, with the deadline."""
        self.start_max(0, label).wait()

    def subgroup(self, members: list[int]) -> Communicator:
        """Create the communicator, through the same store."""
        return GlooCommunicator(self.rendezvous.among(members), self.launcher, self._variables)

    def open_channel(self, *, threaded: bool = True) -> Channel:
        """Raise ConfigError: gloo cannot test or cancel a receive from any rank."""
        remedy = "Use sync or local_sgd"
        raise ConfigError(needs_mpi_message("an asynchronous exchange", self.launcher, self.size, remedy))

    def open_all_to_all(self, purpose: str = "") -> AllToAll:
        """Return the all-to-all, whose group the first call opens. Each group has threads and sockets."""
        if purpose not in self._all_to_alls:
            self._all_to_alls[purpose] = GroupAllToAll(self._open_group())
        return self._all_to_alls[purpose]

    def claim_error_report(self) -> bool:
        """Count the ranks that have failed in the store. The launcher ends the others only with a stop signal."""
        try:
            count: int = call_with_deadline(lambda: self.rendezvous.store.add("errors", 1), "report", _CLAIM_TIMEOUT_S)
        except RuntimeError, RankTimeoutError:  # the store has ended with rank 0
            return True
        return count == 1

    def abort(self, code: int) -> None:
        """Exit. The other ranks lose their connection to this one in their next collective."""
        for stream in (sys.stdout, sys.stderr):
            with suppress(AttributeError, OSError, ValueError):  # it is missing or closed
                stream.flush()
        if self.rank == 0 and "TORCHELASTIC_RUN_ID" not in self._variables:  # the store ends with this process
            with suppress(RuntimeError, RankTimeoutError):
                call_with_deadline(self._wait_for_other_claims, "report", _CLAIM_TIMEOUT_S)
        os._exit(code)

    def _wait_for_other_claims(self) -> None:
        """Let ranks with the same error learn that it is reported. Otherwise each prints it, with a C++ stack."""
        while 0 < self.rendezvous.store.add("errors", 0) < self.size:
            time.sleep(0.1)
        time.sleep(0.1)  # for the store's last reply
