"""Collectives on one process group of torch.distributed, with deadlines. The code is the same for NCCL and gloo."""

import atexit
import math
import re
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, distributed

from structlearn.hpc.comm.communicator import AllToAll, PendingMean
from structlearn.hpc.comm.deadlines import SIGNAL_CHECK_S, ConnectionLostError, DeviceWatchdog, WorkState, rank_timeout
from structlearn.torch_utils.traffic import count_all_gather, count_all_reduce

_CONNECTION_ERROR: Final = re.compile(r"by peer|by remote|broken pipe|read error|socket|connect", re.IGNORECASE)
_WAIT_SLICE: Final = timedelta(seconds=SIGNAL_CHECK_S)
_SUCCESS: Final = 0  # of torch's enum WorkResult


class PendingWork:
    """A collective in flight. On a CUDA device, its tensors must live until their own stream has waited for it."""

    def __init__(self, group: TorchGroup, work: Any, label: str, finish: Callable[[], object] | None = None) -> None:
        self._group, self._work, self._label, self._finish = group, work, label, finish

    def done(self) -> bool:
        """Return whether the result is ready."""
        if self._work is not None and self._work.is_completed():
            self.wait()
        return self._work is None

    def wait(self) -> None:
        """Wait for the result. On a CUDA device the current stream waits, and the host does not."""
        if self._work is not None:
            self._group.wait(self._work, self._label)
            if self._finish is not None:
                self._finish()
            self._work = self._finish = None

    def state_reader(self) -> Callable[[], WorkState]:
        """Return a function by which another thread follows the collective. It keeps no tensor after :meth:`wait`.

        It reads the result that torch's own watchdog sets. NCCL's ``Work`` would not do: it owns its tensors, and shows
        an error only in ``wait``, which first aborts the communicator. That may hang, or release unfinished sums.
        """
        try:
            return partial(_result_state, self._work.get_future_result())
        except AttributeError, RuntimeError:  # other backends have no result; their `wait` blocks, and raises errors
            return self._work_state

    def _work_state(self) -> WorkState:
        work = self._work
        return "complete" if work is None or work.is_completed() else "running"


def _result_state(result: torch.futures.Future[int]) -> WorkState:
    if not result.done():
        return "running"
    return "complete" if result.value() == _SUCCESS else "failed"


