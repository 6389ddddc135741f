"""The methods' state of a sharded model, in the entries of an optimizer's state dict that torch's checkpoints keep.

torch.distributed.checkpoint drops all but "state" and "param_groups", and loads only the keys and shapes that a new
optimizer has. So sharded tensors join the state of one parameter, and the rest is one `bytes` in the first group.
Its option `flatten_optimizer_state_dict` drops these too, and the next step warns.
"""

import json
from io import BytesIO
from typing import Any

import torch
from torch.optim import Optimizer

from structlearn.torch_utils.optimizer_traits import optimizer_traits
from structlearn.torch_utils.shards import is_sharded
from structlearn.torch_utils.state_tree import flatten_state, unflatten_state
from structlearn.training.user_loop.late_parameters import held_parameters
from structlearn.training.user_loop.loop import METHODS_KEY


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


def pack_methods_state(saved: dict[str, Any], optimizer: Optimizer) -> None:
    """Move the methods' entry of a state dict into the other two."""
    state = saved.pop(METHODS_KEY)
    parameters, traits = held_parameters(optimizer), optimizer_traits(optimizer)
    trained = [index for index, parameter in enumerate(parameters) if parameter.requires_grad]
    # Once one has a state, torch expects that of all. It would silently skip the keys that a new optimizer lacks.
    for index in trained:
        saved["state"][index] = dict(saved["state"].get(index) or traits.new_state(parameters[index]))
    device = parameters[0].device  # torch loads whole tensors only if all are on one device
    for number, table in enumerate(_tensor_tables(state)):
        for name in [name for name, tensor in table.items() if is_sharded(tensor)]:
            saved["state"][trained[0]][f"{METHODS_KEY}/{number}/{name}"] = table.pop(name).to(device)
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
