"""Communicator of several ranks over MPI, and its channel for non-blocking point-to-point messages and collectives.

Every wait has a deadline. Collectives are started non-blocking and then polled. On shared memory this costs the same as
the blocking call (MPICH 5.0, 2 ranks, in-place sum: 1.8M floats 1.9 ms against 1.7 ms, 20M floats 30.8 ms against
30.7 ms). In return, Python's signal handlers run during the wait, and a missing rank raises an error instead of
hanging. A watchdog thread around blocking calls could only kill the process, and could not as easily name the
operation.
"""

import json
import os
import signal
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numpy as np

from structlearn.hpc.comm.allreduce import BruckMean, PairwiseMean, should_use_bruck
from structlearn.hpc.comm.communicator import AllToAll, Buffer, Channel, Communicator, PendingMax, PendingMean
from structlearn.hpc.comm.deadlines import rank_timeout
from structlearn.hpc.comm.mpi_lock import MPI_LOCK, call_mpi, locked_for_abort
from structlearn.hpc.comm.transfer import MpiAllToAll, split_for_mpi, start_large_message
from structlearn.hpc.machine.cores_and_mpi import is_cuda_aware_mpi, usable_cores
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.torch_utils.traffic import count_all_gather, count_all_reduce, count_message

if TYPE_CHECKING:  # import torch lazily: ranks connect before loading it, which takes seconds
    import torch

_NUM_TAG_PAIRS = 2**14  # MPI guarantees 2^15 tags, and each mean uses two
_SPIN_S = 1.0  # seconds of busy polling: large messages make progress only inside polls
_SLEEP_S, _OVERSUBSCRIBED_SLEEP_S = (
    1e-3,
    2e-4,
)  # sleep between polls: after spinning; from the start if ranks share cores
_MAX_CORES = 4096  # more than any node has
_OUTPUT_FLUSH_S = 0.2
_ABORT_DEADLINE_S = 10
_PROBES_PER_POLL = 4
"""Probe calls per poll. MPICH handles one packet per call and reports a message one call later, so in the second to
fourth call (MPICH 5.0.2; Open MPI 5.0.11 in the second). A call costs about 0.3 us, a thread wake-up up to 250 us.
"""


class _MpiRequest:
    def __init__(self, request: Any, *buffers: Buffer) -> None:
        self._request, self._buffers = request, buffers  # keep the buffers alive while MPI uses them

    def done(self) -> bool:
        return bool(call_mpi(self._request.Test))

    def cancel(self) -> None:
        call_mpi(self._request.Cancel)
        call_mpi(self._request.Wait)


class _MpiReceive:
    """Receive from any rank, by probing for a message and then receiving exactly that one.

    No receive is posted with MPI.ANY_SOURCE: between machines, MPICH 5.0.2 over UCX loses such messages (2 or 3 of
    1,000 arrived; tests/stress/gossip_chaos). As a result there is never a posted receive to cancel.
    """

    def __init__(self, mpi: Any, comm: Any, into: Buffer | Callable[[int], Buffer] | None) -> None:
        self._mpi, self._comm, self._into = mpi, comm, into
        self.buffer: Buffer | None = None
        self._request: Any = None
        self._sender: int | None = None

    def done(self) -> bool:
        with MPI_LOCK:
            return self._poll()

    def _poll(self) -> bool:
        if self._request is None:
            status = self._mpi.Status()
            for _ in range(_PROBES_PER_POLL):
                if (message := self._comm.Improbe(self._mpi.ANY_SOURCE, status=status)) is not None:
                    break
            else:
                return False
            self._sender = int(status.Get_source())
            self.buffer = self._into(self._sender) if callable(self._into) else self._into
            if self.buffer is None:
                self.buffer = np.empty(status.Get_count(self._mpi.UNSIGNED_CHAR), np.uint8)
            self._request = start_large_message(self._mpi, message.Irecv, self.buffer)
        return bool(self._request.Test())

    def sender(self) -> int | None:
        return self._sender

    def cancel(self) -> None:
        assert self._request is None, "a matched message cannot be canceled"


class MpiChannel:
    """A channel on a dedicated MPI communicator.

    Args:
        mpi: the module ``mpi4py.MPI``.
        comm: the communicator, which nothing else may use.
    """

    def __init__(self, mpi: Any, comm: Any) -> None:
        self._mpi, self._comm = mpi, comm

    def send(self, message: Buffer, to: int) -> _MpiRequest:
        """Start sending a message. MPI reads the buffer until the request is done."""
        count_message(message.nbytes)
        return _MpiRequest(call_mpi(start_large_message, self._mpi, self._comm.Isend, message, to), message)

    def receive(self, into: Buffer | Callable[[int], Buffer]) -> _MpiReceive:
        """Start receiving a message from any rank."""
        return _MpiReceive(self._mpi, self._comm, into)

    def receive_any_size(self) -> _MpiReceive:
        """Start receiving a message from any rank, into a new buffer of its size."""
        return _MpiReceive(self._mpi, self._comm, None)

    def all_reduce_(self, values: Buffer) -> _MpiRequest:
        """Start an in-place sum over ranks."""
        return _MpiRequest(call_mpi(self._comm.Iallreduce, self._mpi.IN_PLACE, values), values)

    def count_incoming(self, sent: Buffer, expected: Buffer) -> _MpiRequest:
        """Start a reduce-scatter of ``sent``: each rank gets its own entry of the sum."""
        return _MpiRequest(call_mpi(self._comm.Ireduce_scatter_block, sent, expected), sent, expected)

    def barrier(self) -> _MpiRequest:
        """Start a non-blocking barrier."""
        return _MpiRequest(call_mpi(self._comm.Ibarrier))


