"""Which tensors of a model are averaged, and how. These rules hold for averages over steps (EMA, SWA) and over ranks.

- Parameters and persistent buffers with floating-point or complex values are averaged, in float32 or wider.
- A tensor that is equal in all averaged models is a constant (a mask, a table, a frozen weight) and stays
  bit-identical. Arithmetic would change it: it rounds, ``-inf - -inf`` is NaN, and ``finfo.min + finfo.min`` overflows.
- Spectral norm's vectors are refitted to the averaged weights (:mod:`structlearn.torch_utils.spectral_norm`).
- Over ranks, a custom module's buffers other than running statistics follow one rank instead.
- All other buffers (integer, bool, 8-bit, sparse, non-persistent) keep the model's values.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

import torch
from torch import Tensor, nn

from structlearn.torch_utils.shards import local_shard, part_for
from structlearn.torch_utils.spectral_norm import spectral_norms

_MAX_JOINED_NUMEL: Final = 2**13
"""Tensors up to this size, such as BatchNorm's statistics, are checked together: each alone takes 16 kernels."""


def is_averaged(tensor: Tensor) -> bool:
    """Return whether a tensor's dtype and layout allow an average."""
    numbers = tensor.is_floating_point() or tensor.is_complex()
    return numbers and tensor.element_size() > 1 and tensor.layout == torch.strided


def averaged_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return the buffers that are averaged, by name. A shared buffer appears under each of its names."""
    return {
        f"{prefix}.{name}".strip("."): buffer
        for prefix, module in model.named_modules()
        for name, buffer in module.named_buffers(recurse=False)
        if is_averaged(buffer) and name not in module._non_persistent_buffers_set  # noqa: SLF001
    }


def averaged_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return the parameters and buffers that are averaged, by name; tied ones once."""
    parameters = {name: each for name, each in model.named_parameters() if is_averaged(each)}
    first_names: dict[Tensor, str] = {}
    for name, tensor in (parameters | averaged_buffers(model)).items():
        first_names.setdefault(tensor, name)
    return {name: tensor for tensor, name in first_names.items()}


def real_view(tensor: Tensor) -> Tensor:
    """Return a tensor's memory as real numbers, without gradient; a complex tensor gets a last axis of length 2.

    The memory of a sharded tensor is its local shard.
    """
    tensor = local_shard(tensor)
    if tensor.is_complex():
        return torch.view_as_real(tensor.detach().conj() if tensor.is_conj() else tensor.detach())
    return tensor.detach() if tensor.requires_grad else tensor


def is_constant(own: Tensor, other: Tensor) -> Tensor:
    """Return whether `other` equals `own` in `other`'s dtype, ignoring non-finite entries, as a bool on the device."""
    return _matches(own, other).all().to(own.device)


def _matches(own: Tensor, other: Tensor) -> Tensor:
    return (other == own.to(other)) | ~other.isfinite()


@contextmanager
def keeping_constants(tensors: Sequence[Tensor], others: Sequence[Tensor]) -> Iterator[None]:
    """On exit, restore constant tensors, and any entries that mixing with `others` has made infinite or NaN.

    Does not synchronize with the device.

    Args:
        tensors: Buffers and frozen parameters that are changed in place inside the context.
        others: The values that each is mixed with or replaced by; they are read on exit.
    """
    large = []
    small = defaultdict(list)
    for tensor, other in zip(tensors, others, strict=True):
        if tensor.numel() > _MAX_JOINED_NUMEL:
            large.append((tensor, other, tensor.clone()))
        elif tensor.numel():
            small[tensor.device, tensor.dtype, other.device, other.dtype].append((tensor, other))
    originals = {kind: _join([tensor for tensor, _ in pairs]) for kind, pairs in small.items()}
    yield
    for tensor, other, original in large:
        torch.where(is_constant(original, other) | ~tensor.isfinite(), original, tensor, out=tensor)
    for kind, pairs in small.items():
        _restore_together([tensor for tensor, _ in pairs], _join([other for _, other in pairs]), originals[kind])


def _restore_together(tensors: list[Tensor], others: Tensor, originals: Tensor) -> None:
    """Apply the rule of `keeping_constants` to each tensor, given the joined values of all."""
    sizes = [tensor.numel() for tensor in tensors]
    differs = (~_matches(originals, others)).to(originals.device, torch.float32)
    counts = torch.foreach.norm(differs.split(sizes), ord=1)
    in_constant = torch.cat([count.expand(size) for count, size in zip(counts, sizes, strict=True)]) == 0
    mixed = _join(tensors)
    parts = torch.where(in_constant | ~mixed.isfinite(), originals, mixed).split(sizes)
    torch.foreach.copy_(tensors, [part.view_as(tensor) for part, tensor in zip(parts, tensors, strict=True)])


def _join(tensors: Sequence[Tensor]) -> Tensor:
    return torch.cat([tensor.flatten() for tensor in tensors])


@torch.no_grad()
def load_average(model: nn.Module, averages: Mapping[str, Tensor]) -> None:
    """Load averages over steps, by tensor name, into the model that they came from or into a copy of it."""
    tensors = averaged_tensors(model)
    norms = [(norm, [each.clone() for each in norm.vectors]) for norm in spectral_norms(model)]
    for name, value in averages.items():
        tensor, average = local_shard(tensors[name]), part_for(tensors[name], value)
        if tensors[name].requires_grad:
            tensor.copy_(average)
        elif tensor.shape == average.shape and not is_constant(tensor, average):
            # The model may have been moved since its last step.
            tensor.copy_(average.where(average.isfinite(), tensor.to(average.device)))
    for norm, before in norms:
        if not all(map(torch.equal, norm.vectors, before, strict=False)):
            norm.refit()
