"""Keeps the buffers that training changes, such as a codebook, a queue or a counter, the same on all ranks.

They follow one rank, as in DDP. A mean would be wrong for most: entry i of two queues has nothing in common.

DDP sends all buffers in every step. Here only those are sent that have been seen to change, so constants cost nothing.
Version counters show a write without waiting for the device, but miss one through ``.data``. So checksums are also
compared, after the first step and at pauses. Uncompressed `sync` notices a first write in its own step, and the other
synchronous exchanges within eight steps. Buffers are sent without compression, and count in `network_bytes`.

The ranks get the values after every step under `sync` and a replicated custom exchange, and only for evaluation under
`none`. Other exchanges send them after the first step, and then: local SGD and synchronous `easgd` whenever they
exchange weights, a synchronous custom exchange every `mixing_steps` steps (without that attribute, after every step),
and asynchronous exchanges at every pause. Our own modules, such as SHADE's, keep their buffers on each rank.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from structlearn.hpc.comm.communicator import Communicator, uses_nccl
from structlearn.hpc.exchange.messages.buffer_kinds import (
    RUNNING_STATISTICS,
    BufferSlot,
    custom_buffers,
    may_register_buffers,
)
from structlearn.hpc.exchange.messages.exchanged_tensors import checksum
from structlearn.torch_utils.restore_state import model_device, preserve_values

_ALIGNMENT: Final = 16
"""Each buffer begins at a multiple of so many bytes of a message, the size of the widest dtype."""


type Layout = list[Any]
"""A buffer's dtype, its shape and whether it is persistent, in the form that JSON keeps."""


class _Seen(NamedTuple):
    """A buffer at the last comparison. Its tensor is held, so that no other can take its address."""

    slot: BufferSlot
    tensor: Tensor | None
    mark: tuple[int, int] | None
    layout: Layout | None
    checksum: int | None


class SharedBuffers:
    """Finds the buffers that change, and gives all ranks those of the *source*: the first rank that has trained.

    A buffer stays with its rank while the ranks have it in different shapes, like a cache that grows with the inputs.

    Args:
        comm: the ranks.
        model: this rank's model.
        average: averages tensors over the ranks. If given, it merges the running statistics of custom normalization
            layers, which training may read. Otherwise these are left to the exchange, like BatchNorm's.
    """

    def __init__(
        self, comm: Communicator, model: nn.Module, average: Callable[[list[Tensor]], None] | None = None
    ) -> None:
        self._comm, self._model, self._average = comm, model, average
        self.is_needed = comm.size > 1 and (may_register_buffers(model) or bool(custom_buffers(model)))
        """Whether there are other ranks, and the model can have such buffers. If not, no method communicates."""
        self.changing: set[str] = set()
        """The names of the buffers that have changed on any rank."""
        self._sent: list[str] = []
        """The changing buffers that have one shape on all ranks."""
        self._seen: dict[str, _Seen] = {}
        self._stores: list[dict[str, Any]] = []
        self._slot_count = 0
        self._rewritten: set[str] = set()
        """The buffers that the last comparison has found written."""
        self._source = 0
        self._has_trained = False
        """Whether this rank has taken a step since the source was chosen."""
        self._is_worker = False
        """Whether it has ever taken one, which a dedicated server never does."""
        self._has_compared_a_step = False

    @property
    def is_unsettled(self) -> bool:
        """Whether the model has buffers, of which no step has shown yet whether they change."""
        return bool(self._seen) and not self._has_compared_a_step

    def note_step(self) -> None:
        """Note that this rank has trained, so that it may be the source."""
        self._has_trained = self._is_worker = True

    def has_unseen_writes(self) -> bool:
        """Return whether this rank has written a supposed constant, or added or resized a buffer. Reads no values."""
        if sum(map(len, self._stores)) != self._slot_count:
            return True
        return any(
            _layout(seen.slot) != seen.layout if name in self.changing else _is_written(seen)
            for name, seen in self._seen.items()
        )

    def start(self, *, shares_changing: bool) -> None:
        """Give all ranks the same constants, and perhaps the changing buffers. Collective, at the end of a pause."""
        if not self.is_needed:
            return
        self._seen, self._rewritten = {}, set()  # what a cut or a load has changed is no change by training
        differing = self._compare()
        self._send([name for name in differing if name not in self.changing])
        if shares_changing:
            self._send(self._sent)

    def find_changes(self) -> None:
        """Find the buffers that steps have changed. Collective; waits for the device."""
        if self.is_needed:
            self._compare(after_steps=True)

    def share(self) -> None:
        """Give all ranks the source's values of the changing buffers. Collective, after a step."""
        if self.is_needed and not self._has_compared_a_step:
            self.find_changes()
        elif self.changing:
            size = self._comm.size
            own = size + 1 if self.has_unseen_writes() else (size - self._comm.rank) * self._has_trained
            vote = self._comm.start_max(own, "agree on which buffers to send").wait()
            if vote > size:
                self.find_changes()
            elif vote:
                self._source = size - vote
        self._send(self._sent)
        self._has_trained = False

    def take_from_source(self) -> None:
        """Overwrite the changing buffers with the source's. Collective, at a pause."""
        self._compare_shapes()
        self._send(self._sent)

    @contextmanager
    def following_source(self) -> Iterator[None]:
        """Hold the source's values within the block. Collective, at a pause."""
        self._compare_shapes()
        with preserve_values(self.tensors(), offload=True):
            self._send(self._sent)
            yield

    def tensors(self) -> list[Tensor]:
        """Return the buffers that are sent."""
        return [_writable(self._seen[name].slot) for name in self._sent]

    def _compare_shapes(self) -> None:
        if self.changing:  # an evaluation may have resized one, on some ranks
            self._compare()

    def _compare(self, *, after_steps: bool = False) -> list[str]:
        """Agree on the source and on what is sent. Return the supposed constants whose values differ between ranks."""
        before = self._seen
        self.look()
        changed = self._changed_since(before) if after_steps else set()
        own = {name: [seen.layout, seen.checksum] for name, seen in self._seen.items() if seen.layout}
        report = [self._has_trained, self._is_worker, sorted(self.changing | changed), own]
        have_trained, are_workers, names, buffers = zip(*self._comm.all_gather(report, "compare buffers"), strict=True)
        if any(have_trained):
            self._source, self._has_compared_a_step = have_trained.index(True), True
        self._has_trained = False
        self.changing = set().union(*names)
        if any(have_trained) and not all(are_workers):
            if not self._is_worker:
                self._adopt_layouts(buffers[self._source])
            return self._compare()
        alike = [name for name in sorted(own) if all(other.get(name, [None])[0] == own[name][0] for other in buffers)]
        self._sent = [name for name in alike if name in self.changing]
        return [name for name in alike if any(other[name] != own[name] for other in buffers)]

    def _adopt_layouts(self, source: dict[str, list[Any]]) -> None:
        """Create the buffers that the source's forward passes have created, on a rank that has made none."""
        modules, device = dict(self._model.named_modules()), model_device(self._model)
        for name in self.changing & source.keys():
            path, _, key = name.rpartition(".")
            layout = dtype, shape, is_persistent = source[name][0]
            if path in modules and _layout(BufferSlot(modules[path], key)) != layout:
                tensor = torch.zeros(shape, dtype=getattr(torch, dtype), device=device)
                modules[path].register_buffer(key, tensor, persistent=is_persistent)

    def _changed_since(self, before: dict[str, _Seen]) -> set[str]:
        """Return the buffers with other values, and those that keep being written: comparing them each time is slow."""
        written = {name for name, seen in before.items() if _is_written(seen)}
        changed, self._rewritten = written & self._rewritten, written
        for name, seen in self._seen.items():
            if seen.checksum != (before[name].checksum if name in before else None):
                changed.add(name)
        return changed

    def look(self) -> None:
        """Take the present buffers as those that later ones are compared with. Not collective."""
        if not self.is_needed:
            return
        self._stores = [module._buffers for module in self._model.modules()]  # noqa: SLF001  it has those that are None
        self._slot_count = sum(map(len, self._stores))
        self._seen = {
            name: self._see(name, slot)
            for name, slot in custom_buffers(self._model).items()
            if self._average is not None or slot.name not in RUNNING_STATISTICS
        }

    def _see(self, name: str, slot: BufferSlot) -> _Seen:
        tensor = slot.tensor
        value = None if tensor is None or name in self.changing else checksum(tensor)
        return _Seen(slot, tensor, _mark(tensor), _layout(slot), value)

    def _send(self, names: list[str]) -> None:
        statistics, others = list[Tensor](), list[Tensor]()
        for name in names:
            slot = self._seen[name].slot
            tensor = _writable(slot)
            is_statistic = slot.name in RUNNING_STATISTICS and name in self.changing and tensor.is_floating_point()
            (statistics if is_statistic else others).append(tensor)
        if statistics and self._average is not None:
            self._average(statistics)
        if others:
            _broadcast(others, self._comm, self._source)
        self._seen |= {name: self._see(name, self._seen[name].slot) for name in names if name not in self.changing}