class MpiCommunicator(Communicator):
    """The ranks of an MPI communicator.

    Args:
        mpi: the module ``mpi4py.MPI``, loaded by :func:`structlearn.hpc.comm.connect.connect_ranks`.
        comm: its communicator.
        deadline_s: longest wait for another rank.
    """

    def __init__(self, mpi: Any, comm: Any, deadline_s: float) -> None:
        self._mpi, self._comm, self._deadline_s = mpi, comm, deadline_s
        self.rank, self.size = int(comm.rank), int(comm.size)
        node = comm.Split_type(mpi.COMM_TYPE_SHARED)
        self.local_rank, self.local_size = int(node.rank), int(node.size)
        cores = np.zeros(_MAX_CORES, np.uint8)
        cores[usable_cores()] = 1
        node.Allreduce(mpi.IN_PLACE, cores, mpi.MAX)
        self._oversubscribed = int(cores.sum()) < self.local_size
        """Whether ranks share cores. Busy polling would then slow down the ranks that are being waited for."""
        node.Free()
        self.vendor = mpi.Get_library_version().split("\n")[0].strip("\x00 ").replace("\t", " ")
        self.transport, self.has_channels = "MPI", True
        self._stream: torch.cuda.Stream | None = None
        self._next_tag_pair = 0
        self._spare: dict[tuple[torch.dtype, int], list[torch.Tensor]] = {}

    def cuda_aware(self) -> bool:
        """Return whether the MPI library that mpi4py has loaded reports CUDA support."""
        return is_cuda_aware_mpi(self._mpi.__file__)

    def all_reduce_(self, values: "torch.Tensor", label: str) -> None:
        """Sum in place: the out-of-place form takes 50 % longer.

        CUDA tensors are summed by torch, as for means. Open MPI's Iallreduce and its other non-blocking reductions
        crash on device memory, although the library reports CUDA support (Open MPI issue 9845).
        """
        if values.is_cuda:
            self._start_reduction(values, label, 1).wait()
            return
        count_all_reduce(values.nbytes, self.size)
        for piece in split_for_mpi(values.numpy()):
            self._wait(call_mpi(self._comm.Iallreduce, self._mpi.IN_PLACE, piece), label)

    def start_mean(self, values: "torch.Tensor", label: str) -> PendingMean:
        """Start a mean with its own pair of tags, because one rank may be two means ahead of another."""
        if self._mpi.Query_thread() < self._mpi.THREAD_SERIALIZED and not self._mpi.Is_thread_main():
            raise ConfigError(
                "exchange.name: sync needs an MPI library that lets any thread call it (MPI_THREAD_SERIALIZED) where "
                "there are CUDA devices: torch computes gradients in its own threads; use exchange.name: local_sgd"
            )
        return self._start_reduction(values, label, self.size)

    def _start_reduction(self, values: "torch.Tensor", label: str, divisor: int) -> PairwiseMean:
        tag = 2 * self._next_tag_pair
        self._next_tag_pair = (self._next_tag_pair + 1) % _NUM_TAG_PAIRS

        def wait(request: Any) -> None:
            self._wait(request, label)

        values = values.view(-1)
        count_all_reduce(values.nbytes, self.size)
        algorithm = BruckMean if should_use_bruck(values.nbytes, self.size) else PairwiseMean
        if not values.is_cuda:
            spare = self._spare.setdefault((values.dtype, len(values)), [])
            return algorithm(wait, self._mpi, self._comm, values, divisor, tag, spare)
        if self._stream is None:  # on backward's stream, the sums would wait for its kernels
            import torch

            self._stream = torch.cuda.Stream(values.device)
        return algorithm(wait, self._mpi, self._comm, values, divisor, tag, [], self._stream)

    def broadcast_(self, values: "torch.Tensor", label: str, root: int = 0) -> None:
        """Broadcast the values without a conversion."""
        count_all_gather(values.nbytes, self.size)
        for piece in split_for_mpi(values.numpy()):
            self._wait(call_mpi(self._comm.Ibcast, piece, root), label)

    def start_max(self, value: int, label: str) -> PendingMax:
        """Start computing the maximum. The handle keeps the request and its buffer alive."""
        buffer = np.array([value], np.int64)
        request = call_mpi(self._comm.Iallreduce, self._mpi.IN_PLACE, buffer, self._mpi.MAX)
        return PendingMax(buffer, lambda: self._wait(request, label))

    def all_gather(self, value: Any, label: str) -> list[Any]:
        """Exchange values as JSON text, lengths first: mpi4py's own gather pickles, and blocks without a deadline."""
        text = np.frombuffer(json.dumps(value).encode(), np.uint8)
        lengths = np.zeros(self.size, np.int64)
        self._wait(call_mpi(self._comm.Iallgather, np.array([text.size], np.int64), lengths), label)
        everything = np.zeros(int(lengths.sum()), np.uint8)
        counts = [int(length) for length in lengths]
        self._wait(call_mpi(self._comm.Iallgatherv, text, [everything, counts]), label)
        parts = np.split(everything, np.cumsum(counts)[:-1])
        return [json.loads(part.tobytes()) for part in parts]

    def barrier(self, label: str) -> None:
        """Wait for all ranks, with the deadline."""
        self._wait(call_mpi(self._comm.Ibarrier), label)

    def subgroup(self, members: list[int]) -> Communicator:
        """Create the communicator. MPI has no call for it that does not block."""
        comm = self._comm.Create_group(self._comm.group.Incl(members))
        return MpiCommunicator(self._mpi, comm, self._deadline_s)

    def open_channel(self, *, threaded: bool = True) -> Channel:
        """Open a channel on a duplicate of the communicator, which isolates its messages from the collectives."""
        if threaded and self._mpi.Query_thread() < self._mpi.THREAD_SERIALIZED:
            raise ConfigError(
                "exchange.progress: thread needs an MPI library that lets any thread call it "
                "(MPI_THREAD_SERIALIZED); use exchange.progress: inline"
            )
        if self.local_size < self.size:
            # Open MPI connects two ranks at their first message, and fails if the link is down for a moment just then.
            sent, received = np.zeros((2, self.size), np.uint8)
            self._wait(call_mpi(self._comm.Ialltoall, sent, received), "connect all pairs of ranks")
        return MpiChannel(self._mpi, self._duplicate_comm())

    def open_all_to_all(self, purpose: str = "") -> AllToAll:
        """Open all-to-all collectives on a duplicate of the communicator."""
        return MpiAllToAll(self._wait, self._mpi, self._duplicate_comm())

    def poll_until(self, done: Callable[[], bool], label: str) -> None:
        """Poll as for a collective: a large message makes progress only then."""
        self._wait(SimpleNamespace(Test=done), label)

    def _duplicate_comm(self) -> Any:
        copy, request = call_mpi(self._comm.Idup)
        self._wait(request, "open a channel")
        return copy

    def call_before_shutdown(self, function: Callable[[], None]) -> None:
        """Call it in ``MPI.Finalize()``, which first deletes the attributes of COMM_SELF."""
        key = self._mpi.Comm.Create_keyval(delete_fn=lambda *_: function())
        self._mpi.COMM_SELF.Set_attr(key, None)

    def is_rank_failure(self, error: BaseException) -> bool:
        """Return whether an error means that another rank has failed.

        Generic MPI error classes come from the peer, for example a rank that was killed while MPICH read its memory.
        Specific classes (message truncated, invalid argument) are local mistakes. An error in one of several requests
        counts as generic if MPI does not say which has failed.
        """
        if super().is_rank_failure(error):  # from a group of torch.distributed among the same ranks
            return True
        mpi = self._mpi
        remote_errors = {mpi.ERR_OTHER, mpi.ERR_INTERN, mpi.ERR_UNKNOWN, mpi.ERR_IN_STATUS}
        remote_errors |= {mpi.ERR_PROC_FAILED, mpi.ERR_REVOKED}
        return isinstance(error, mpi.Exception) and error.Get_error_class() in remote_errors

    def abort(self, code: int) -> None:
        """Call ``MPI_Abort``, so that the launcher terminates the other ranks.

        It aborts COMM_WORLD, not the duplicate: with that, MPICH 5.0.2 over TCP waits for unresponsive ranks.
        MPICH's mpiexec exits without reading this rank's last output, so a short sleep comes first.
        """
        time.sleep(_OUTPUT_FLUSH_S)
        signal.alarm(_ABORT_DEADLINE_S)  # the call waits for the launcher, whose host may be lost
        with locked_for_abort():
            self._mpi.COMM_WORLD.Abort(code)

    def _wait(self, request: Any, label: str) -> None:
        if call_mpi(request.Test):
            return
        start = time.monotonic()
        while not call_mpi(request.Test):
            waited = time.monotonic() - start
            if waited > self._deadline_s:
                raise rank_timeout(waited, label, self._deadline_s)
            if waited > _SPIN_S:
                time.sleep(_SLEEP_S)
            elif self._oversubscribed:
                time.sleep(_OVERSUBSCRIBED_SLEEP_S)
            else:
                os.sched_yield()
