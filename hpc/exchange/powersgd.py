"""Synchronous training with low-rank gradients and error feedback: PowerSGD (Vogels et al. 2019).

The means of one step, which all ranks start in this order:

1. P of each bucket but the last, as soon as backward has computed the bucket's gradients.
2. After backward, P of the last bucket, together with the gradients that are sent exactly, and a flag for each
   parameter that this rank has used. As in DDP, only a rank with an unused parameter reads these.
3. Q of each bucket, once its P has arrived.

So a step waits for two round trips, whatever the number of layers. ``messages/low_rank.py`` has the arithmetic.
"""

import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator, PendingMean, uses_nccl
from structlearn.hpc.comm.flat_buffer import copy_all
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Sync as SyncConfig
from structlearn.hpc.exchange.gradient_averaging import GradientAveraging
from structlearn.hpc.exchange.messages.exchanged_tensors import summed_tensors_of
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.low_rank import MatrixBatch, matrix_shape, shrinks
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.strategy import Exchange
from structlearn.torch_utils.averaging_rules import real_view
from structlearn.torch_utils.seeding import make_generator

MIN_BUCKET_NUMEL: Final = 5000
"""Entries of P that are worth a message of their own: 20 kB, which take 1.6 ms at 100 Mbit/s."""
MAX_BUCKETS: Final = 4
"""More buckets would hide little more of the transfer, and only matrices of one bucket are batched."""


class MeanBuffer:
    """Tensors of fixed shapes that are averaged together.

    Args:
        comm: the communicator of all ranks.
        shapes: their shapes.
        like: a tensor with the dtype in which they are sent, on their device.
        label: names the mean in timeout errors.
    """

    def __init__(self, comm: Communicator, shapes: Sequence[torch.Size], like: torch.Tensor, label: str) -> None:
        sizes = [shape.numel() for shape in shapes]
        self.work = self.sent = like.new_zeros(sum(sizes))
        if not comm.supports_device(like.device):
            self.sent = torch.zeros(sum(sizes), dtype=like.dtype, device="cpu", pin_memory=like.is_cuda)
        self.views = [part.view(shape) for part, shape in zip(self.work.split(sizes), shapes, strict=True)]
        self.label = label
        self.ready: Any = None
        """CUDA event after which the communicator can read ``sent``."""
        self.in_flight: list[PendingMean] = []


