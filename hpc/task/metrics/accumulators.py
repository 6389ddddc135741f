"""What a metric holds during an evaluation, and how the states of several ranks become one.

The mean of the ranks' values is wrong for most metrics. So one rank gets the states of all, and computes the value.
They are sent as safetensors.
"""

import copy
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from typing import Any

import numpy as np
import safetensors.torch
import torch
from torch import Tensor

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.task.metrics.predictions import Predictions, UnsuitedMetricError

State = dict[str, list[Tensor]]
"""The state of a metric on one rank: tensors by name."""
Feed = Callable[[Predictions], tuple[Any, Any]]
"""Returns the outputs and targets of a batch in the form that a metric takes."""


class Accumulator(ABC):
    """One metric on one rank.

    Attributes:
        kept_bytes: the size of the part of its state that grows with the samples.
        higher_is_better: as the metric says; None if it does not.
    """

    kept_bytes = 0
    higher_is_better: bool | None = None

    @abstractmethod
    def update(self, batch: Predictions) -> None:
        """Add a batch."""

    @abstractmethod
    def state(self) -> State:
        """Return what another rank needs of the batches so far."""

    @abstractmethod
    def merge(self, states: Sequence[State]) -> None:
        """Replace the state by the combination of those of all ranks with samples, which include this one."""

    @abstractmethod
    def compute(self) -> Any:
        """Return the metric's result."""

    @abstractmethod
    def reset(self) -> None:
        """Forget all batches."""


class SummedMetric(Accumulator):
    """A function of sums over the batches.

    Args:
        sums: returns the float64 sums of a batch.
        finish: returns the result for the sums of all batches.
        join: returns the sums of two batches together.
    """

    def __init__(
        self,
        sums: Callable[[Predictions], Tensor],
        finish: Callable[[Tensor], Tensor],
        join: Callable[[Tensor, Tensor], Tensor] = torch.add,
    ) -> None:
        self._sums, self._finish, self._join = sums, finish, join
        self._total: list[Tensor] = []

    def update(self, batch: Predictions) -> None:
        """Add a batch's sums."""
        self._total = [reduce(self._join, [*self._total, self._sums(batch)])]

    def state(self) -> State:
        """Return the sums."""
        return {"total": self._total}

    def merge(self, states: Sequence[State]) -> None:
        """Add the sums of all ranks, on the CPU, where those of the others arrive."""
        self._total = [reduce(self._join, [state["total"][0].cpu() for state in states])]

    def compute(self) -> Tensor:
        """Return the function of the sums."""
        return self._finish(self._total[0])

    def reset(self) -> None:
        """Forget the sums."""
        self._total = []


class GatheredMetric(Accumulator):
    """A function of all outputs and targets, or an object with `update` and `compute` whose state cannot be merged.

    Both get tensors on the CPU, after the last batch.
    """

    def __init__(self, metric: Any, feed: Feed) -> None:
        self._metric, self._feed = metric, feed
        self._kept: State = {"outputs": [], "targets": []}
        self.higher_is_better = getattr(getattr(metric, "func", metric), "higher_is_better", None)

    def update(self, batch: Predictions) -> None:
        """Keep a copy of the batch's outputs and targets."""
        if not batch.are_tensors:
            raise UnsuitedMetricError(f"needs a tensor of outputs and one of targets, but {batch.describe()}")
        for kept, tensor in zip(self._kept.values(), self._feed(batch), strict=True):
            kept.append(tensor.to("cpu", copy=True))
            self.kept_bytes += tensor.nbytes

    def state(self) -> State:
        """Return the batches."""
        return self._kept

    def merge(self, states: Sequence[State]) -> None:
        """Take the batches of all ranks, in their order."""
        self._kept = {name: [each for state in states for each in state[name]] for name in self._kept}

    def compute(self) -> Any:
        """Call the function once, or feed the object batch by batch."""
        if not has_update_and_compute(self._metric):
            return self._metric(*map(torch.cat, self._kept.values()))
        if hasattr(metric := self._metric, "reset"):
            metric.reset()
        else:
            metric = copy.deepcopy(metric)
        for outputs, targets in zip(*self._kept.values(), strict=True):
            metric.update(outputs, targets)
        return metric.compute()

    def reset(self) -> None:
        """Release the batches."""
        self._kept, self.kept_bytes = {"outputs": [], "targets": []}, 0


