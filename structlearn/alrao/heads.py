"""K copies of an output layer in one module: one product forward, and two kinds of gradients backward."""

import math
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.functional import linear

from structlearn.alrao.head_memory import bytes_per_head, device_memory, warn_heads_cannot_fit
from structlearn.arguments.checks import check_count

type Convolution = nn.Conv1d | nn.Conv2d | nn.Conv3d
CONVOLUTIONS: Final = (nn.Conv1d, nn.Conv2d, nn.Conv3d)


class Heads(nn.Module):
    """K copies of a linear layer (or of a 1x1 convolution of any dimension), side by side.

    The copies' outputs are stacked along the batch axis, as if the batch were K times as large: (batch, ...) becomes
    (K batch, ...). So the rest of the model treats each copy's output as it treats that of a single output layer.

    In training each output is there twice, (2 K batch, ...), with equal values. The gradient of the first half goes to
    the features, that of the second half to the copies' weights. So one forward pass serves the mixture's loss, from
    which the features learn, and each copy's own loss, from which the copy learns (Wolinski 2020, algorithm 1, lines 10
    and 11). The publication makes a second forward and backward pass of each head instead. Here the outputs are
    computed once, and whatever the model does after its output layer is differentiated for both losses.

    Args:
        layer: The output layer. Copy 0 starts with its values; the others are drawn by its `reset_parameters`.
        count: Number of copies, K.
        same: Start all copies with the layer's values.
    """

    _memory = math.inf
    """Bytes of the device, kept here because compiled code cannot ask for them. Infinite after the warning."""

    def __init__(self, layer: nn.Linear | Convolution, count: int, *, same: bool = False) -> None:
        super().__init__()
        self.count = check_count("heads", count)
        self.dimensions = layer.weight.dim() - 2
        """The number of axes of a convolution's positions; 0 for a linear layer."""
        self.convolution = self.dimensions > 0
        self._memory = device_memory(layer.weight.device)
        self._check_memory(layer.weight.flatten(1), rows=0, training=False)
        weights, biases = [], []
        original = [parameter.detach().clone() for parameter in layer.parameters()]
        for copy in range(count):
            if copy and not same:
                layer.reset_parameters()
            weights.append(layer.weight.detach().flatten(1).clone())
            if layer.bias is not None:
                biases.append(layer.bias.detach().clone())
        with torch.no_grad():
            for parameter, values in zip(layer.parameters(), original, strict=True):
                parameter.copy_(values)
        self.weight = nn.Parameter(torch.stack(weights))
        self.bias = nn.Parameter(torch.stack(biases)) if biases else None

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Heads:
        """Apply `fn` as every module does, and note the memory of a new device."""
        device = self.weight.device
        super()._apply(fn, recurse)  # type: ignore[no-untyped-call]
        if self.weight.device != device:
            self._memory = device_memory(self.weight.device)
        return self

    def _check_memory(self, weight: Tensor, rows: int, *, training: bool) -> None:
        head_bytes = bytes_per_head(weight, rows, training=training)
        if self.count * head_bytes > self._memory:
            warn_heads_cannot_fit(self.count, head_bytes, self._memory, rows)
            self._memory = math.inf

    def forward(self, z: Tensor) -> Tensor:
        """Map features (batch, ..., D) to (2 K batch, ..., C), or (batch, D, ...) to (2 K batch, C, ...).

        Without gradients, or in evaluation, the result is (K batch, ...).
        """
        if self.convolution:
            z = z.movedim(1, -1)
        twice = self.training and torch.is_grad_enabled()
        if twice or not torch.compiler.is_compiling():  # the comparison would limit an export's batch size
            self._check_memory(self.weight, math.prod(z.shape[:-1]), training=twice)
        outputs: Tensor = _StackedLinear.apply(z, self.weight, self.bias, 2 if twice else 1)
        return outputs.movedim(-1, 1) if self.convolution else outputs

    def plain(self, copy: int) -> nn.Linear | Convolution:
        """Return copy number `copy` as a plain layer."""
        _, outputs, features = self.weight.shape
        layer: nn.Linear | Convolution
        if self.convolution:
            layer = CONVOLUTIONS[self.dimensions - 1](features, outputs, 1, bias=self.bias is not None)
        else:
            layer = nn.Linear(features, outputs, bias=self.bias is not None)
        layer = layer.to(self.weight)
        with torch.no_grad():
            layer.weight.copy_(self.weight[copy].view_as(layer.weight))
            if self.bias is not None and layer.bias is not None:
                layer.bias.copy_(self.bias[copy])
        return layer

    def extra_repr(self) -> str:
        """Sizes."""
        count, outputs, features = self.weight.shape
        return f"copies={count}, in_features={features}, out_features={outputs}, bias={self.bias is not None}"


class _StackedLinear(torch.autograd.Function):
    """One product of the features with all copies at once, with the gradients that :class:`Heads` describes.

    All K copies are one matrix (K C, D); a batched product (bmm) would read the features K times.
    """

    @staticmethod
    def forward(ctx: Any, z: Tensor, weight: Tensor, bias: Tensor | None, times: int) -> Tensor:
        count, classes, features = weight.shape
        plain = z.is_cpu and not torch.is_autocast_enabled("cpu")
        with nullcontext() if plain else torch.autocast(z.device.type, enabled=False):
            rows = z.reshape(-1, features).to(weight.dtype)
            outputs = linear(rows, weight.view(-1, features), None if bias is None else bias.view(-1))
        ctx.save_for_backward(z, weight)  # a second derivative reaches inputs only, not `rows`
        ctx.shape, ctx.dtype, ctx.biased, ctx.times = z.shape, z.dtype, bias is not None, times
        stacked = outputs.new_empty(times, count, len(rows), classes)
        stacked.copy_(outputs.view(1, -1, count, classes).transpose(1, 2))
        return stacked.view(times * count * z.shape[0], *z.shape[1:-1], classes)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        z, weight = ctx.saved_tensors
        count, classes, features = weight.shape
        (gradient,) = gradients
        halves = gradient.reshape(ctx.times, count, -1, classes)
        mixture, per_head = halves[0], halves[-1]
        to_features = to_weight = to_bias = None
        if ctx.needs_input_grad[0]:
            flat = mixture.transpose(0, 1).reshape(-1, count * classes)
            # A head with infinite weights has the gradient 0, but 0 times inf is nan: the features skip this step.
            to_features = (flat @ weight.view(-1, features)).nan_to_num_(0.0, 0.0, 0.0).view(ctx.shape).to(ctx.dtype)
        if ctx.needs_input_grad[1]:
            rows = z.reshape(-1, features).to(weight.dtype)
            to_weight = per_head.transpose(1, 2).reshape(count * classes, -1) @ rows
            to_weight = to_weight.view(weight.shape)
        if ctx.biased and ctx.needs_input_grad[2]:
            to_bias = per_head.sum(1)
        return to_features, to_weight, to_bias, None
