"""Collective operations on the default torch.distributed group. Without a group they are no-ops."""

import json
from typing import Any, Final

import torch
from torch import Tensor, distributed, nn

from structlearn.arguments.hook_names import refuse_renamed_methods

_RENAMED_METHODS: Final = {
    "first": "broadcast",
    "agree": "broadcast_value",
    "align": "broadcast_parameters",
    "total": "all_reduce",
    "sum_shares": "all_reduce_",
    "gather": "all_gather",
}
"""The method for each name that is refused, because messages would silently bypass a method of that name."""


def is_distributed() -> bool:
    """Return whether this process belongs to an initialized group of more than one rank."""
    return distributed.is_available() and distributed.is_initialized() and distributed.get_world_size() > 1


def is_first_rank() -> bool:
    """Return whether this process is rank 0, or has no group."""
    return not is_distributed() or distributed.get_rank() == 0


def broadcast_value(value: Any, device: torch.device) -> Any:
    """Broadcast a JSON-serializable value from rank 0 through a device, and return it."""
    return Collectives(device).broadcast_value(value)


class Collectives:
    """Collective operations for tensors on any device. A subclass may use another transport than torch.distributed.

    Args:
        device: Device for messages. If the only backend is NCCL, the CPU is replaced by the current CUDA device.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        refuse_renamed_methods(cls, _RENAMED_METHODS)

    def _preferred_device(self) -> torch.device:
        return self._device

    def _message(self, values: Tensor) -> Tensor:
        device = self._preferred_device()
        if device.type == "cpu" and distributed.get_backend() == "nccl":
            device = torch.device("cuda", torch.cuda.current_device())
        return values.to(device, copy=True).contiguous()

    @property
    def size(self) -> int:
        """The number of ranks."""
        return distributed.get_world_size() if is_distributed() else 1

    @property
    def rank(self) -> int:
        """The number of this process."""
        return distributed.get_rank() if self.size > 1 else 0

    @property
    def is_first(self) -> bool:
        """Whether this process is rank 0."""
        return self.rank == 0

    def all_gather(self, value: Any) -> list[Any]:
        """All-gather a value. It is sent as JSON, so nothing is unpickled."""
        if self.size == 1:
            return [value]
        text = torch.frombuffer(bytearray(json.dumps(value).encode()), dtype=torch.uint8)
        own_length = torch.zeros(self.size, dtype=torch.int64, device="cpu")
        own_length[self.rank] = len(text)
        lengths = self.all_reduce(own_length).tolist()
        # Each rank fills its own part, so the sum has all parts.
        texts = text.new_zeros(sum(lengths))
        texts.split(lengths)[self.rank].copy_(text)
        return [json.loads(bytes(part.numpy())) for part in self.all_reduce(texts).split(lengths)]

    def broadcast_value(self, value: Any) -> Any:
        """Broadcast a JSON-serializable value from rank 0, and return it."""
        return self.all_gather(value if self.is_first else None)[0]

    def broadcast(self, values: Tensor) -> Tensor:
        """Broadcast a tensor from rank 0, and return it on the device of `values`."""
        if self.size == 1:
            return values
        message = self._message(values)
        distributed.broadcast(message.view(-1).view(torch.uint8), 0)
        return message.to(values.device)

    def broadcast_parameters(self, model: nn.Module) -> None:
        """Overwrite a model's parameters with those of rank 0."""
        for parameter in model.parameters():
            parameter.detach().copy_(self.broadcast(parameter.detach()))

    def all_reduce(self, values: Tensor) -> Tensor:
        """All-reduce a tensor, and return the sum on the device of `values`."""
        if self.size == 1:
            return values
        message = self._message(values)
        distributed.all_reduce(message)
        return message.to(values.device)
