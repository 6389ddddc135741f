"""`nn.SyncBatchNorm` over the ranks of a run, on any device and backend.

torch's layer needs the default process group, which a run does not start, and a GPU. Here a layer synchronizes only
within :meth:`SyncBatchNorms.synchronizing`, which all ranks enter for the same passes. Every other pass stays on its
rank, so no probe, trial or callback can wait for another one. Training steps synchronize, and so do the passes that
recompute the statistics for `auto` or `swa`. Under local SGD with `compute.shard`, each group normalizes by itself.

For that block the layer gets a subclass of its class, as under a parametrization. The subclass runs the layer's own
`forward`, and replaces the call of `batch_norm` in it. So state dicts, hooks and custom subclasses stay as they are.

A layer takes one all-gather in each direction. These have a group of their own, because a rank with unused parameters
sends its gradient buckets at other points of the backward pass.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache
from typing import Any, ClassVar

import torch
from torch import Tensor, distributed, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from structlearn.arguments.exchange_labels import describe_exchange
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Sync
from structlearn.interfaces.process_group import is_distributed
from structlearn.torch_utils.reductions import upcast
from structlearn.torch_utils.restore_state import override_attribute


class SyncBatchNorms:
    """Synchronizes the layers of a model between ranks that average their gradients in every step.

    Args:
        comm: these ranks, which all create this object together; None: nothing is synchronized.
        delays_gradients: whether gradients must be sent only after the backward pass.
    """

    def __init__(self, comm: Communicator | None = None, *, delays_gradients: bool = False) -> None:
        self.delays_gradients = delays_gradients
        self._ranks = None if comm is None else _Ranks(comm)
        self._classes: dict[type, type] = {}

    @contextmanager
    def synchronizing(self, model: nn.Module) -> Iterator[None]:
        """Within the block, the layers in training mode normalize over the batches of all ranks. Collective.

        The block must include the backward pass, in which activation checkpointing calls the layers again.
        """
        with ExitStack() as stack:
            if self._ranks is not None:
                for layer in _layers(model):
                    own = type(layer)
                    if own not in self._classes:
                        self._classes[own] = _synchronized_class(own, self._ranks)
                    stack.enter_context(override_attribute(layer, "__class__", self._classes[own]))
            yield


def prepare_local_passes(config: Config, model: nn.Module, ranks: int) -> None:
    """Let one rank call a new model alone, where torch's layer would communicate or refuse a single sample."""
    has_group = distributed.is_available() and distributed.is_initialized()
    if _synchronizes(config, ranks) and (has_group or config.data.batch_size == 1):
        for layer in _layers(model):
            own: type = type(layer)
            layer.__class__ = _local_class(own)


def connect_batch_norms(config: Config, model: nn.Module, step_comm: Communicator) -> SyncBatchNorms:
    """Return what synchronizes a run's layers between the ranks that step together. Collective."""
    layers, exchange = _layers(model), config.exchange
    if layers and _synchronizes(config, step_comm.size):
        # gloo blocks while it starts a compressed mean, and another rank may be waiting in a layer just then.
        is_compressed = isinstance(exchange, Sync) and (exchange.compress, exchange.payload) != ("none", "float32")
        uses_gloo = step_comm.is_stream_ordered(torch.device("cpu"))
        return SyncBatchNorms(step_comm, delays_gradients=is_compressed and uses_gloo)
    for layer in layers:  # `exchange: auto` may have chosen since `prepare_local_passes`
        own = type(layer).__bases__[0]
        if isinstance(layer, SyncBatchNorm) and type(layer) is _local_class(own):
            layer.__class__ = own
    return SyncBatchNorms()


