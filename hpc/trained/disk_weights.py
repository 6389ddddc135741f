"""Frees the memory of a model's weights while an export works on another form of it."""

from collections import Counter
from contextlib import closing

from torch import nn

from structlearn.hpc.files.checkpoints.mapped_tensors import MappedFile
from structlearn.hpc.methods.torch_state import is_dense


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
    alone = [parameter for parameter in movable if users[parameter.untyped_storage().data_ptr()] == 1]
    with closing(MappedFile(None, sum(parameter.nbytes for parameter in alone))) as file:
        for parameter in alone:
            mapped = file.write(parameter.detach())
            if mapped is None:
                continue
            if memo is not None:
                memo[id(parameter)] = nn.Parameter(parameter.detach(), parameter.requires_grad)
            parameter.data = mapped


def _is_movable(parameter: nn.Parameter) -> bool:
    is_ordinary = type(parameter) is nn.Parameter and is_dense(parameter.detach())
    return is_ordinary and parameter.is_cpu and parameter.is_contiguous()
