"""Bucketed gradient all-reduce that overlaps with the backward pass, like the reducer of DDP."""

import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, Final

import torch

from structlearn.hpc.comm.communicator import Communicator, PendingMean, uses_nccl
from structlearn.hpc.comm.flat_buffer import copy_all
from structlearn.torch_utils.averaging_rules import real_view

# A gradient of at least this size gets its own bucket, and is sent without a copy. Copying 256 KiB takes 11 us,
# as long as the smallest message (12 us; MPICH 5.0 on shared memory). With NCCL all gradients that fit are packed,
# as in DDP: a GPU copies far faster, and each collective is a kernel in which all ranks meet.
MIN_UNPACKED_BYTES: Final = 2**18

# Means in flight at a time: one is summed while the next arrives. Eight were no faster (VGG19, 2 ranks).
MAX_IN_FLIGHT: Final = 2

_POLL_ALL_S: Final = 1.0

# Use count of an unshared gradient's storage: the gradient itself, and the query in `_shares_storage`.
_EXCLUSIVE_USE_COUNT: Final = 2

GradientObserver = Callable[[Sequence[torch.Tensor], Sequence[torch.Tensor]], None]
"""Callback that is given some parameters and their gradients."""


@dataclass(eq=False)
class Bucket:
    """Gradients that are sent together."""

    indices: list[int]
    """Indices of the parameters."""
    alone: bool = False
    """Whether it holds a single gradient that is too large to be packed."""
    label: str = ""
    """Names the bucket in timeout errors."""
    missing: int = 0
    """Number of its gradients that are not ready yet in this step."""
    work: torch.Tensor | None = None
    """Flat buffer of the gradients, on their device; None: the only gradient is sent in place."""
    sent: torch.Tensor | None = None
    """The buffer that MPI reads: ``work``, or pinned host memory if MPI does not support the device."""
    views: list[torch.Tensor] = field(default_factory=list)
    """``work`` in the shapes of the parameters."""
    gradients: list[torch.Tensor] = field(default_factory=list)
    """Gradients taken from the parameters in this step."""
    ready: Any = None
    """CUDA event after which MPI can read the gradients."""


def assign_buckets(sizes: Sequence[int], limit: int, alone: int) -> list[Bucket]:
    """Assign parameters to buckets, in the order in which backward fills them: reverse parameter order.

    A bucket is ordered by its last gradient. If it were ordered by its first, the biases of all layers, which are
    packed together, would delay every weight. The last bucket is always a packed one, even if it is empty.

    Args:
        sizes: bytes of each parameter's gradient.
        limit: maximum bytes of a packed bucket.
        alone: bytes from which a gradient gets its own bucket.
    """
    buckets: list[Bucket] = []
    packed, filled = Bucket([]), 0
    for index in reversed(range(len(sizes))):
        if sizes[index] >= alone:
            buckets.append(Bucket([index], alone=True))
            continue
        if packed.indices and filled + sizes[index] > limit:
            packed, filled = Bucket([]), 0
        if packed.indices:
            buckets.remove(packed)
        packed.indices.append(index)
        filled += sizes[index]
        buckets.append(packed)
    return [bucket for bucket in buckets if bucket is not packed] + [packed]


def _shares_storage(gradient: torch.Tensor) -> bool:
    """Return whether another tensor shares a gradient's storage.

    autograd may give two parameters gradients in the same storage: for example a and b, if a + b is computed through
    views (torch 2.16). If the first were averaged in place, the second would be sent with changed values.
    """
    memory = gradient.untyped_storage()  # it is one of the users
    return int(torch._C._storage_Use_Count(memory._cdata)) > _EXCLUSIVE_USE_COUNT  # noqa: SLF001


def any_over_ranks(comm: Communicator, flags: Sequence[bool], label: str) -> list[bool]:
    """Return for each flag whether any rank has set it. Collective, on the hosts: it does not wait for a device."""
    values = torch.tensor(flags, dtype=torch.float32, device="cpu")
    comm.start_mean(values, label).wait()
    return [value > 0 for value in values.tolist()]


