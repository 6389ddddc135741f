"""Bucketed gradient all-reduce that overlaps with the backward pass, like the reducer of DDP."""

import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, Final

import torch

from structlearn.hpc.comm.communicator import Communicator, Mean
from structlearn.hpc.comm.flat import copy_all
from structlearn.structure.averaging import real_view

# A gradient of at least this size gets its own bucket, and is sent without a copy. Copying 256 KiB takes 11 us,
# as long as the smallest message (12 us; MPICH 5.0 on shared memory).
ALONE: Final = 2**18

# Means in flight at a time: one is summed while the next arrives. Eight were no faster (VGG19, 2 ranks).
UNDER_WAY: Final = 2

_SERVED_S: Final = 1.0

# Use count of an unshared gradient's storage: the gradient itself, and the query in `_shares_storage`.
_NOBODY_ELSE: Final = 2

Look = Callable[[Sequence[torch.Tensor], Sequence[torch.Tensor]], None]
"""Callback that is given some parameters and their gradients."""


@dataclass(eq=False)
class Bucket:
    """Gradients that are sent together."""

    places: list[int]
    """Indices of the parameters."""
    alone: bool = False
    """Whether it holds a single gradient that is too large to be packed."""
    what: str = ""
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


def layout(sizes: Sequence[int], limit: int, alone: int) -> list[Bucket]:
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
    for place in reversed(range(len(sizes))):
        if sizes[place] >= alone:
            buckets.append(Bucket([place], alone=True))
            continue
        if packed.places and filled + sizes[place] > limit:
            packed, filled = Bucket([]), 0
        if packed.places:
            buckets.remove(packed)
        packed.places.append(place)
        filled += sizes[place]
        buckets.append(packed)
    return [bucket for bucket in buckets if bucket is not packed] + [packed]


def _shared(gradient: torch.Tensor) -> bool:
    """Return whether another tensor shares a gradient's storage.

    autograd may give two parameters gradients in the same storage: for example a and b, if a + b is computed through
    views (torch 2.13). If the first were averaged in place, the second would be sent with changed values.
    """
    memory = gradient.untyped_storage()  # it is one of the users; torch 2.6 counts it only while it is held
    return int(torch._C._storage_Use_Count(memory._cdata)) > _NOBODY_ELSE  # noqa: SLF001


