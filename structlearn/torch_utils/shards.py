"""Tensors that FSDP2 has sharded (DTensors). Each function takes an ordinary tensor too, and leaves it as it is.

Elementwise work uses the local shard. Anything else gathers one tensor at a time, so its result does not depend on the
number of shards. ``torch.distributed.tensor`` is slow to import, and is not imported unless a tensor is sharded.
"""

from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.utils import get_total_norm

from structlearn.torch_utils.fsdp_modules import is_under_fsdp
from structlearn.torch_utils.traffic import count_all_gather

_PLAIN_TYPES: Final = (Tensor, nn.Parameter)
_USAGE: Final = "_structlearn_is_used"
"""An attribute of a sharded parameter. A table would need weak references, which torch's `swap_tensors` refuses."""


def is_sharded(tensor: object) -> bool:
    """Return whether a value is a DTensor."""
    return type(tensor) not in _PLAIN_TYPES and hasattr(tensor, "device_mesh")


def has_shards(model: nn.Module) -> bool:
    """Return whether any parameter of a model is sharded."""
    return any(map(is_sharded, model.parameters()))


def note_usage(parameter: Tensor, *, is_used: bool) -> None:
    """Note that a sharded parameter was gathered, or that it has got a gradient on this rank."""
    vars(parameter)[_USAGE] = is_used or vars(parameter).get(_USAGE, False)


def take_usage(parameter: Tensor) -> bool:
    """Return whether this rank has computed a parameter's gradient since the last call.

    `grad` alone does not tell: FSDP2 fills it with zeros for a parameter that it has gathered along with others.
    """
    return bool(vars(parameter).pop(_USAGE, True)) and parameter.grad is not None


def local_shard(tensor: Any) -> Tensor:
    """Return a view of this rank's part of a tensor, which may be empty."""
    shard: Tensor = tensor
    if is_sharded(tensor):
        with torch.no_grad():
            shard = tensor.to_local().detach()
    return shard


def full_tensor(tensor: Any) -> Tensor:
    """Return all of a tensor, or the total of a sum over one. Collective over the ranks that share it."""
    full: Tensor = tensor
    if is_sharded(tensor):
        # The shards may be on the host: those of a kept copy, or all with FSDP's CPUOffloadPolicy.
        full = tensor.detach().to(tensor.device_mesh.device_type).full_tensor().to(tensor.device)
        count_all_gather(full.nbytes, tensor.device_mesh.size())
    return full


def copy_if_sharded(value: Any) -> Any:
    """Return a copy of a sharded weight for a state dict, because `eval()` writes the average into its memory."""
    return value.clone() if is_sharded(value) else value


def total_norm(tensors: list[Tensor]) -> Tensor:
    """Return the 2-norm of all tensors together, of which some may be sharded. Collective in that case."""
    sharded = [tensor for tensor in tensors if is_sharded(tensor)]
    if sharded:
        tensors = [_sharded_norm(sharded), *(tensor for tensor in tensors if not is_sharded(tensor))]
    return get_total_norm(tensors)


def _sharded_norm(tensors: list[Any]) -> Tensor:
    device, mesh_device = tensors[0].device, tensors[0].device_mesh.device_type
    if device.type != mesh_device:  # they are offloaded, and NCCL cannot add the ranks' norms on the host
        tensors = [torch.linalg.vector_norm(tensor.to(mesh_device)) for tensor in tensors]
    return full_tensor(get_total_norm(tensors)).to(device)


def shard_like(full: Tensor, like: Any) -> Tensor:
    """Return a tensor that all ranks have, split as `like` is. Their shapes may differ. Nothing is sent."""
    if not is_sharded(like) or is_sharded(full):
        return full
    from torch.distributed.tensor import distribute_tensor

    sharded = distribute_tensor(full.detach().contiguous(), like.device_mesh, like.placements, src_data_rank=None)
    return sharded.to(like.device, copy=True)  # a view would keep all of it in memory


def part_for(target: Tensor, value: Tensor) -> Tensor:
    """Return what of `value` belongs to the memory of `target`. Collective if only `value` is sharded."""
    return local_shard(shard_like(value, target)) if is_sharded(target) else full_tensor(value)


def from_rows(rows: Tensor, shape: torch.Size, mesh: Any) -> Tensor:
    """Return the sharded tensor of a shape, given this rank's rows. It is on the device of the mesh."""
    from torch.distributed.tensor import DTensor, Shard

    stride = torch.empty(shape, device="meta").stride()
    return DTensor.from_local(rows, mesh, [Shard(0)], shape=shape, stride=stride)


def check_not_under_fsdp(model: nn.Module) -> None:
    """Raise ValueError if the user has sharded a model."""
    if is_under_fsdp(model):
        raise ValueError(
            "this needs the whole model, but fully_shard has split it (FSDP); give it unsharded, as "
            "run.export_model() returns it. A run shards its model itself, with compute.shard"
        )


def memo_without_shards(model: nn.Module) -> dict[int, Any]:
    """Return a memo for `deepcopy` that puts a sharded model on the host, with zeros that take no memory as weights."""
    check_not_under_fsdp(model)
    if not has_shards(model):
        return {}
    memo: dict[int, Any] = {id(buffer): buffer.to("cpu", copy=True) for buffer in model.buffers()}
    for parameter in model.parameters():
        zeros = torch.zeros((), dtype=parameter.dtype, device="cpu").expand(parameter.shape)
        memo[id(parameter)] = nn.Parameter(zeros, parameter.requires_grad)
    return memo
