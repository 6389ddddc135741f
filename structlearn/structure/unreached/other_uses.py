"""Find what a cut could break beyond the example: a second head, an optional input, a decoder that is called directly.

Calls with other arguments show exactly what they need (``other_calls.py``). For the layers that none of them reaches,
it is guessed (``unreached_layers.py``). Both depend only on the model and the example, so all ranks and a resumed
training find the same. The sets themselves stay those of the example, so a stored plan applies whatever is found here.

All experts of a mixture are traced, although the example is routed to only some of them.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.structure.channel_tracing import TraceResult, trace_channels
from structlearn.structure.coupled_sets import Layout
from structlearn.structure.label_tracker import find_tensors
from structlearn.structure.size_attributes import names_in_code
from structlearn.structure.unreached.other_calls import Trials, try_declared_calls, try_other_calls
from structlearn.structure.unreached.protection import Evidence, Protection
from structlearn.structure.unreached.unreached_layers import guess_protections, numbered_blocks
from structlearn.torch_utils.example_inputs import KeywordArguments

_DECODING_METHODS: Final = ("decode", "sample", "generate")
BATCH_SIZES: Final = (32, 256, 2048)
MAX_ENTRIES: Final = 2**18
"""The size of the largest batch, since a trace keeps all its activations."""
ENTRIES_PER_TOKEN: Final = 64
"""What an integer counts for: it becomes an embedding."""


def find_protections(
    trials: Trials, arguments: tuple[Any, ...], examples: Sequence[Any] | None = None
) -> list[Protection]:
    """Return the uses of an uncut model that the example does not show, with the sets and blocks that they need."""
    model, layout = trials.model, trials.layout
    if not layout.sets:
        return []
    tried, reached = try_other_calls(trials, arguments) if examples is None else try_declared_calls(trials, examples)
    unreached = [name for name in layout.traced.unreached if name not in reached]
    return [
        *tried,
        *guess_protections(model, layout, unreached),
        *numbered_blocks(model, layout, trials.blocks),
        *_latents(model, layout, arguments),
    ]


def _latents(model: nn.Module, layout: Layout, arguments: tuple[Any, ...]) -> list[Protection]:
    """Return the inputs of decoders. People call these with random latents of the size that they have chosen."""
    calls, entries = layout.traced.calls, {}
    for name in dict.fromkeys(call.name for call in calls):
        module, prefix = model.get_submodule(name), f"{name}." if name else ""
        if hasattr(module, "main_input_name"):  # transformers generates through `forward`
            continue
        for method in _DECODING_METHODS:
            if hasattr(type(module), method):
                names = names_in_code(type(module).__mro__, method)
                entries[prefix + method] = [prefix + key for key, _ in module.named_children() if key in names]
    sizes = {tensor.numel() for tensor in find_tensors(*arguments)[:1]}
    if any(shape.numel() in sizes for shape in layout.traced.outputs):  # an autoencoder
        entries["the decoder"] = [key for key, _ in model.named_children() if re.match("dec(?!onv)", key)]
    found = []
    for user, layers in entries.items():
        starts = tuple(f"{layer}." for layer in layers)
        inputs = next((call.inputs for call in calls if f"{call.name}.".startswith(starts)), [])
        sets = [name for labels in inputs for name in layout.sets_of(labels)]
        if latent := tuple(name for name in sets if "normalized" not in layout.traits[name]):  # no transformer's width
            found.append(Protection(f"a direct call of {user}", latent, Evidence.KNOWN))
    return found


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