def batch_norm_warnings(config: Config, model: nn.Module, ranks: int, *, in_run: bool = True) -> list[str]:
    """Return a warning if the model trains a SyncBatchNorm that does not see the batches of all ranks."""
    if ranks == 1 or not any(layer.training for layer in _layers(model)):
        return []
    exchange, sees = config.exchange, "only its own rank's batch"
    reason, remedy = f"under this exchange ({describe_exchange(vars(exchange), ranks)})", "set exchange.name: sync"
    if _synchronizes(config, ranks):
        if isinstance(exchange, Sync) or config.compute.shard == ranks:
            return []
        sees = "only the batches of its group of compute.shard"
    elif is_distributed():  # torch's layer communicates by itself
        return []
    elif not in_run:
        reason, remedy = f"under {exchange.python_name}", "use DistributedDataParallel in place of the exchange"
    elif isinstance(exchange, Sync):
        reason, remedy = "under exchange.balance", "set exchange: {name: sync, balance: false}"
    text = (
        f"SyncBatchNorm normalizes {sees} {reason}, which can cost accuracy if batches are small; take larger batches "
        f"or GroupNorm, or, to normalize over all ranks, {remedy}"
    )
    return [text]


def _synchronizes(config: Config, ranks: int) -> bool:
    """Return whether ranks make the same passes. Under `balance` they take different numbers of batches."""
    exchange = config.exchange
    is_in_step = config.compute.shard > 1 or (isinstance(exchange, Sync) and not exchange.balance)
    return ranks > 1 and is_in_step


def _layers(model: nn.Module) -> list[nn.SyncBatchNorm]:
    """Return the layers to synchronize. One that was given a process group is left to torch."""
    return [layer for layer in model.modules() if isinstance(layer, nn.SyncBatchNorm) and layer.process_group is None]


# --- the layers' classes -------------------------------------------------------------------------------


class SyncBatchNorm(nn.SyncBatchNorm):
    """torch's layer without torch.distributed. Alone, it normalizes a single value by the running statistics."""

    is_synchronized: ClassVar[bool] = False

    def forward(self, input: Tensor) -> Tensor:  # noqa: A002 - torch's name
        """Normalize as plain BatchNorm does."""
        uses_batch = self.training or self.running_mean is None
        if self.is_synchronized or not uses_batch or input.numel() != self.num_features:
            return nn.BatchNorm2d.forward(self, input)
        mean, variance = self.running_mean, self.running_var
        if mean is None or variance is None:
            mean = (input if self.weight is None else self.weight).new_zeros(self.num_features)
            variance = torch.ones_like(mean)
        return functional.batch_norm(input, mean, variance, self.weight, self.bias, eps=self.eps)


@cache
def _local_class(own: type) -> type:
    """Return a subclass in which `super().forward` leads to :class:`SyncBatchNorm`, in place of torch's layer."""
    if issubclass(own, SyncBatchNorm):
        return own
    return SyncBatchNorm if own is nn.SyncBatchNorm else type(own.__name__, (own, SyncBatchNorm), {})


def _synchronized_class(own: type, ranks: _Ranks) -> type:
    """Return a subclass that normalizes over the ranks. It runs uncompiled, between two graphs."""
    local: Any = _local_class(own)

    def forward(layer: nn.Module, *args: Any, **kwargs: Any) -> Any:
        with _OverRanks(ranks) if layer.training else nullcontext():
            return local.forward(layer, *args, **kwargs)

    return type(own.__name__, (local,), {"forward": torch.compiler.disable(forward), "is_synchronized": True})


class _OverRanks(TorchFunctionMode):
    """Replaces `batch_norm`."""

    def __init__(self, ranks: _Ranks) -> None:
        super().__init__()
        self._ranks = ranks

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is functional.batch_norm:
            return _batch_norm(self._ranks, *args, **(kwargs or {}))
        return func(*args, **(kwargs or {}))


# --- the arithmetic ------------------------------------------------------------------------------------