class Buckets:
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
    creates a new tensor. The last bucket is sent only after backward, with one extra element that flags late gradients
    on any rank. If it is set, they are averaged in a second round and added.

    On the CPU, a large gradient is averaged in the memory that autograd computed it in, without a copy. Small gradients
    are copied into a bucket, and become views of it. Permanent views (DDP's ``gradient_as_bucket_view``) move more
    data: autograd accumulates into an existing gradient, so the bucket is zeroed, read and written again.

    On CUDA, gradients are packed and copied to pinned memory on a side stream while ``backward`` continues. They return
    the same way, and later kernels wait for them. With CUDA-aware MPI nothing is copied to the host, and the remaining
    copies are the same as on the CPU.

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
        self._same_kind = all(parameter.dtype == payload for parameter in parameters)
        self._device = parameters[0].device if parameters else torch.device("cpu")
        self._direct = comm.takes(self._device)
        self._side = torch.cuda.Stream(self._device) if self._device.type == "cuda" else None
        sizes = [like.numel() * payload.itemsize for like in self._like]
        self.nbytes = sum(sizes)
        """Bytes of all gradients, as they are sent."""
        self._piece = max(1, limit // payload.itemsize)
        self._buckets = layout(sizes, limit, ALONE)
        self._bucket: dict[int, Bucket] = {}
        for number, bucket in enumerate(self._buckets, 1):
            bucket.what = f"average gradients (bucket {number} of {len(self._buckets)})"
            self._bucket.update(dict.fromkeys(bucket.places, bucket))
            self._lay_out(bucket)
        self.complete = True
        """Whether this backward pass completes the gradients. If not, they are kept for accumulation."""
        self.look: Look | None = None
        """Called with this rank's gradients of each bucket, before they are sent."""
        self._waiting: deque[tuple[Bucket, torch.Tensor]] = deque()
        self._under_way: deque[Mean] = deque()
        self._restart()

    def _lay_out(self, bucket: Bucket) -> None:
        """Allocate a bucket's memory, if it needs any."""
        like = [self._like[place] for place in bucket.places]
        if bucket.alone and self._direct and self._parameters[bucket.places[0]].dtype == self._payload:
            return
        count = sum(each.numel() for each in like) + (bucket is self._buckets[-1])  # and the flag for late gradients
        bucket.work = torch.zeros(count, dtype=self._payload, device=self._device)
        bucket.sent = bucket.work
        if not self._direct:
            bucket.sent = torch.zeros(count, dtype=self._payload, pin_memory=self._side is not None)
        start = 0
        for each in like:
            bucket.views.append(bucket.work.as_strided(each.shape, each.stride(), start))
            start += each.numel()

    def _restart(self) -> None:
        self._there = [False] * len(self._parameters)
        for bucket in self._buckets:
            bucket.missing, bucket.gradients = len(bucket.places), []
        self._turn = 0

    # --- while backward runs ---------------------------------------------------------------------------

    def arrived(self, place: int) -> None:
        """Mark a parameter's gradient as ready, send full buckets, and make progress on those in flight."""
        if not self.complete:
            return
        if not self._there[place]:
            self._there[place] = True
            self._bucket[place].missing -= 1
            while self._turn < len(self._buckets) - 1 and not self._buckets[self._turn].missing:
                self._leave()
        self._move()

    def _leave(self) -> None:
        """Queue the next bucket for sending."""
        bucket = self._buckets[self._turn]
        self._turn += 1
        bucket.gradients = [self._take(place) for place in bucket.places]
        if self.look is not None and bucket.places:
            self.look([self._parameters[place] for place in bucket.places], bucket.gradients)
        if bucket.sent is None:
            (gradient,) = bucket.gradients
            values = gradient.as_strided((gradient.numel(),), (1,))
            if self._side is not None:
                bucket.ready = torch.cuda.current_stream(self._device).record_event()
        else:
            self._pack(bucket)
            values = bucket.sent
        self._waiting.extend((bucket, piece) for piece in values.split(self._piece))

    def _take(self, place: int) -> torch.Tensor:
        """Detach a parameter's gradient, as a real tensor with the same strides on every rank; zeros if unused."""
        parameter, like = self._parameters[place], self._like[place]
        gradient, parameter.grad = parameter.grad, None
        if gradient is None:
            return torch.zeros_like(real_view(parameter))
        gradient = real_view(gradient.detach().resolve_conj())
        if gradient.layout != like.layout or gradient.stride() != like.stride():
            return torch.empty_like(real_view(parameter)).copy_(gradient.to_dense())
        written = self._bucket[place].sent is None or not self._same_kind
        return gradient.clone(memory_format=torch.preserve_format) if written and _shared(gradient) else gradient

    def _pack(self, bucket: Bucket) -> None:
        """Copy gradients into their bucket; asynchronously on CUDA."""
        assert bucket.work is not None
        assert bucket.sent is not None
        if self._side is not None:
            self._side.wait_stream(torch.cuda.current_stream(self._device))
        with self._beside():
            copy_all(bucket.views, bucket.gradients)
            if bucket.sent is not bucket.work:
                bucket.sent.copy_(bucket.work, non_blocking=True)
        if self._side is not None:
            bucket.ready = self._side.record_event()

    def _beside(self) -> AbstractContextManager[object]:
        """Return a context that selects the side stream, if there is one."""
        return nullcontext() if self._side is None else torch.cuda.stream(self._side)

    def _move(self) -> None:
        """Drive MPI's progress (nothing else does), and start the next messages."""
        for mean in list(self._under_way):
            if mean.done():
                self._under_way.remove(mean)
        while self._waiting and len(self._under_way) < UNDER_WAY:
            bucket, values = self._waiting[0]
            if bucket.ready is not None and not bucket.ready.query():
                return
            self._waiting.popleft()
            self._under_way.append(self._comm.start_mean(values, bucket.what))

    # --- after backward --------------------------------------------------------------------------------

    def finish(self) -> int:
        """Wait for all buckets: every parameter's ``grad`` is then the mean over ranks. Collective.

        Returns:
            The number of rounds: one, or two if gradients came late on any rank.
        """
        late = any(self._parameters[place].grad is not None for place in self._gone())
        means, rounds = self._round(late=late), 1
        if self._anybody_late():
            means, rounds = [mean.clone(memory_format=torch.preserve_format) for mean in means], 2
            self._restart()
            for mean, more in zip(means, self._round(late=False), strict=True):
                mean.add_(more)
        for parameter, mean in zip(self._parameters, means, strict=True):
            parameter.grad = torch.view_as_complex(mean) if parameter.is_complex() else mean
        self._restart()
        return rounds

    def _gone(self) -> list[int]:
        """Return the indices of the parameters whose gradients have been taken."""
        return [place for bucket in self._buckets[: self._turn] for place in bucket.places]

    def _anybody_late(self) -> bool:
        """Return whether gradients arrived late on any rank, from the flag in the last bucket."""
        (*_, last) = self._buckets
        assert last.sent is not None
        return bool(last.sent[-1] > 0)

    def _round(self, *, late: bool) -> list[torch.Tensor]:
        """Send the remaining buckets, wait for all of them, and return the means by parameter."""
        (*_, last) = self._buckets
        assert last.work is not None
        last.work[-1] = float(late)
        while self._turn < len(self._buckets):
            self._leave()
        self._move()
        while self._waiting or self._under_way:
            if self._under_way and self._waiting and self._waiting[0][0].ready is not None:
                self._serve()
            elif self._under_way:
                self._under_way.popleft().wait()
            else:
                self._waiting[0][0].ready.synchronize()
            self._move()
        means = {place: mean for bucket in self._buckets for place, mean in self._unpack(bucket)}
        if self._side is not None:
            torch.cuda.current_stream(self._device).wait_stream(self._side)
        return [means[place] for place in range(len(self._parameters))]

    def _serve(self) -> None:
        """Poll all means until one is ready, starting those whose gradients the device has finished meanwhile.

        After one second it waits for the oldest mean alone, with the deadline.
        """
        until, left = time.monotonic() + _SERVED_S, len(self._waiting) + len(self._under_way)
        while len(self._waiting) + len(self._under_way) == left:
            if time.monotonic() > until:
                self._under_way.popleft().wait()
                return
            self._move()

    def _unpack(self, bucket: Bucket) -> Iterable[tuple[int, torch.Tensor]]:
        """Return (index, mean) for a bucket's parameters: the gradients as sent, views of the bucket, or copies."""
        if bucket.work is None or bucket.sent is None:
            return zip(bucket.places, bucket.gradients, strict=True)
        with self._beside():
            if bucket.sent is not bucket.work:
                bucket.work.copy_(bucket.sent, non_blocking=True)
            if self._same_kind:
                return zip(bucket.places, bucket.views, strict=True)
            copy_all(bucket.gradients, bucket.views)
            return zip(bucket.places, bucket.gradients, strict=True)
