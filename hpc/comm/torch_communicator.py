"""Communicator that sends one device's tensors through NCCL or gloo, and the rest through the host."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

import torch

from structlearn.hpc.comm.communicator import AllToAll, Channel, Communicator, PendingMax, PendingMean
from structlearn.hpc.comm.deadlines import call_with_deadline
from structlearn.hpc.comm.rendezvous import Library, Rendezvous
from structlearn.hpc.comm.torch_group import GroupAllToAll, TorchGroup
from structlearn.hpc.runtime.errors import RankTimeoutError

_TRIAL_SIZES: Final = (7, 2**20)
"""A short message and a long one, which libraries send in another way."""
_ABANDON_TIMEOUT_S: Final = 10.0


class TorchCommunicator(Communicator):
    """Sums, means and all-to-alls on torch.distributed, beside a communicator for the host.

    That one carries what the host reads (votes, JSON, broadcasts) and the messages of asynchronous strategies. So a
    step never has to wait for the device. Call :meth:`start` before any collective.

    Args:
        host: the same ranks, over MPI or, under torchrun, over gloo.
        rendezvous: their store.
        library: the backend of the groups.
        device: where the tensors of the groups are.
        on_error: reports an error of a collective on the device and ends all ranks. Called from another thread.
    """

    def __init__(
        self,
        host: Communicator,
        rendezvous: Rendezvous,
        library: Library,
        device: torch.device,
        on_error: Callable[[Exception], object],
    ) -> None:
        self.host, self._rendezvous, self._device, self._on_error = host, rendezvous, device, on_error
        self._library: Library = library
        self.rank, self.size, self.local_rank, self.local_size = host.rank, host.size, host.local_rank, host.local_size
        self.vendor, self.has_channels = host.vendor, host.has_channels
        self.transport: str = library
        self._deadline_s = rendezvous.deadline_s
        self._groups: list[TorchGroup] = []
        self._all_to_alls: dict[str, AllToAll] = {}

    def start(self, limit_s: float) -> None:
        """Create the group for sums and means, and check its results. Collective; raises if that fails on this rank."""
        self._open_group(limit_s)

    def abandon(self) -> None:
        """Give up after a trial that has failed on any rank. Not collective."""
        for group in self._groups:
            with suppress(RuntimeError, RankTimeoutError):
                call_with_deadline(group.abandon, f"abort {self._library}", _ABANDON_TIMEOUT_S)

    def close(self) -> None:
        """Release the groups, with NCCL's buffers on the device. The host's communicator stays usable. Collective."""

        def close_groups() -> None:
            if self._device.type == "cuda":
                torch.cuda.set_device(self._device)  # of this new thread
            while self._groups:
                self._groups.pop().close()

        label = f"close {self._library}"
        if self._device.type == "cuda":
            torch.cuda.synchronize(self._device)
        self.barrier(label)  # no rank has a kernel left that a shutdown could cut short
        call_with_deadline(close_groups, label, self._deadline_s)
        self.barrier(label)  # the store on rank 0 must outlive all groups

    def _open_group(self, limit_s: float) -> TorchGroup:
        def try_out(created: Any) -> TorchGroup:
            group = TorchGroup(created, lambda: self._deadline_s, on_device=self._device.type == "cuda")
            self._groups.append(group)
            self._check_means(group)
            return group

        group = self._rendezvous.create_group(self._library, self._device, try_out, limit_s)
        group.watch(self._on_error)
        return group

    def _check_means(self, group: TorchGroup) -> None:
        """Use every kind of collective once. Means of 16 bits are an all-to-all and an all-gather."""
        right = True
        for count in _TRIAL_SIZES:
            for dtype in (torch.float32, torch.float16):
                shared = torch.arange(count, device=self._device) % 251
                values = (shared + 2 * self.rank).to(dtype)
                group.start_sum(values, f"try {self._library}", self.size).wait()
                right &= torch.allclose(values, (shared + self.size - 1).to(dtype), rtol=1e-3)
        if not right:
            raise RuntimeError("a mean over the ranks gave wrong values")

    def cuda_aware(self) -> bool:
        """Return whether the MPI library reports support for device memory."""
        return self.host.cuda_aware()

    def supports_device(self, device: torch.device) -> bool:
        """Return whether the device is that of the groups, or the CPU."""
        return device.type in {self._device.type, "cpu"}

    def is_stream_ordered(self, device: torch.device) -> bool:
        """Return whether the device is that of the groups."""
        return device.type == self._device.type

    def all_reduce_(self, values: torch.Tensor, label: str) -> None:
        """Sum in place."""
        if self.is_stream_ordered(values.device):
            self._groups[0].start_sum(values, label).wait()
        else:
            self.host.all_reduce_(values, label)

    def start_mean(self, values: torch.Tensor, label: str) -> PendingMean:
        """Start a mean, in place."""
        if self.is_stream_ordered(values.device):
            return self._groups[0].start_sum(values, label, self.size)
        return self.host.start_mean(values, label)

    def open_all_to_all(self, purpose: str = "") -> AllToAll:
        """Return the all-to-all, whose group the first call opens. Each group of NCCL takes memory on the device."""
        key = "" if self._library == "nccl" else purpose
        if key not in self._all_to_alls:
            host = self.host.open_all_to_all() if self._library == "nccl" else None
            self._all_to_alls[key] = GroupAllToAll(self._open_group(self._deadline_s), host)
        return self._all_to_alls[key]

    def broadcast_(self, values: torch.Tensor, label: str, root: int = 0) -> None:
        """Broadcast on the host."""
        self.host.broadcast_(values, label, root)

    def start_max(self, value: int, label: str) -> PendingMax:
        """Start computing the maximum on the host."""
        return self.host.start_max(value, label)

    def all_gather(self, value: Any, label: str) -> list[Any]:
        """Exchange values on the host."""
        return self.host.all_gather(value, label)

    def barrier(self, label: str) -> None:
        """Wait for the hosts of all ranks."""
        self.host.barrier(label)

    def subgroup(self, members: list[int]) -> Communicator:
        """Return the host's communicator of these ranks, for which the caller selects a backend again."""
        return self.host.subgroup(members)

    def open_channel(self, *, threaded: bool = True) -> Channel:
        """Open a channel of MPI."""
        return self.host.open_channel(threaded=threaded)

    def poll_until(self, done: Callable[[], bool], label: str) -> None:
        """Poll a channel of MPI."""
        self.host.poll_until(done, label)

    @contextmanager
    def limit_deadline(self, seconds: float) -> Iterator[None]:
        """Shorten the deadline."""
        with super().limit_deadline(seconds), self.host.limit_deadline(seconds):
            yield

    def is_rank_failure(self, error: BaseException) -> bool:
        """Return whether an error means that another rank has failed."""
        return self.host.is_rank_failure(error)

    def agree(self, label: str, *, fine: bool) -> bool:
        """Return whether all ranks are fine."""
        return self.host.agree(label, fine=fine)

    def set_exit_deadline(self) -> None:
        """Set a deadline for the exit, which includes the shutdown of the groups."""
        self.host.set_exit_deadline()

    def claim_error_report(self) -> bool:
        """Return whether this rank is the one to report its error."""
        return self.host.claim_error_report()

    def abort(self, code: int) -> None:
        """Terminate all ranks."""
        self.host.abort(code)
