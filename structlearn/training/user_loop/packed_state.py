"""The methods' state, in the entries of an optimizer's state dict that torch.distributed.checkpoint keeps.

That drops all but "state" and "param_groups". It loads only the keys and shapes that a new optimizer has, and fails if
the checkpoint lacks one of these. So a new key would lock out all stored checkpoints. But it stores a tuple whole.

- For `auto` and `schedule_free`, sharded or not, the first group's "fused" is the pair of its value and the methods'
  state. These optimizers always use the fused kernel, so the pair does no harm where no hook unpacks it.
- With `full_state_dict`, torch does look into the pair, and needs the structure that a new optimizer has. So the state
  is a tensor of bytes, followed by the training weights and the last good weights of each parameter.
- Sharded tensors cannot be stored whole. They join the state of one parameter, and leave None. The rest is `bytes`.
- Other optimizers have no option to spare. With shards, they use the entry "structlearn" of the first group. Without,
  they use that entry of the state dict itself, which torch drops, so that the next step warns. Stored states of `auto`
  may have these two forms too.
"""

import json
from io import BytesIO
from typing import Any, Final

import torch
from torch.optim import Optimizer

from structlearn.schedule_free import ScheduleFreeAdamW
from structlearn.torch_utils.optimizer_traits import optimizer_traits
from structlearn.torch_utils.shards import is_sharded
from structlearn.torch_utils.state_tree import flatten_state, unflatten_state
from structlearn.training.user_loop.late_parameters import held_parameters
from structlearn.training.user_loop.loop import METHODS_KEY
from structlearn.training.user_loop.recent_inputs import is_plain_data
from structlearn.training.user_loop.training_calls import map_tensors

_CARRIER: Final = "fused"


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


def _weight_slots(state: dict[str, Any]) -> list[tuple[dict[str, Any], str]]:
    """Return the table and the name under which each copy of a parameter may be."""
    tables = [state["training_values"], *(hook.get("values") for hook in state["acting"])]
    tables = [table for table in tables if type(table) is dict]
    return [(table, name) for table in tables for group in state["parameters"] for name in group]


def _to_tensors(state: dict[str, Any], device: torch.device) -> list[torch.Tensor] | dict[str, Any]:
    """Return a state's bytes and its weights, which are not copied. One with the user's objects stays as it is."""
    if not is_plain_data(state.get("first_batch")):
        return state
    rest, weights = map_tensors(state, lambda tensor: tensor), []
    unused = torch.zeros(1, device=device)
    for table, name in _weight_slots(rest):
        weight = table.get(name, unused)
        weights.append(weight if state["has_stepped"] else weight.to(device))
        if name in table:
            table[name] = None
    try:
        packed = bytearray(state_to_bytes(rest))
    except TypeError:  # a method of the user's may keep anything
        return state
    return [torch.frombuffer(packed, dtype=torch.uint8).to(device), *weights]


def _unpack(packed: bytes | list[torch.Tensor] | dict[str, Any]) -> Any:
    if isinstance(packed, dict):
        return packed
    if isinstance(packed, bytes):
        return state_from_bytes(packed)
    state = state_from_bytes(packed[0].cpu().numpy().tobytes())
    for (table, name), weight in zip(_weight_slots(state), packed[1:], strict=False):
        if name in table:
            table[name] = weight
    return state


def pack_methods_state(saved: dict[str, Any], optimizer: Optimizer) -> None:
    """Move the methods' entry of a state dict into the other two, if the optimizer allows it."""
    parameters, traits = held_parameters(optimizer), optimizer_traits(optimizer)
    has_carrier, has_shards = isinstance(optimizer, ScheduleFreeAdamW), any(map(is_sharded, parameters))
    if not (has_carrier or has_shards):
        return
    state, group = saved.pop(METHODS_KEY), saved["param_groups"][0]
    trained = [index for index, parameter in enumerate(parameters) if parameter.requires_grad]
    state["unallocated"] = [index for index in trained if not (has_shards or saved["state"].get(index))]
    # Once one has a state, torch expects that of all. It would silently skip the keys that a new optimizer lacks.
    for index in trained:
        saved["state"][index] = dict(saved["state"].get(index) or traits.new_state(parameters[index]))
    device = parameters[0].device  # torch loads whole tensors only if all of a new optimizer are on one device
    if has_shards:
        for number, table in enumerate(_tensor_tables(state)):
            for name in [name for name, tensor in table.items() if is_sharded(tensor)]:
                saved["state"][trained[0]][f"{METHODS_KEY}/{number}/{name}"] = table[name].to(device)
                table[name] = None
        state = state_to_bytes(state)
        group[METHODS_KEY] = "" if has_carrier else state  # torch fills it from a checkpoint that has the state there
    else:
        state = _to_tensors(state, device)
    if has_carrier:
        group[_CARRIER] = (group[_CARRIER], state)


def unpack_methods_state(saved: dict[str, Any]) -> None:
    """Undo :func:`pack_methods_state`, if it was applied, in a shallow copy of a state dict."""
    saved["param_groups"] = list(map(dict, saved["param_groups"]))
    group = saved["param_groups"][0]
    packed = group.pop(METHODS_KEY, None)
    if isinstance(group.get(_CARRIER), tuple | list):
        group[_CARRIER], packed = group[_CARRIER]
    if not packed:
        return
    state = saved[METHODS_KEY] = _unpack(packed)
    keys = [key for group in saved["param_groups"] for key in group["params"]]  # numbers, or torch's names
    unallocated = {key for index, key in enumerate(keys) if index in state.get("unallocated", ())}
    saved["state"] = {key: dict(entries) for key, entries in saved["state"].items() if key not in unallocated}
    tables = _tensor_tables(state) if isinstance(packed, bytes) else []
    for entries in saved["state"].values():
        for key in [key for key in entries if key.startswith(METHODS_KEY)]:
            _, number, name = key.split("/", 2)
            tensor = entries.pop(key)
            if tables:  # otherwise it was saved without shards, and torch has not filled this key
                tables[int(number)][name] = tensor
    # A load without shards skips those keys. The hooks keep their own values, and WeightLoads computes the others.
    for table in tables[1:]:
        for name in [name for name, tensor in table.items() if tensor is None]:
            del table[name]