def _layout(slot: BufferSlot) -> Layout | None:
    tensor = slot.tensor
    if tensor is None:
        return None
    is_persistent = slot.name not in slot.module._non_persistent_buffers_set  # noqa: SLF001
    return [str(tensor.dtype).removeprefix("torch."), list(tensor.shape), is_persistent]


def _mark(tensor: Tensor | None) -> tuple[int, int] | None:
    if tensor is None:
        return None
    return tensor.data_ptr(), 0 if tensor.is_inference() else tensor._version  # noqa: SLF001


def _is_written(seen: _Seen) -> bool:
    return _mark(seen.slot.tensor) != seen.mark


def _writable(slot: BufferSlot) -> Tensor:
    """Return a buffer's memory. ``.data`` has its own version counter, so a graph that saved it stays valid."""
    tensor = slot.tensor
    assert tensor is not None
    if tensor.is_inference() or 0 in tensor.stride():
        tensor = tensor.detach().clone(memory_format=torch.contiguous_format)
        setattr(slot.module, slot.name, tensor)
    return tensor.data


def _broadcast(tensors: list[Tensor], comm: Communicator, source: int) -> None:
    """Overwrite tensors of any dtypes with those of one rank, in one message. With NCCL the host does not wait."""
    device, label = tensors[0].device, "share the buffers that training changes"
    is_queued = uses_nccl(comm, device)
    sizes = [tensor.nbytes + -tensor.nbytes % _ALIGNMENT for tensor in tensors]
    message = torch.zeros(sum(sizes), dtype=torch.uint8, device=device)
    views = [
        part[: tensor.nbytes].view(tensor.dtype).view(tensor.shape)
        for part, tensor in zip(message.split(sizes), tensors, strict=True)
    ]
    if comm.rank == source:
        torch.foreach.copy_(views, tensors)
    if is_queued:
        comm.all_reduce_(message, label)  # the other ranks add zeros
    else:
        on_host = message.cpu()
        comm.broadcast_(on_host, label, source)
        message.copy_(on_host)
    if comm.rank != source:
        torch.foreach.copy_(tensors, views)