class _Ranks:
    """The ranks whose batches are normalized together. Collective."""

    def __init__(self, comm: Communicator) -> None:
        self._size, self._group = comm.size, comm.open_all_to_all()

    def gather(self, row: Tensor, direction: str) -> Tensor:
        """Return every rank's row, (ranks, n). Collective."""
        rows = row.new_empty((self._size, len(row)))
        label = f"synchronize SyncBatchNorm in the {direction} pass, for which all ranks must call the same layers"
        self._group.start(row.view(torch.uint8).expand(self._size, -1), rows.view(torch.uint8), label).wait()
        return rows


def _batch_norm(
    ranks: _Ranks,
    input: Tensor,  # noqa: A002
    running_mean: Tensor | None,
    running_var: Tensor | None,
    weight: Tensor | None = None,
    bias: Tensor | None = None,
    training: bool = False,
    momentum: float = 0.1,
    eps: float = 1e-5,
) -> Tensor:
    """Return torch's `batch_norm` of the batches of all ranks, for the samples of this one. Collective."""
    if not training:
        return functional.batch_norm(input, running_mean, running_var, weight, bias, eps=eps)
    mean, variance, count = _Moments.apply(input, ranks)
    if running_mean is not None and running_var is not None:
        with torch.no_grad():
            rate = momentum * (count > 1).to(mean.dtype)  # one value has no variance
            running_mean.copy_(running_mean.to(mean.dtype).lerp(mean, rate))
            running_var.copy_(running_var.to(mean.dtype).lerp(variance * count / (count - 1).clamp(min=1), rate))
    # The fused kernel keeps only its input for backward, but takes the moments as constants. Their derivatives go
    # through its weight and bias instead, whose values do not change by that.
    inverse_std = (variance + eps).rsqrt()
    gain = inverse_std if weight is None else inverse_std * weight
    shift = (mean.detach() - mean) * gain
    scale = gain / inverse_std.detach()
    return functional.batch_norm(
        input, mean.detach(), variance.detach(), scale, shift if bias is None else shift + bias, eps=eps
    )


class _Moments(torch.autograd.Function):
    """Each channel's mean and biased variance over all ranks, and its number of values. At least in float32."""

    @staticmethod
    def forward(context: Any, inputs: Tensor, ranks: _Ranks) -> tuple[Tensor, Tensor, Tensor]:
        values, axes = upcast(inputs), [0, *range(2, inputs.dim())]
        channels = inputs.shape[1]
        own_count = inputs.numel() // channels
        own_mean = values.sum(axes, keepdim=True) / max(own_count, 1)
        own_squares = (values - own_mean).square_().sum(axes)
        row = torch.cat([own_squares.new_full((1,), own_count), own_mean.flatten(), own_squares])
        counts, means, squares = ranks.gather(row, "forward").split([1, channels, channels], dim=1)
        # Deviations from each rank's mean are combined, since raw sums of squares would cancel.
        count = counts.sum().clamp(min=1)
        mean = (counts * means).sum(0) / count
        variance = (squares + counts * (means - mean).square()).sum(0) / count
        context.ranks = ranks
        context.mark_non_differentiable(count)
        context.save_for_backward(inputs, mean, count)
        return mean, variance, count

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        inputs, mean, count = context.saved_tensors
        shape = (-1,) + (1,) * (inputs.dim() - 2)
        totals = _Sum.apply(torch.cat(gradients[:2]), context.ranks)
        of_mean, of_variance = (totals / count).view(shape).chunk(2)
        return torch.addcmul(of_mean, inputs - mean.view(shape), 2 * of_variance).to(inputs.dtype), None


class _Sum(torch.autograd.Function):
    """The sum of the ranks' gradients. It is its own derivative, which gradient penalties and Hessian products need."""

    @staticmethod
    def forward(context: Any, values: Tensor, ranks: _Ranks) -> Tensor:
        context.ranks = ranks
        return ranks.gather(values.detach().contiguous(), "backward").sum(0)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return _Sum.apply(gradients[0], context.ranks), None