class OrderedMeans:
    """Starts the means of buffers in the order of :meth:`send`, by which the ranks match them.

    Args:
        comm: the communicator of all ranks.
        limit: maximum bytes of a message.
    """

    def __init__(self, comm: Communicator, limit: int) -> None:
        self._comm, self._limit = comm, limit
        self._queued: deque[MeanBuffer] = deque()
        self._started: list[MeanBuffer] = []

    def send(self, buffer: MeanBuffer, values: Sequence[torch.Tensor]) -> None:
        """Copy values into a buffer, and queue its mean. It does not wait for the device."""
        copy_all(buffer.views, values)
        if buffer.sent is not buffer.work:
            buffer.sent.copy_(buffer.work, non_blocking=True)
        if buffer.work.is_cuda and not self._comm.is_stream_ordered(buffer.work.device):
            buffer.ready = torch.cuda.current_stream(buffer.work.device).record_event()
        self._queued.append(buffer)
        self.progress()

    def progress(self) -> None:
        """Start the means whose values are ready, and drive those in flight (nothing else does)."""
        while self._queued and (self._queued[0].ready is None or self._queued[0].ready.query()):
            buffer = self._queued.popleft()
            pieces = buffer.sent.split(max(1, self._limit // buffer.sent.element_size()))
            buffer.in_flight = [self._comm.start_mean(piece, buffer.label) for piece in pieces]
            self._started.append(buffer)
        for buffer in self._started:
            buffer.in_flight = [mean for mean in buffer.in_flight if not mean.done()]

    def receive(self, buffer: MeanBuffer) -> list[torch.Tensor]:
        """Wait for the mean of a buffer. Return its views, which are valid until it is sent again."""
        while buffer in self._queued:
            self._queued[0].ready.synchronize()
            self.progress()
        for mean in buffer.in_flight:
            mean.wait()
        self._started.remove(buffer)
        if buffer.sent is not buffer.work:
            buffer.work.copy_(buffer.sent, non_blocking=True)
        return buffer.views


@dataclass(eq=False)
class _Bucket:
    """Matrices whose factors are sent together."""

    batches: list[MatrixBatch]
    residuals: dict[str, Tensor]
    p: MeanBuffer
    q: MeanBuffer


class PowerSgdStrategy(GradientAveraging):
    """All ranks step with the same low-rank approximation of their mean gradient, so their models stay identical.

    What the approximation leaves out stays in a residual on each rank, and is added to the next gradient. The method
    is linear: only the mean of the residuals affects training, and W ranks with batch b match any other number with
    the same global batch, up to rounding. A single rank does not compress.

    Every step is compressed, from the first. Rejected, by the validation loss of a two-layer ``gpt`` after 400 steps of
    AdamW at rank 4 (2.39; exact gradients 2.29): a residual that decays by 0.9 a step (2.45), rows and columns scaled
    as Adam scales them (2.39), noise in the warm start (2.40), and both factors in a single round (2.41).

    Args:
        comm: the communicator of all ranks.
        model: this rank's model.
        pause_schedule: when the ranks pause.
        config: the section ``exchange``.
        extra_sums: returns further tensors to sum exactly over ranks in every step: the likelihoods of Alrao's heads.
        seed: the run's seed, from which the first Q is drawn.
    """

    replicated: ClassVar[bool] = True

    def __init__(
        self,
        comm: Communicator,
        model: nn.Module,
        pause_schedule: PauseSchedule,
        config: SyncConfig,
        extra_sums: Callable[[], Sequence[Tensor]] = tuple,
        *,
        seed: int,
    ) -> None:
        super().__init__(comm, model, pause_schedule)
        self._config, self._extra_sums, self._seed = config, extra_sums, seed
        self._uses_nccl = any(uses_nccl(comm, parameter.device) for parameter in model.parameters())
        self._means = OrderedMeans(comm, config.nccl_bucket_bytes if self._uses_nccl else config.bucket_bytes)
        self._is_last_pass = True
        self._residual_scale = 1.0
        """The loss scale of the gradients in the residuals."""
        self._build()

    def _build(self) -> None:
        """Allocate buckets and register hooks for the model in its current shape, with zero residuals."""
        self._remove_hooks()
        self._trained = {name: each for name, each in self.model.named_parameters() if each.requires_grad}
        sent = self._trained if self.comm.size > 1 else {}
        matrices = {name: each for name, each in reversed(sent.items()) if shrinks(each, self._config.rank)}
        self._exact = [name for name in sent if name not in matrices]
        parts = _split_into_buckets(matrices, self._config.rank) if sent else []
        self._buckets = [self._build_bucket(part, number, len(parts)) for number, part in enumerate(parts, 1)]
        batches = [batch for bucket in self._buckets for batch in bucket.batches]
        self._residuals = {name: each for batch in batches for name, each in batch.residuals.items()}
        self._directions = {name: each for batch in batches for name, each in batch.directions.items()}
        self._leftovers: dict[str, Tensor] = {}
        """Residuals of parameters that are no longer compressed. They are added to the next gradient."""
        for name, q in self._directions.items():
            drawn = make_generator(self._seed, "exchange", zlib.crc32(name.encode())).standard_normal(q.shape)
            q.copy_(torch.from_numpy(drawn / q[0].numel() ** 0.5))
        self._bind_gradients(batches)
        self._ready: set[str] = set()
        self._used: set[str] = set()
        """The parameters for which this rank has had a gradient in this step."""
        self._all_used = torch.ones_like(self._flags) if self._buckets else torch.ones(0, device="cpu")
        self._num_sent = 0
        self._hooks = [
            each.register_post_accumulate_grad_hook(partial(self._on_gradient_ready, name))
            for name, each in (matrices.items() if len(parts) > 1 else ())
        ]

    def _build_bucket(self, matrices: Mapping[str, Tensor], number: int, count: int) -> _Bucket:
        alike: dict[object, dict[str, Tensor]] = {}
        for name, each in matrices.items():
            alike.setdefault((matrix_shape(each), each.dtype), {})[name] = each
        batches = [MatrixBatch(each, self._config.rank) for each in alike.values()]
        exact = [real_view(self._trained[name]).shape for name in self._exact if number == count]
        flags = [torch.Size([len(self._trained)])] if number == count else []
        views = [real_view(each) for each in self._trained.values()]
        double = self._config.sent_format == "float32" and any(each.dtype == torch.float64 for each in views)
        like = views[0].new_empty(0, dtype=torch.float64 if double else getattr(torch, self._config.sent_format))
        label = f"average low-rank gradients (bucket {number} of {count}"
        p_shapes = [*(each.p_shape for each in batches), *exact, *flags]
        return _Bucket(
            batches,
            {name: each for batch in batches for name, each in batch.residuals.items()},
            MeanBuffer(self.comm, p_shapes, like, f"{label}, first factor)"),
            MeanBuffer(self.comm, [each.q_shape for each in batches], like, f"{label}, second factor)"),
        )

    @property
    def _flags(self) -> Tensor:
        """For each trained parameter, the share of the ranks that have used it, once the last P has arrived."""
        flags: Tensor = self._buckets[-1].p.views[-1]
        return flags

    def _bind_gradients(self, batches: Sequence[MatrixBatch]) -> None:
        """Make the tensor that each parameter gets as its gradient in every step.

        It is a view of the mean, or a copy if the parameter has another dtype or memory format.
        """
        means = {name: each for batch in batches for name, each in batch.means.items()}
        for last in self._buckets[-1:]:
            means |= dict(zip(self._exact, last.p.views[len(last.batches) : -1], strict=True))
        self._gradients: dict[str, Tensor] = {}
        self._copies: tuple[list[Tensor], list[Tensor]] = ([], [])
        for name, mean in means.items():
            parameter, gradient = self._trained[name], mean
            like = real_view(parameter)
            if name not in self._residuals or (mean.dtype, mean.stride()) != (like.dtype, like.stride()):
                self._copies[0].append(gradient := torch.empty_like(like))
                self._copies[1].append(mean)
            self._gradients[name] = _as_gradient(gradient, parameter)

    # --- one step --------------------------------------------------------------------------------------

    def before_backward(self, *, last: bool) -> None:
        """Send gradients only in the last backward pass of a step, and give the residuals the current loss scale."""
        self._is_last_pass = last
        if self.loss_scale not in {self._residual_scale, 0}:
            for residual in (*self._residuals.values(), *self._leftovers.values()):
                residual.mul_(self.loss_scale / self._residual_scale)
            self._residual_scale = self.loss_scale

    def _on_gradient_ready(self, name: str, _parameter: Tensor) -> None:
        if not self._is_last_pass:
            return
        self._ready.add(name)
        while self._num_sent < len(self._buckets) - 1 and self._buckets[self._num_sent].residuals.keys() <= self._ready:
            self._send_next_p()
        self._means.progress()

    @torch.no_grad()
    def _send_next_p(self) -> None:
        bucket = self._buckets[self._num_sent]
        self._num_sent += 1
        self._add_gradients(bucket)
        values = [batch.project() for batch in bucket.batches]
        if bucket is self._buckets[-1]:
            for name in self._exact:
                gradient = self._take(name)
                values.append(torch.zeros_like(real_view(self._trained[name])) if gradient is None else gradient)
            values.append(self._flag_used())
        self._means.send(bucket.p, values)

    def _take(self, name: str) -> Tensor | None:
        """Detach a parameter's gradient, and note that there was one."""
        gradient = _take_gradient(self._trained[name])
        if gradient is not None:
            self._used.add(name)
        return gradient

    def _flag_used(self) -> Tensor:
        """Return this rank's flags."""
        if len(self._used) == len(self._trained):
            return self._all_used
        return self._all_used.new_tensor([float(name in self._used) for name in self._trained])

    def _find_unused(self) -> set[str]:
        """Return the parameters that no rank has used. It waits for the device only if this rank has left one out."""
        if len(self._used) == len(self._trained):
            return set()
        return {name for name, share in zip(self._trained, self._flags.tolist(), strict=True) if not share}

    def _add_gradients(self, bucket: _Bucket) -> None:
        """Move the gradients that a bucket's parameters have into their residuals."""
        for name, residual in bucket.residuals.items():
            if (gradient := self._take(name)) is not None:
                residual.add_(gradient)

    @torch.no_grad()
    def after_backward(self) -> None:
        """Give the approximate mean gradient to every parameter that some rank has used. The other ranks add zero."""
        self._add_leftovers()
        if not self._buckets:
            return
        while self._num_sent < len(self._buckets):
            self._send_next_p()
        self._ready, self._num_sent = set(), 0
        own_qs = [self._send_q(bucket) for bucket in self._buckets]
        for bucket, of_bucket in zip(self._buckets, own_qs, strict=True):  # while the means are in flight
            for batch, q in zip(bucket.batches, of_bucket, strict=True):
                batch.subtract(q)
                self._means.progress()
        for bucket in self._buckets:
            for batch, q in zip(bucket.batches, self._receive(bucket.q) if bucket.batches else (), strict=True):
                batch.decompress(q)
        copy_all(*self._copies)
        self._assign_gradients()
        for values in self._extra_sums():
            with nullcontext(values) if self._uses_nccl else self._through_host([values]) as flat:
                self.comm.all_reduce_(flat, "sum the likelihoods of Alrao's heads")
        nbytes = sum(each.p.sent.nbytes + each.q.sent.nbytes for each in self._buckets)
        self.counters.count_all_reduce(nbytes - self._flags.nbytes)  # only gradients count, as without compression

    def _assign_gradients(self) -> None:
        unused, self._used = self._find_unused(), set()
        for name, gradient in self._gradients.items():
            if name not in unused:
                self._trained[name].grad = gradient
            elif name in self._residuals:  # what was taken from the residuals waits for the parameter's next step
                self._residuals[name].add_(real_view(gradient)).nan_to_num_(0.0, 0.0, 0.0)

    def _send_q(self, bucket: _Bucket) -> list[Tensor]:
        """Wait for a bucket's P, and send its Q. Return this rank's, rounded as it is sent."""
        self._add_gradients(bucket)  # those that came after P was sent, as from reentrant checkpointing
        mean_ps = self._receive(bucket.p)
        qs = [batch.back_project(p).to(p.dtype) for batch, p in zip(bucket.batches, mean_ps, strict=False)]
        if qs:
            self._means.send(bucket.q, qs)
        return qs

    def _receive(self, buffer: MeanBuffer) -> list[Tensor]:
        with self._count_blocked_time():
            return self._means.receive(buffer)

    def _add_leftovers(self) -> None:
        for name in list(self._leftovers):
            parameter = self._trained[name]
            gradient = _take_gradient(parameter)
            if gradient is not None:
                total = self._leftovers.pop(name).add_(gradient)
                parameter.grad = _as_gradient(torch.empty_like(real_view(parameter)).copy_(total), parameter)

    def after_step(self, step: int) -> None:
        """Do nothing: the models are already identical."""

    # --- state -----------------------------------------------------------------------------------------

    def restructure(self, carry: CutTransform) -> None:
        """Prune the residuals and the warm starts, like optimizer state."""
        super().restructure(carry)

        def cut(name: str, value: Tensor) -> Tensor:
            return carry({(name, 1): value})[name, 1]

        residuals = {name: cut(name, each) for name, each in (self._residuals | self._leftovers).items()}
        directions = {name: torch.stack([cut(name, each) for each in q]) for name, q in self._directions.items()}
        self._build()
        self._add_residuals(residuals, 1.0)
        self._load_directions(directions)

    def reset_to_model(self) -> None:
        """Drop the residuals: they are gradients of weights that were discarded."""
        self._leftovers = {}
        for residual in self._residuals.values():
            residual.zero_()

    def state_dict(self) -> dict[str, Any]:
        """Return the state, including this rank's residuals and the warm starts."""
        own = {"residuals": self._residuals | self._leftovers, "q": self._directions, "scale": self._residual_scale}
        return {**super().state_dict(), "powersgd": own}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned."""
        super().load_state_dict(state)
        self.inherit_states(iter([state]), 1)

    def inherit_states(self, states: Iterator[Mapping[str, Any]], ranks: int) -> None:
        """Give every rank the mean of the earlier ranks' residuals, and their warm starts."""
        self.reset_to_model()
        for state in states:
            if (own := state.get("powersgd")) is None:
                return
            self._residual_scale = own["scale"]
            self._add_residuals(own["residuals"], 1 / ranks)
            self._load_directions(own["q"])

    def _add_residuals(self, residuals: Mapping[str, Tensor], share: float) -> None:
        for name in residuals.keys() & self._trained.keys():
            value = residuals[name].to(self._trained[name].device)
            held = self._residuals if name in self._residuals else self._leftovers
            if name not in held:
                held[name] = torch.zeros_like(value)
            held[name].add_(value, alpha=share)

    def _load_directions(self, directions: Mapping[str, Tensor]) -> None:
        """Take over the warm starts that fit. A cut may have made the other side of a matrix the shorter one."""
        for name, q in self._directions.items():
            if name in directions and directions[name].shape[1:] == q.shape[1:]:
                q[: len(directions[name])].copy_(directions[name][: len(q)])


def _split_into_buckets(matrices: Mapping[str, Tensor], rank: int) -> list[dict[str, Tensor]]:
    """Split matrices, in order, into at least one bucket, so that their factors P have about the same size."""
    sizes = [rank * max(matrix_shape(each)) for each in matrices.values()]
    total, before = sum(sizes), 0
    count = min(MAX_BUCKETS, max(1, total // MIN_BUCKET_NUMEL))
    buckets: list[dict[str, Tensor]] = [{} for _ in range(count)]
    for (name, matrix), size in zip(matrices.items(), sizes, strict=True):
        buckets[count * before // total][name] = matrix
        before += size
    return [each for each in buckets if each] or [{}]


def _take_gradient(parameter: Tensor) -> Tensor | None:
    """Detach a parameter's gradient, as a dense real tensor."""
    if (gradient := parameter.grad) is None:
        return None
    parameter.grad = None
    gradient = gradient if gradient.layout == torch.strided else gradient.to_dense()
    return real_view(gradient.resolve_conj()) if gradient.is_complex() else gradient


def _as_gradient(values: Tensor, parameter: Tensor) -> Tensor:
    """Return real values as a view that is complex if the parameter is."""
    return torch.view_as_complex(values) if parameter.is_complex() else values


def build_strategy(
    config: Config, comm: Communicator, model: nn.Module, _optimizer: Optimizer, pause_schedule: PauseSchedule
) -> Exchange:
    """Build the strategy for a configuration."""
    assert isinstance(config.exchange, SyncConfig)
    return PowerSgdStrategy(comm, model, pause_schedule, config.exchange, summed_tensors_of(model), seed=config.seed)
