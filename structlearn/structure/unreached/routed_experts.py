"""Trace all experts of a mixture, although the example is routed to only some of them."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn

from structlearn.structure.channel_tracing import TraceResult, trace_channels
from structlearn.structure.label_tracker import find_tensors
from structlearn.torch_utils.example_inputs import KeywordArguments

if TYPE_CHECKING:
    from collections.abc import Iterator

BATCH_SIZES: Final = (32, 256, 2048)
MAX_ENTRIES: Final = 2**18
"""The size of the largest batch, since a trace keeps all its activations."""
ENTRIES_PER_TOKEN: Final = 64
"""What an integer counts for: it becomes an embedding."""


def trace_all_experts(model: nn.Module, arguments: tuple[Any, ...]) -> tuple[TraceResult, tuple[Any, ...]]:
    """Trace the example, or a larger batch if that reaches more experts. Return the trace and its arguments."""
    traced, chosen = trace_channels(model, arguments), arguments
    if not _misses_experts(traced):
        return traced, chosen
    for larger in _larger_batches(arguments):
        try:
            other = trace_channels(model, larger)
        except ValueError:  # the model takes no other batch size, or no random inputs
            break
        if set(other.unreached) < set(traced.unreached):
            traced, chosen = other, larger
        if not _misses_experts(traced):
            break
    return traced, chosen


def _misses_experts(traced: TraceResult) -> bool:
    """Return whether the forward pass reads values, and has used a tensor in some entries of a list but not in all."""
    if traced.on_meta or not traced.unreached:
        return False
    reached = {re.sub(r"\d+", "#", name) for name in traced.reached}
    return any(re.sub(r"\d+", "#", name) in reached for name in traced.unreached)


def _larger_batches(arguments: tuple[Any, ...]) -> Iterator[tuple[Any, ...]]:
    tensors = [tensor for tensor in find_tensors(*arguments) if tensor.dim() and tensor.numel()]
    if not tensors:
        return
    first = tensors[0]
    entries = first[0].numel() * (1 if first.is_floating_point() else ENTRIES_PER_TOKEN)
    for size in BATCH_SIZES:
        if size * entries <= MAX_ENTRIES:
            yield _with_random_rows(arguments, len(first), size, torch.Generator().manual_seed(size))


def _with_random_rows(value: Any, batch_size: int, count: int, generator: torch.Generator) -> Any:
    """Put random rows before those of each batched tensor: ranks with different examples then meet experts alike."""
    if type(value) in {tuple, list}:
        return type(value)(_with_random_rows(part, batch_size, count, generator) for part in value)
    if type(value) is dict or isinstance(value, KeywordArguments):
        return type(value)({key: _with_random_rows(part, batch_size, count, generator) for key, part in value.items()})
    if not isinstance(value, Tensor) or value.shape[:1] != (batch_size,) or not value.numel():
        return value
    shape = (count, *value.shape[1:])
    if value.is_floating_point():
        rows = torch.randn(shape, generator=generator, device="cpu")
    elif value.dtype == torch.bool or int(value.max()) <= 1:  # a mask
        rows = value[torch.arange(count, device="cpu") % batch_size]
    else:
        rows = torch.randint(int(value.max()) + 1, shape, generator=generator, device="cpu")
    return torch.cat([rows.to(value), value])
