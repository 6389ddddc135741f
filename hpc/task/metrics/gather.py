"""Send the states of metrics from all ranks to one, as safetensors."""

from collections.abc import Mapping, Sequence

import numpy as np
import safetensors.torch
import torch
from torch import Tensor

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.task.metrics.accumulators import State
from structlearn.hpc.task.metrics.predictions import UnsuitedMetricError


def pack_state(state: State) -> bytes:
    """Serialize a state. Raises UnsuitedMetricError if it holds anything but tensors."""
    tensors: dict[str, Tensor] = {}
    for name, items in state.items():
        if not all(isinstance(each, Tensor) for each in items):
            raise UnsuitedMetricError(f"has more than tensors in its state {name.strip('.')}, which ranks cannot merge")
        copies = (each.detach().to("cpu", memory_format=torch.contiguous_format, copy=True) for each in items)
        tensors |= {f"{name}/{index}": each for index, each in enumerate(copies)} | {name: torch.tensor(len(items))}
    return safetensors.torch.save(tensors)


def unpack_state(packed: bytes) -> State:
    """Return the state that :func:`pack_state` has serialized."""
    tensors = safetensors.torch.load(packed)
    lengths = {name: int(length) for name, length in tensors.items() if "/" not in name}
    return {name: [tensors[f"{name}/{index}"] for index in range(length)] for name, length in lengths.items()}


def gather_states(
    packed: Sequence[bytes], sizes: Mapping[int, Sequence[int]], comm: Communicator, label: str
) -> list[list[State]]:
    """Send the states of all metrics to the first rank that has any. Collective.

    Args:
        packed: this rank's state of each metric.
        sizes: the lengths of `packed` on each rank that has samples, in the order of the ranks.
        comm: the ranks.
        label: for the message of a timeout.

    Returns:
        On that rank, for each metric, the states of the other ranks. Elsewhere the lists are empty.
    """
    root, *others = sizes
    found: list[list[State]] = [[] for _ in sizes[root]]
    for rank in others:
        content = bytearray().join(packed) if rank == comm.rank else bytearray(sum(sizes[rank]))
        comm.broadcast_(torch.frombuffer(content, dtype=torch.uint8), label, rank)
        if comm.rank == root:
            for states, end, size in zip(found, np.cumsum(sizes[rank]), sizes[rank], strict=True):
                states.append(unpack_state(bytes(memoryview(content)[end - size : end])))
    return found