class TorchMetric(Accumulator):
    """A ``torchmetrics.Metric``. Its states are combined by the reductions that it has declared for them."""

    def __init__(self, metric: Any, feed: Feed, device: torch.device) -> None:
        is_double = metric.dtype == torch.float64
        self.metric, self._feed, self._device = metric.to(device), feed, device
        if is_double:  # `to` resets it
            metric.set_dtype(torch.float64)
        self._parts = {name: each for name, each in metric.named_modules() if is_torchmetric(each)}  # of a wrapper
        for part in self._parts.values():
            part.distributed_available_fn = lambda: False  # also if the user's code has initialized torch.distributed
        self._counted: dict[str, int] = {}
        self.higher_is_better = metric.higher_is_better
        self.reset()

    def update(self, batch: Predictions) -> None:
        """Update the metric, and count what it has appended to its lists."""
        self.metric.update(*self._feed(batch))
        for key, items in self.state().items():
            self.kept_bytes += sum(getattr(each, "nbytes", 0) for each in items[self._counted.get(key, 1) :])
            self._counted[key] = len(items)

    def state(self) -> State:
        """Return the states of the metric and of those within it."""
        return {
            f"{prefix}.{name}": value if isinstance(value, list) else [value]
            for prefix, part in self._parts.items()
            for name, value in part.metric_state.items()
        }

    def merge(self, states: Sequence[State]) -> None:
        """Let each metric reduce the states of all ranks."""
        for prefix, part in self._parts.items():
            gathered = {
                name: [each.to(self._device) for state in states for each in state[f"{prefix}.{name}"]]
                for name in part.metric_state
            }
            _reduce_states(part, gathered)

    def compute(self) -> Any:
        """Return the metric's result."""
        return self.metric.compute()

    def reset(self) -> None:
        """Reset the metric and those within it."""
        for part in self._parts.values():
            part.reset()
        self.kept_bytes, self._counted = 0, {key: len(items) for key, items in self.state().items()}


def _reduce_states(metric: Any, gathered: State) -> None:
    """Set a metric's states to the reductions of gathered tensors.

    Only ``sync`` applies the declared reductions for every metric (``merge_state`` refuses many). But as a collective
    it hangs or fails where ranks hold lists of different lengths, or nothing. So it runs on one rank: each state is
    replaced by its index, and the "gather" looks up the tensors for that index.
    """
    lists, tensors = {name: isinstance(each, list) for name, each in metric.metric_state.items()}, [*gathered.values()]
    for index, name in enumerate(gathered):
        if gathered[name]:
            setattr(metric, name, [torch.tensor(index)] if lists[name] else torch.tensor(index))
    metric.sync(
        lambda index, **_: tensors[int(index)] if index.numel() else [index], distributed_available=lambda: True
    )
    reduced = metric.metric_state
    metric.unsync()
    for name, value in reduced.items():
        if gathered[name]:
            setattr(metric, name, [value] if lists[name] and isinstance(value, Tensor) else value)


def is_torchmetric(metric: object) -> bool:
    """Return whether an object is a ``torchmetrics.Metric``, without importing that package."""
    return "torchmetrics.metric" in base_modules(type(metric))


def base_modules(cls: type) -> set[str]:
    """Return the modules that define a class and its bases."""
    return {each.__module__ for each in cls.__mro__}


def has_update_and_compute(metric: object) -> bool:
    """Return whether an object or class has the two methods of a metric."""
    return callable(getattr(metric, "update", None)) and callable(getattr(metric, "compute", None))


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
