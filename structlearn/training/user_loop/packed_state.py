"""The methods' state, in the entries of an optimizer's state dict that torch's checkpoints keep.

torch.distributed.checkpoint drops all but "state" and "param_groups", and loads only the keys and shapes that a new
optimizer has. So copies of weights join the state of one parameter, and the rest is one `bytes` in the first group.
Its option `flatten_optimizer_state_dict` drops these too, and the next step warns.

A sharded model always has this layout. Others have it only with `auto` and for that library, since it takes copies.
"""

import json
import traceback
from io import BytesIO
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.torch_utils.optimizer_traits import optimizer_traits
from structlearn.torch_utils.shards import is_sharded
from structlearn.torch_utils.state_tree import flatten_state, unflatten_state
from structlearn.training.user_loop.late_parameters import held_parameters

METHODS_KEY: Final = "structlearn"
"""The entry of an optimizer's state dict that holds the methods' state."""


def is_called_by_distributed_checkpoint() -> bool:
    """Return whether torch.distributed.checkpoint is among the callers. It gives an optimizer no other sign."""
    modules = (frame.f_globals.get("__name__") or "" for frame, _ in traceback.walk_stack(None))
    return any(module.startswith("torch.distributed.checkpoint.") for module in modules)


def is_allocating_step(optimizer: Optimizer) -> bool:
    """Return whether that library takes this step, with gradients and rates of zero, to allocate the state."""
    if torch.compiler.is_compiling() or optimizer.state:
        return False
    rate = optimizer.param_groups[0].get("lr")
    may_be_zero = isinstance(rate, torch.Tensor) or not rate  # reading a tensor would wait for the device
    return may_be_zero and is_called_by_distributed_checkpoint()


def can_pack(state: dict[str, Any]) -> bool:
    """Return whether a state has only tensors and plain values. Recorded inputs may be objects of any class."""
    try:
        flatten_state(state)
    except TypeError:
        return False
    return True


def state_to_bytes(state: Any) -> bytes:
    """Return a line of JSON with a state's skeleton and its tensors' dtypes and shapes, and then their raw values."""
    skeleton, tensors = flatten_state(state)
    layouts = {name: [str(tensor.dtype).removeprefix("torch."), tensor.shape] for name, tensor in tensors.items()}
    file = BytesIO()
    file.write(json.dumps([skeleton, layouts]).encode() + b"\n")
    for tensor in tensors.values():
        file.write(_raw_values(tensor.to("cpu", memory_format=torch.contiguous_format, copy=True)))
    return file.getvalue()


def state_from_bytes(packed: bytes) -> Any:
    """Undo :func:`state_to_bytes`, with the tensors on the host. Raises ValueError if values are missing."""
    file = BytesIO(packed)
    skeleton, layouts = json.loads(file.readline())
    tensors = {}
    for name, (dtype, shape) in layouts.items():
        tensors[name] = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
        if file.readinto(_raw_values(tensors[name])) != tensors[name].nbytes:
            raise ValueError(f"the optimizer's state_dict is damaged: it ends within {name}; load another checkpoint")
    return unflatten_state(skeleton, tensors)


def _raw_values(tensor: torch.Tensor) -> memoryview:
    return tensor.view(-1).view(torch.uint8).numpy().data


def _tensor_tables(state: dict[str, Any]) -> list[dict[str, Any]]:
    return [state["training_values"], *(hook.get("values", {}) for hook in state["acting"])]


def pack_methods_state(saved: dict[str, Any], optimizer: Optimizer, model: nn.Module) -> None:
    """Move the methods' entry of a state dict into the other two."""
    state = saved.pop(METHODS_KEY)
    parameters, traits = held_parameters(optimizer), optimizer_traits(optimizer)
    trained = [index for index, parameter in enumerate(parameters) if parameter.requires_grad]
    # Once one has a state, torch expects that of all. It would silently skip the keys that a new optimizer lacks.
    for index in trained:
        saved["state"][index] = dict(saved["state"].get(index) or traits.new_state(parameters[index]))
    device = parameters[0].device  # torch loads whole tensors only if all are on one device
    names = {name for name, parameter in model.named_parameters() if parameter.requires_grad}
    for number, table in enumerate(_tensor_tables(state)):
        for name in [name for name, tensor in table.items() if is_sharded(tensor) or name in names]:
            tensor = table.pop(name)
            # torch loads in place, and an unsharded tensor may be the model's own.
            saved["state"][trained[0]][f"{METHODS_KEY}/{number}/{name}"] = tensor.to(
                device, copy=not is_sharded(tensor)
            )
    saved["param_groups"][0][METHODS_KEY] = state_to_bytes(state)


def unpack_methods_state(saved: dict[str, Any]) -> None:
    """Undo :func:`pack_methods_state`, if it was applied, in a shallow copy of a state dict."""
    if METHODS_KEY not in saved["param_groups"][0]:
        return
    saved["param_groups"] = list(map(dict, saved["param_groups"]))
    saved["state"] = {index: dict(entries) for index, entries in saved["state"].items()}
    saved[METHODS_KEY] = state_from_bytes(saved["param_groups"][0].pop(METHODS_KEY))
    tables = _tensor_tables(saved[METHODS_KEY])
    for entries in saved["state"].values():
        for key in [key for key in entries if key.startswith(METHODS_KEY)]:
            _, number, name = key.split("/", 2)
            tables[int(number)][name] = entries.pop(key)