class TorchGroup:
    """A process group. Its collectives are matched by their order, which must be the same on all ranks.

    Args:
        group: a ``ProcessGroupGloo`` or ``ProcessGroupNCCL``.
        deadline_s: returns the longest wait for another rank.
        on_device: whether its collectives are kernels, which the host does not wait for.
    """

    def __init__(self, group: Any, deadline_s: Callable[[], float], *, on_device: bool = False) -> None:
        self._group, self._deadline_s, self._on_device = group, deadline_s, on_device
        self.size = int(group.size())
        self._watchdog: DeviceWatchdog | None = None
        atexit.register(self.close)

    def watch(self, on_error: Callable[[Exception], object]) -> None:
        """Keep the deadline of kernels from now on; see :class:`DeviceWatchdog`."""
        if self._on_device:
            self._watchdog = DeviceWatchdog(on_error)

    def start_sum(self, values: Tensor, label: str, divisor: int = 1) -> PendingWork:
        """Start summing a contiguous tensor over the ranks and dividing it, in place. All ranks get the same bits."""
        if not values.numel():
            return PendingWork(self, None, label)
        values = values.detach()
        count_all_reduce(values.nbytes, self.size)
        if values.dtype in {torch.bfloat16, torch.float16}:
            return self._start_sum_in_float32(values.view(-1), label, divisor)
        finish = None if divisor == 1 else lambda: values.div_(divisor)
        return self._started(self._group.allreduce([values]), label, finish)

    def _start_sum_in_float32(self, values: Tensor, label: str, divisor: int) -> PendingWork:
        """Send 16 bits and add in 32, with the bits of ``PairwiseMean``. The libraries would round each partial sum.

        The all-gather is started at once, because its place in the order must not depend on timing. So gloo blocks
        here until the shards have arrived.
        """
        shards = torch.nn.functional.pad(values, (0, -len(values) % self.size)).view(self.size, -1)
        received = torch.empty_like(shards)
        self.start_all_to_all(received, shards, label).wait()
        total = received[0].float()
        for row in received[1:]:
            total += row
        mine = total.div_(divisor).to(values.dtype).nan_to_num_(math.nan, math.nan, math.nan)
        return self.start_all_gather(shards, mine, label, lambda: values.copy_(shards.view(-1)[: len(values)]))

    def start_all_to_all(self, into: Tensor, values: Tensor, label: str) -> PendingWork:
        """Start sending the j-th of equal parts of ``values`` to rank j, whose part arrives as the j-th of ``into``."""
        return self._started(self._group.alltoall_base(as_bytes(into), as_bytes(values), [], []), label)

    def start_all_gather(
        self, into: Tensor, values: Tensor, label: str, finish: Callable[[], object] | None = None
    ) -> PendingWork:
        """Start gathering each rank's ``values`` into its row of ``into``. ``finish`` is called when they are there."""
        rows = list(as_bytes(into).view(self.size, -1))
        return self._started(self._group.allgather([rows], [as_bytes(values)]), label, finish)

    def start_max(self, values: Tensor, label: str) -> PendingWork:
        """Start computing the maximum over the ranks, in place."""
        return self._started(self._group.allreduce([values], distributed.ReduceOp.MAX), label)

    def start_broadcast(self, values: Tensor, label: str, root: int) -> PendingWork:
        """Start broadcasting a contiguous tensor, in place."""
        count_all_gather(values.nbytes, self.size)
        work = self._group.broadcast(as_bytes(values), root) if values.numel() else None
        return self._started(work, label)

    def _started(self, work: Any, label: str, finish: Callable[[], object] | None = None) -> PendingWork:
        pending = PendingWork(self, work, label, finish)
        if self._watchdog is not None and work is not None:
            self._watchdog.watch(pending.state_reader(), label, self._deadline_s())
        return pending

    def wait(self, work: Any, label: str) -> None:
        """Wait for a collective: in the current stream, or on the host in slices, between which signals are handled."""
        start = time.monotonic()
        while not self._on_device and not work.is_completed():
            if (waited := time.monotonic() - start) > self._deadline_s():
                raise rank_timeout(waited, label, self._deadline_s())
            with suppress(RuntimeError):  # the slice is over; an error of the collective is raised again below
                work.wait(_WAIT_SLICE)
        try:
            work.wait()
        except RuntimeError as error:
            if _CONNECTION_ERROR.search(str(error)):
                raise ConnectionLostError(f"in: {label}: {str(error).partition('. This is typically')[0]}") from None
            raise

    def close(self) -> None:
        """Release the group. Its threads must end before Python does: they take the GIL to free tensors."""
        atexit.unregister(self.close)
        if self._watchdog is not None:
            self._watchdog.close()
        if self._on_device:
            self._group.shutdown()
        self._group = None

    def abandon(self) -> None:
        """Give up a group whose collectives may never complete. NCCL's kernels are stopped; this call may block."""
        atexit.unregister(self.close)
        if self._on_device:
            self._group.abort()


class GroupAllToAll:
    """All-to-all collectives on a group of their own. gloo takes tensors on any device.

    Args:
        group: the group.
        host: carries the tensors of the CPU, which NCCL does not take.
    """

    def __init__(self, group: TorchGroup, host: AllToAll | None = None) -> None:
        self._group, self._host = group, host

    def start(self, out: Tensor, into: Tensor, label: str) -> PendingMean:
        """Start sending row j of ``out`` to rank j, and receiving row j of ``into`` from it."""
        if self._host is not None and out.is_cpu:
            return self._host.start(out, into, label)
        if not into.numel():
            return PendingWork(self._group, None, label)
        count_all_gather(into.nbytes, self._group.size)
        if out.stride(0) == 0:
            return self._group.start_all_gather(into, out[0], label)
        return self._group.start_all_to_all(into, out.contiguous(), label)


def as_bytes(values: Tensor) -> Tensor:
    """Return a flat view of a contiguous tensor's bytes."""
    return values.detach().view(-1).view(torch.uint8)
