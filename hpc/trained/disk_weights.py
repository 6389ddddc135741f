"""Frees the memory of a model's weights while an export works on another form of it."""

import mmap
from collections import Counter
from contextlib import suppress
from tempfile import TemporaryFile
from typing import Final

import torch
from torch import nn

from structlearn.hpc.files.checkpoints.snapshot import to_array
from structlearn.hpc.methods.torch_state import is_dense

MIN_BYTES: Final = 1 << 20
"""Smaller parameters stay in memory."""


def move_to_disk(model: nn.Module, memo: dict[int, nn.Parameter] | None = None) -> None:
    """Map a model's large parameters from a temporary file, as far as there is room. It works as before.

    Args:
        model: a model on the CPU. Its weights take memory again when they are used.
        memo: one for `deepcopy`. It gets parameters with the memory that would be freed, so a copy takes no more.
    """
    tensors = [*model.parameters(), *model.buffers()]
    users = Counter(tensor.untyped_storage().data_ptr() for tensor in tensors if is_dense(tensor.data))
    movable = filter(_is_movable, model.parameters())
    # Memory that another tensor views would not be freed, and a copy that took it would change that tensor.
    large = [parameter for parameter in movable if users[parameter.untyped_storage().data_ptr()] == 1]
    if not large:
        return
    with suppress(OSError), TemporaryFile() as file:
        offsets = []
        for parameter in large:
            offsets.append(file.seek(file.tell() + -file.tell() % mmap.PAGESIZE))
            file.write(to_array(parameter.detach()).data)
        file.flush()
        mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        for parameter, offset in zip(large, offsets, strict=True):
            if memo is not None:
                memo[id(parameter)] = nn.Parameter(parameter.detach(), parameter.requires_grad)
            values = torch.frombuffer(mapped, dtype=parameter.dtype, count=parameter.numel(), offset=offset)
            parameter.data = values.view(parameter.shape)


def _is_movable(parameter: nn.Parameter) -> bool:
    is_ordinary = type(parameter) is nn.Parameter and is_dense(parameter.detach())
    return is_ordinary and parameter.is_cpu and parameter.is_contiguous() and parameter.nbytes >= MIN_BYTES
