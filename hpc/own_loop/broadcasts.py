"""Giving all ranks the weights, or the whole state, of one."""

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.torch_group import as_bytes
from structlearn.hpc.files.checkpoints.state_tree import flatten_state, unflatten_state


def broadcast_tensors(tensors: Iterable[Tensor], comm: Communicator, label: str, root: int = 0) -> None:
    """Overwrite dense tensors with those of one rank. They pass through the host one at a time. Collective."""
    for each in tensors if comm.size > 1 else ():
        if each.layout != torch.strided or not each.numel():
            continue
        own = each.detach().to("cpu").resolve_conj().contiguous()
        message = own.clone()
        comm.broadcast_(as_bytes(message), label, root)
        if not torch.equal(as_bytes(message), as_bytes(own)):  # a constant may be expanded, and cannot be written
            each.detach().copy_(message)


def broadcast_model(model: nn.Module, comm: Communicator) -> None:
    """Overwrite a model's parameters and buffers with those of rank 0. Collective."""
    broadcast_tensors([*model.parameters(), *model.buffers()], comm, "hear the weights of rank 0")


def broadcast_state(state: Any, comm: Communicator, label: str, root: int) -> Any:
    """Return the nested state that one rank gives, as plain values and tensors. Collective."""
    skeleton, tensors = flatten_state(state if comm.rank == root else None)
    layout = {name: [str(each.dtype).removeprefix("torch."), list(each.shape)] for name, each in tensors.items()}
    skeleton, layout = comm.all_gather([skeleton, layout], label)[root]
    if comm.rank != root:
        tensors = {name: torch.zeros(shape, dtype=getattr(torch, dtype)) for name, (dtype, shape) in layout.items()}
    broadcast_tensors(tensors.values(), comm, label, root)
    return unflatten_state(skeleton, tensors)
