"""Tells the buffers whose mean over the ranks is known to make sense from all others."""

from typing import Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.parameter import is_lazy

from structlearn.torch_utils.spectral_norm import spectral_norms

RUNNING_STATISTICS: Final = frozenset({"running_mean", "running_var"})
"""torch's names for the statistics of a normalization layer, which custom layers use too."""


class BufferSlot(NamedTuple):
    """The place of a buffer, to which a forward pass may assign other tensors."""

    module: nn.Module
    name: str

    @property
    def tensor(self) -> Tensor | None:
        """The present buffer; None unless it has dense values."""
        tensor = self.module._buffers.get(self.name)  # noqa: SLF001  getattr is slow, and this runs in every step
        if tensor is None or is_lazy(tensor) or tensor.layout != torch.strided or not tensor.numel():
            return None
        return tensor


def custom_buffers(model: nn.Module) -> dict[str, BufferSlot]:
    """Return the buffers whose meaning is not known, by name, including those that are None.

    Known are the statistics of torch's normalization layers, spectral norm's vectors, and the buffers of our modules.
    """
    known = {BufferSlot(norm.module, name) for norm in spectral_norms(model) for name in norm.names}
    found = {}
    for prefix, module in model.named_modules():
        if isinstance(module, _NormBase):
            known.update(BufferSlot(module, name) for name in (*RUNNING_STATISTICS, "num_batches_tracked"))
        if _package(module) != "structlearn":
            for name in module._buffers:  # noqa: SLF001  named_buffers() leaves out those that are None
                found[f"{prefix}.{name}".strip(".")] = BufferSlot(module, name)
    return {name: slot for name, slot in found.items() if slot not in known}


def unmixed_names(model: nn.Module) -> set[str]:
    """Return the names of the custom buffers that follow one rank: all but running statistics."""
    return {name for name, slot in custom_buffers(model).items() if slot.name not in RUNNING_STATISTICS}


def unmixed_buffers(model: nn.Module) -> set[Tensor]:
    """Return the buffers that must not be averaged with those of other ranks."""
    names = unmixed_names(model)
    vectors = {vector for norm in spectral_norms(model) for vector in norm.vectors}
    return vectors | {buffer for name, buffer in model.named_buffers(remove_duplicate=False) if name in names}


def may_register_buffers(model: nn.Module) -> bool:
    """Return whether the model has a module that is neither torch's nor ours, whose forward pass may add a buffer."""
    return any(_package(module) not in {"torch", "structlearn"} for module in model.modules())


def _package(module: nn.Module) -> str:
    return type(module).__module__.partition(".")[0]
