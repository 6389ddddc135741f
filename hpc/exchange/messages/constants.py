"""Constants among the tensors that ranks mix. The rule is that of :mod:`structlearn.structure.averaging`."""

import zlib
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager

import torch
from torch import nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.structure.averaging import keeping_constants


class Untrained:
    """The set of tensors that may be constants: views of buffers and of frozen parameters.

    Mixing must leave constants unchanged, by the rule of :mod:`structlearn.structure.averaging`.

    Args:
        model: the model in its current shape.
        changing: other tensors that are known to change, such as an optimizer's running averages.
    """

    def __init__(self, model: nn.Module, changing: Iterable[torch.Tensor] = ()) -> None:
        trained = [each for each in model.parameters() if each.requires_grad]
        self._changing = {_memory(each) for each in (*trained, *changing)}

    def __contains__(self, tensor: object) -> bool:
        return isinstance(tensor, torch.Tensor) and _memory(tensor) not in self._changing

    def keeping_constants(
        self, tensors: Sequence[torch.Tensor], others: Sequence[torch.Tensor]
    ) -> AbstractContextManager[None]:
        """Return a context for mixing ``tensors`` with ``others``, which restores the constants on exit."""
        chosen = [index for index, each in enumerate(tensors) if each in self]
        return keeping_constants([tensors[index] for index in chosen], [others[index] for index in chosen])


def _memory(tensor: torch.Tensor) -> int:
    return tensor.untyped_storage().data_ptr()


def same_on_all_ranks(tensors: Sequence[torch.Tensor], comm: Communicator) -> list[torch.Tensor]:
    """Return the tensors that are bit-identical on all ranks, by checksum. Collective, unless the list is empty."""
    if not tensors:
        return []
    own = [zlib.crc32(each.cpu().contiguous().view(-1).view(torch.uint8).numpy().data) for each in tensors]
    by_tensor = zip(*comm.gather(own, "compare buffers"), strict=True)
    return [tensor for tensor, checksums in zip(tensors, by_tensor, strict=True) if len(set(checksums)) == 1]