class GradientReducer:
    """Averages the gradients of one model over all ranks.

    Each bucket is averaged while backward computes the next gradients; a single all-reduce afterwards would not
    overlap. The mean uses point-to-point messages instead of Iallreduce (20M floats, 2 ranks, MPICH: 18 ms against 36).
    Each rank sums one shard, in rank order. So all ranks get the same bits for any bucket size, and gradients can be
    sent in 16 bits and summed in 32.

    Every rank sends the buckets in the same fixed order, whatever the order in which its gradients become ready: a
    bucket that fills early waits for its turn. DDP instead adopts rank 0's order of the first step. That collective
    pays only if modules are registered in another order than they are used, which ours are not.

    A parameter's ``grad`` is set to None when its bucket is sent, so that autograd never accumulates into memory that
    MPI is reading. If more gradient arrives later (a second ``backward``, reentrant activation checkpointing), autograd
    creates a new tensor. The last bucket is sent only after backward, with one extra element that flags late or missing
    gradients on any rank. Only if it is set do the hosts exchange which. Late gradients are averaged in a second round
    and added. A parameter that no rank has used is left without a gradient, as with DDP's ``find_unused_parameters``,
    so that the optimizer skips it as on one rank.

    On the CPU, a large gradient is averaged in the memory that autograd computed it in, without a copy. Small gradients
    are copied into a bucket, and become views of it. Permanent views (DDP's ``gradient_as_bucket_view``) move more
    data: autograd accumulates into an existing gradient, so the bucket is zeroed, read and written again.

    On CUDA, gradients are packed and copied to pinned memory on a side stream while ``backward`` continues. They return
    the same way, and later kernels wait for them. With CUDA-aware MPI nothing is copied to the host, and the remaining
    copies are the same as on the CPU.

    With NCCL (and gloo, on the CPU) a full bucket is started at once and whole, behind the kernels that fill it. The
    host never waits for the device, so it cannot read the flag: the hosts vote on it instead.

    Args:
        comm: the communicator of all ranks.
        parameters: the trainable parameters, all on one device; the same on every rank.
        limit: maximum bytes of a message.
        payload: the dtype in which gradients are sent. float32 becomes float64 if any parameter is float64.
    """

    def __init__(
        self, comm: Communicator, parameters: Sequence[torch.Tensor], limit: int, payload: torch.dtype
    ) -> None:
        self._like = [torch.empty_like(real_view(parameter), device="meta") for parameter in parameters]
        if payload == torch.float32 and any(like.dtype == torch.float64 for like in self._like):
            payload = torch.float64
        self._comm, self._parameters, self._payload = comm, list(parameters), payload
        self._same_dtype = all(parameter.dtype == payload for parameter in parameters)
        self._device = parameters[0].device if parameters else torch.device("cpu")
        self._direct = comm.supports_device(self._device)
        self._stream_ordered = comm.is_stream_ordered(self._device)
        self._stream = torch.cuda.Stream(self._device) if self._device.type == "cuda" else None
        sizes = [like.numel() * payload.itemsize for like in self._like]
        self.nbytes = sum(sizes)
        """Bytes of all gradients, as they are sent."""
        self._chunk_numel = max(1, limit // payload.itemsize)
        self._buckets = assign_buckets(sizes, limit, limit if uses_nccl(comm, self._device) else MIN_UNPACKED_BYTES)
        self._bucket_of: dict[int, Bucket] = {}
        for number, bucket in enumerate(self._buckets, 1):
            bucket.label = f"average gradients (bucket {number} of {len(self._buckets)})"
            self._bucket_of.update(dict.fromkeys(bucket.indices, bucket))
            self._allocate(bucket)
        self.complete = True
        """Whether this backward pass completes the gradients. If not, they are kept for accumulation."""
        self.observer: GradientObserver | None = None
        """Called with this rank's gradients of each bucket, before they are sent."""
        self.notice: bool | None = None
        """A flag that travels with the gradients: after :meth:`finish`, whether any rank had set it. None: no flag."""
        self._waiting: deque[tuple[Bucket, torch.Tensor]] = deque()
        self._in_flight: deque[PendingMean] = deque()
        self._reset()

    def _allocate(self, bucket: Bucket) -> None:
        """Allocate a bucket's memory, if it needs any."""
        like = [self._like[index] for index in bucket.indices]
        if bucket.alone and self._direct and self._parameters[bucket.indices[0]].dtype == self._payload:
            return
        count = sum(each.numel() for each in like) + (bucket is self._buckets[-1])  # and the flag
        bucket.work = torch.zeros(count, dtype=self._payload, device=self._device)
        bucket.sent = bucket.work
        if not self._direct:
            bucket.sent = torch.zeros(count, dtype=self._payload, device="cpu", pin_memory=self._stream is not None)
        start = 0
        for each in like:
            bucket.views.append(bucket.work.as_strided(each.shape, each.stride(), start))
            start += each.numel()

    def _reset(self) -> None:
        self._is_ready = [False] * len(self._parameters)
        for bucket in self._buckets:
            bucket.missing, bucket.gradients = len(bucket.indices), []
        self._next_bucket = 0

    # --- while backward runs ---------------------------------------------------------------------------

    def mark_ready(self, index: int) -> None:
        """Mark a parameter's gradient as ready, send full buckets, and make progress on those in flight."""
        if not self.complete:
            return
        if not self._is_ready[index]:
            self._is_ready[index] = True
            self._bucket_of[index].missing -= 1
            while self._next_bucket < len(self._buckets) - 1 and not self._buckets[self._next_bucket].missing:
                self._enqueue_next_bucket()
        self._progress()

    def _enqueue_next_bucket(self) -> None:
        """Queue the next bucket for sending."""
        bucket = self._buckets[self._next_bucket]
        self._next_bucket += 1
        bucket.gradients = [self._take_gradient(index) for index in bucket.indices]
        if self.observer is not None and bucket.indices:
            self.observer([self._parameters[index] for index in bucket.indices], bucket.gradients)
        if bucket.sent is None:
            (gradient,) = bucket.gradients
            values = gradient.as_strided((gradient.numel(),), (1,))
            if self._stream is not None:
                bucket.ready = torch.cuda.current_stream(self._device).record_event()
        else:
            self._pack(bucket)
            values = bucket.sent
        if not self._stream_ordered:
            self._waiting.extend((bucket, piece) for piece in values.split(self._chunk_numel))
            return
        if self._stream is not None:
            self._stream.wait_event(bucket.ready)
        with self._side_stream():
            self._in_flight.append(self._comm.start_mean(values, bucket.label))

    def _take_gradient(self, index: int) -> torch.Tensor:
        """Detach a parameter's gradient, as a real tensor with the same strides on every rank; zeros if unused."""
        parameter, like = self._parameters[index], self._like[index]
        gradient, parameter.grad = parameter.grad, None
        if gradient is None:
            return torch.zeros_like(real_view(parameter))
        gradient = real_view(gradient.detach().resolve_conj())
        if gradient.layout != like.layout or gradient.stride() != like.stride():
            return torch.empty_like(real_view(parameter)).copy_(gradient.to_dense())
        written = self._bucket_of[index].sent is None or not self._same_dtype
        return (
            gradient.clone(memory_format=torch.preserve_format) if written and _shares_storage(gradient) else gradient
        )

    def _pack(self, bucket: Bucket) -> None:
        """Copy gradients into their bucket; asynchronously on CUDA."""
        assert bucket.work is not None
        assert bucket.sent is not None
        if self._stream is not None:
            self._stream.wait_stream(torch.cuda.current_stream(self._device))
        with self._side_stream():
            copy_all(bucket.views, bucket.gradients)
            if bucket.sent is not bucket.work:
                bucket.sent.copy_(bucket.work, non_blocking=True)
        if self._stream is not None:
            bucket.ready = self._stream.record_event()

    def _side_stream(self) -> AbstractContextManager[object]:
        """Return a context that selects the side stream, if there is one."""
        return nullcontext() if self._stream is None else torch.cuda.stream(self._stream)

    def _progress(self) -> None:
        """Drive MPI's progress (nothing else does), and start the next messages."""
        if self._stream_ordered:
            return
        for mean in list(self._in_flight):
            if mean.done():
                self._in_flight.remove(mean)
        while self._waiting and len(self._in_flight) < MAX_IN_FLIGHT:
            bucket, values = self._waiting[0]
            if bucket.ready is not None and not bucket.ready.query():
                return
            self._waiting.popleft()
            self._in_flight.append(self._comm.start_mean(values, bucket.label))

    # --- after backward --------------------------------------------------------------------------------

    def finish(self) -> int:
        """Wait for all buckets: every parameter's ``grad`` is then the mean over ranks, or None. Collective.

        Returns:
            The number of rounds: one, or two if gradients came late on any rank.
        """
        late = any(self._parameters[index].grad is not None for index in self._taken_indices())
        used = [ready or each.grad is not None for ready, each in zip(self._is_ready, self._parameters, strict=True)]
        flag = late or not all(used) or bool(self.notice)
        means, rounds = self._finish_round(flag=flag), 1
        if self._has_any_rank_flagged(flag=flag):
            notices = [] if self.notice is None else [self.notice]
            late, *used = any_over_ranks(self._comm, [late, *used, *notices], "agree on late and unused gradients")
            self.notice = used.pop() if notices else None
        if late:
            means, rounds = [mean.clone(memory_format=torch.preserve_format) for mean in means], 2
            self._reset()
            for mean, more in zip(means, self._finish_round(flag=False), strict=True):
                mean.add_(more)
        for parameter, mean, is_used in zip(self._parameters, means, used, strict=True):
            if is_used:
                parameter.grad = torch.view_as_complex(mean) if parameter.is_complex() else mean
        self._reset()
        return rounds

    def _taken_indices(self) -> list[int]:
        """Return the indices of the parameters whose gradients have been taken."""
        return [index for bucket in self._buckets[: self._next_bucket] for index in bucket.indices]

    def _has_any_rank_flagged(self, *, flag: bool) -> bool:
        """Return whether gradients are late or missing on any rank, from the flag in the last bucket or from a vote."""
        if self._stream_ordered:
            return bool(self._comm.start_max(int(flag), "agree on late gradients").wait())
        (*_, last) = self._buckets
        assert last.sent is not None
        return bool(last.sent[-1] > 0)

    def _finish_round(self, *, flag: bool) -> list[torch.Tensor]:
        """Send the remaining buckets, wait for all of them, and return the means by parameter."""
        (*_, last) = self._buckets
        assert last.work is not None
        last.work[-1:].fill_(float(flag))
        while self._next_bucket < len(self._buckets):
            self._enqueue_next_bucket()
        self._progress()
        while self._waiting or self._in_flight:
            if self._in_flight and self._waiting and self._waiting[0][0].ready is not None:
                self._poll_until_one_done()
            elif self._in_flight:
                with self._side_stream():
                    self._in_flight.popleft().wait()
            else:
                self._waiting[0][0].ready.synchronize()
            self._progress()
        means = {index: mean for bucket in self._buckets for index, mean in self._unpack(bucket)}
        if self._stream is not None:
            torch.cuda.current_stream(self._device).wait_stream(self._stream)
        return [means[index] for index in range(len(self._parameters))]

    def _poll_until_one_done(self) -> None:
        """Poll all means until one is ready, starting those whose gradients the device has finished meanwhile.

        After one second it waits for the oldest mean alone, with the deadline.
        """
        until, left = time.monotonic() + _POLL_ALL_S, len(self._waiting) + len(self._in_flight)
        while len(self._waiting) + len(self._in_flight) == left:
            if time.monotonic() > until:
                self._in_flight.popleft().wait()
                return
            self._progress()

    def _unpack(self, bucket: Bucket) -> Iterable[tuple[int, torch.Tensor]]:
        """Return (index, mean) for a bucket's parameters: the gradients as sent, views of the bucket, or copies."""
        if bucket.work is None or bucket.sent is None:
            return zip(bucket.indices, bucket.gradients, strict=True)
        with self._side_stream():
            if bucket.sent is not bucket.work:
                bucket.work.copy_(bucket.sent, non_blocking=True)
            if self._same_dtype:
                return zip(bucket.indices, bucket.views, strict=True)
            copy_all(bucket.gradients, bucket.views)
            return zip(bucket.indices, bucket.gradients, strict=True)
