"""The message format: a short header and a payload, in one flat buffer.

The header is ten int64: a magic number, the push-sum weight, the sender's step, the structure version, the slice, the
sender, the send time, the size in bytes, a checksum of a sample of the payload, and a checksum of the header. Only a
sample is checked, because a checksum of 40 MB takes as long as a training step of a small model. This detects messages
that were overwritten while being read, and ranks whose models differ.
"""

import math
import zlib
from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

import numpy as np
import torch

from structlearn.hpc.comm.flat_buffer import copy_all, split_like
from structlearn.hpc.runtime.errors import RunError
from structlearn.torch_utils.averaging_rules import keeping_constants
from structlearn.torch_utils.reductions import accumulation_dtype, upcast

Bytes = np.ndarray[Any, np.dtype[np.uint8]]
Payload = Literal["float32", "bfloat16", "int8", "float64", "uint8"]
SliceLayout = Sequence[tuple[int, bool]]
"""For each view of a slice: its length, and whether it is untrained."""

MAX_MESSAGE_BYTES: Final = 255 * 2**20
"""The largest payload in pinned memory, which torch rounds up to a power of two. It leaves room for the header."""

_MAGIC: Final = 0x5354_5255_4354_0002  # "STRUCT", version 2
_NUM_FIELDS: Final = 10
_CACHE_LINE_BYTES: Final = 64  # bytes of a cache line
_HEADER_BYTES: Final = 128  # so that the payload is aligned to a cache line
_NUM_SAMPLED_BYTES: Final = 256
_INT8_BLOCK: Final = 256
"""Elements that share a scale in int8 messages."""


@dataclass(frozen=True)
class MessageHeader:
    """The metadata that is sent with the weights."""

    push_sum_weight: int
    step: int
    slice: int
    sent_ns: int
    """Time of packing, on the sender's clock (time.time_ns)."""
    sender: int = 0
    """The sender's rank."""
    structure: int = 0
    """The sender's structure version: the number of times that its model had been pruned."""

    def check_structure(self, structure: int) -> None:
        """Raise RunError if the message belongs to another structure version."""
        if self.structure != structure:
            raise RunError(f"a message has structure version {self.structure}, but this rank has version {structure}")


class HostBuffer:
    """The bytes of a message, in host memory.

    Args:
        capacity: bytes of the largest payload.
        pinned: use pinned memory, for asynchronous copies to and from a CUDA device.
    """

    def __init__(self, capacity: int, *, pinned: bool = False) -> None:
        memory = _host_memory(_HEADER_BYTES + capacity, pinned=pinned)
        memory.zero_()  # touch the pages now, not during a later message
        self.payload = memory[_HEADER_BYTES:]
        self.bytes = memory.numpy()
        self._header = self.bytes[:_HEADER_BYTES].view(np.int64)

    @property
    def size(self) -> int:
        """Size in bytes of the received message, including the header, as stated in the header."""
        return int(self._header[_NUM_FIELDS - 3])

    def write_header(self, header: MessageHeader, size: int) -> None:
        """Write the header of a message of ``size`` bytes, header included."""
        fields = (
            _MAGIC,
            header.push_sum_weight,
            header.step,
            header.structure,
            header.slice,
            header.sender,
            header.sent_ns,
            size,
        )
        self._header[:] = 0
        self._header[: len(fields)] = fields
        self._header[_NUM_FIELDS - 2] = self._sample_checksum(size)
        self._header[_NUM_FIELDS - 1] = zlib.crc32(self._header[: _NUM_FIELDS - 1].tobytes())

    def read_header(self) -> MessageHeader:
        """Read and verify the header of a message that has arrived. Raises RunError."""
        magic, weight, step, structure, part, sender, sent, size, sample, check = (
            int(value) for value in self._header[:_NUM_FIELDS]
        )
        if magic != _MAGIC or check != zlib.crc32(self._header[: _NUM_FIELDS - 1].tobytes()):
            raise RunError("a message arrived with a damaged header; the network between the ranks is faulty")
        if not _HEADER_BYTES <= size <= len(self.bytes):
            raise RunError(f"a message of {size} bytes arrived where at most {len(self.bytes)} were expected")
        if sample != self._sample_checksum(size):
            raise RunError("a message arrived with a damaged payload; the network between the ranks is faulty")
        return MessageHeader(weight, step, part, sent, sender, structure)

    def _sample_checksum(self, size: int) -> int:
        words = self.bytes[_HEADER_BYTES:size]
        return zlib.crc32(words[:: max(1, len(words) // _NUM_SAMPLED_BYTES)].tobytes())


def _host_memory(size: int, *, pinned: bool) -> torch.Tensor:
    """Allocate bytes that are aligned to a cache line.

    Unlike torch, numpy asks Linux for huge pages. Another rank on the machine copies 40 MB out of these in 4.6 ms,
    against 6.6 ms with small pages (MPICH 5.0).
    """
    if pinned:
        return torch.empty(size, dtype=torch.uint8, device="cpu", pin_memory=True)
    memory = np.empty(size + _CACHE_LINE_BYTES, np.uint8)
    return torch.from_numpy(memory[-memory.ctypes.data % _CACHE_LINE_BYTES :][:size])


def message_size(payload: int) -> int:
    """Return the bytes of a message, given those of its payload."""
    return _HEADER_BYTES + payload


class Workspace:
    """Device memory that several messages use in turn, on the trainer's stream."""

    def __init__(self) -> None:
        self._tensors: dict[torch.dtype, torch.Tensor] = {}

    def get(self, numel: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """Return a flat tensor. Those of one dtype share their memory, unless a later one is larger."""
        if dtype not in self._tensors or len(self._tensors[dtype]) < numel:
            self._tensors[dtype] = torch.empty(numel, dtype=dtype, device=device)
        return self._tensors[dtype][:numel]


class Message:
    """A buffer for one message, on the sender or on the receiver.

    On CUDA the weights are packed on the device, and copied to pinned memory on a side stream.

    Args:
        slices: the views of every slice (see ``slice_views``), on one device.
        payload: the dtype in which the values are sent.
        untrained: the views that may be constants, which :meth:`mix` preserves. In an int8 message they are appended as
            float32: a mask would distort its neighbors' scale, and a quantized table would not be recognized.
        workspace: if given, the message has no pinned memory and no device memory of its own. The trainer then waits
            for its copies to and from a CUDA device.
    """

    def __init__(
        self,
        slices: Sequence[Sequence[torch.Tensor]],
        payload: Payload,
        untrained: Container[torch.Tensor] = frozenset(),
        workspace: Workspace | None = None,
    ) -> None:
        self._device = next(view.device for part in slices for view in part)  # a slice may be empty
        self._workspace = workspace
        overlaps = self._device.type == "cuda" and workspace is None
        self._quantized, self._dtype = payload == "int8", getattr(torch, payload)
        layouts = _slice_layouts(slices, untrained)
        if self._quantized:
            size = _max_blocks(layouts) * (4 + _INT8_BLOCK) + 4 * max(
                _count_elements(each, untrained=True) for each in layouts
            )
        else:
            size = max(sum(view.numel() for view in part) for part in slices) * self._dtype.itemsize
        self.host_buffer = HostBuffer(size, pinned=overlaps)
        self._host = self.host_buffer.payload
        self._staging = self._device_memory(size, torch.uint8) if _needs_staging(self._device) else self._host
        self._stream = torch.cuda.Stream(self._device) if overlaps else None
        self._event = torch.cuda.Event() if overlaps else None
        if self._stream is not None:
            # The allocator orders the users of this memory only on the trainer's stream: kernels of its previous owner
            # may still be queued there, and the next owner must not get it during a copy.
            self._stream.wait_stream(torch.cuda.current_stream(self._device))
            self._staging.record_stream(self._stream)
        self._pending_header: MessageHeader | None = None
        self._device_copy_started = False
        self.arrived_ns = 0
        """Time at which a received message was complete, on this rank's clock."""
        self.set_slices(slices, untrained)

    def _device_memory(self, numel: int, dtype: torch.dtype) -> torch.Tensor:
        return (self._workspace or Workspace()).get(numel, dtype, self._device)

    def set_slices(
        self, slices: Sequence[Sequence[torch.Tensor]], untrained: Container[torch.Tensor] = frozenset()
    ) -> None:
        """Switch to other slices. None may be longer than the longest so far.

        A message that was received before stays readable through :meth:`received_flat`.
        """
        self._slices = slices
        self.layouts = _slice_layouts(slices, untrained)
        """The layout of each slice."""
        if self._quantized:  # packed and unpacked as float32, in a separate buffer
            self._numels = [_count_elements(each, untrained=False) for each in self.layouts]
            blocks = _max_blocks(self.layouts)
            self._flat = self._device_memory(blocks * _INT8_BLOCK, torch.float32)
            self._scales, self._int8 = self._int8_views(blocks)
            self._views = [_interleave_views(self._flat, self._float32_tail(blocks), each) for each in self.layouts]
        else:
            self._numels = [sum(view.numel() for view in part) for part in slices]
            self._flat = self._staging[: max(self._numels) * self._dtype.itemsize].view(self._dtype)
            self._views = [
                split_like(self._flat[:numel], part) for numel, part in zip(self._numels, slices, strict=True)
            ]

    @property
    def bytes(self) -> Bytes:
        """All bytes of the message, as MPI sees them."""
        return self.host_buffer.bytes

    def size(self, part: int) -> int:
        """Return the bytes of the message that carries a slice."""
        if self._quantized:  # scales and values are stored separately, so all slices send all blocks
            exact = 4 * _count_elements(self.layouts[part], untrained=True)
            return message_size(self._scales.nbytes + self._int8.numel() + exact)
        return message_size(self._numels[part] * self._flat.element_size())

    def pack(self, header: MessageHeader, base: torch.Tensor | None = None) -> None:
        """Copy a slice of the weights into the buffer. On CUDA this only queues the copy; see :meth:`ready`.

        Args:
            header: the header, which selects the slice.
            base: a flat tensor. The leading weights are sent as differences from it, and it is then set to those
                weights.
        """
        copy_all(self._views[header.slice], self._slices[header.slice])
        if base is not None:
            base.add_(self._flat[: len(base)].sub_(base))
        if self._quantized:
            self._flat[self._numels[header.slice] :].zero_()  # stale values would coarsen the last block
            self._quantize()
        self._pending_header = header
        if self._stream is not None and self._event is not None:
            self._stream.wait_stream(torch.cuda.current_stream(self._device))
            with torch.cuda.stream(self._stream):
                self._host.copy_(self._staging, non_blocking=True)
                self._event.record(self._stream)
        elif self._staging is not self._host:
            length = self.size(header.slice) - _HEADER_BYTES
            self._host[:length].copy_(self._staging[:length])

    def ready(self) -> bool:
        """Return whether the message is in host memory. If so, its header is complete and it can be sent."""
        if self._event is not None and not self._event.query():
            return False
        if (header := self._pending_header) is not None:
            self.host_buffer.write_header(header, self.size(header.slice))
            self._pending_header = None
        return True

    def read_header(self) -> MessageHeader:
        """Read and verify the header of a message that has arrived. Raises RunError."""
        return self.host_buffer.read_header()

    def received_views(self, part: int) -> list[torch.Tensor]:
        """Return the received values on the model's device, as views that match the slice's.

        They are valid until the next message is packed or received.
        """
        self._wait_for_device_copy()
        if self._quantized:
            torch.mul(self._int8, self._scales[:, None], out=self._flat.view(-1, _INT8_BLOCK))
        return self._views[part]

    def received_flat(self, layout: SliceLayout = ()) -> torch.Tensor:
        """Return all received values as a flat tensor, whichever slice they belong to. It may end with padding.

        Args:
            layout: the layout of the sender's slice, if it has untrained views.
        """
        self._wait_for_device_copy()
        length = self.host_buffer.size - _HEADER_BYTES
        if not self._quantized:
            return self._staging[:length].view(self._dtype)
        blocks = (length - 4 * _count_elements(layout, untrained=True)) // (4 + _INT8_BLOCK)
        scales, int8 = self._int8_views(blocks)
        rounded = (int8 * scales[:, None]).flatten()
        return torch.cat(_interleave_views(rounded, self._float32_tail(blocks), layout)) if layout else rounded

    def mix(self, part: int, fraction: float) -> None:
        """Move the weights towards the message's: ``w <- (1 - fraction) w + fraction w_s``."""
        local, incoming = list(self._slices[part]), self.received_views(part)
        if not local:  # torch rejects empty lists
            return
        kept = [index for index, (_, untrained) in enumerate(self.layouts[part]) if untrained]
        with torch.no_grad(), keeping_constants([local[index] for index in kept], [incoming[index] for index in kept]):
            if all(view.dtype == self._flat.dtype for view in local):
                torch.foreach.lerp_(local, incoming, fraction)
            elif any(view.element_size() < 4 for view in local):  # rounded once, not twice
                for view, received in zip(local, incoming, strict=True):
                    view.copy_(upcast(view).lerp(received.to(accumulation_dtype(view)), fraction))
            else:
                torch.foreach.mul_(local, 1.0 - fraction)
                torch.foreach.add_(local, incoming, alpha=fraction)

    def is_reusable(self) -> bool:
        """Return whether the device has finished reading the message, so that the buffer can receive another."""
        return self._event is None or bool(self._event.query())

    def mark_consumed(self) -> None:
        """Record a CUDA event that marks when the device has finished reading the message."""
        if self._event is not None:
            self._event.record()

    def _quantize(self) -> None:
        blocks = self._flat.view(-1, _INT8_BLOCK)
        scales = blocks.abs().amax(1).div_(127).clamp_(min=torch.finfo(torch.float32).tiny)
        self._scales.copy_(scales)
        self._int8.copy_((blocks / scales[:, None]).round_())

    def start_device_copy(self) -> None:
        """Start copying the received bytes to the model's device, on the side stream."""
        if self._stream is not None and self._event is not None:
            length = self.host_buffer.size - _HEADER_BYTES
            with torch.cuda.stream(self._stream):
                self._staging[:length].copy_(self._host[:length], non_blocking=True)
                self._event.record(self._stream)
            self._device_copy_started = True

    def _wait_for_device_copy(self) -> None:
        """Make later kernels wait for the received bytes."""
        if not self._device_copy_started:
            self.start_device_copy()
        if self._event is not None:
            self._event.wait()
        elif self._staging is not self._host:
            length = self.host_buffer.size - _HEADER_BYTES
            self._staging[:length].copy_(self._host[:length])
        self._device_copy_started = False

    def _int8_views(self, blocks: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Return (scales [blocks], int8 values [blocks, block size]) of a message with that many blocks."""
        int8 = self._staging[4 * blocks : (4 + _INT8_BLOCK) * blocks]
        return self._staging[: 4 * blocks].view(torch.float32), int8.view(torch.int8).view(blocks, _INT8_BLOCK)

    def _float32_tail(self, blocks: int) -> torch.Tensor:
        """Return the float32 values that follow that many blocks."""
        return self._staging[(4 + _INT8_BLOCK) * blocks :].view(torch.float32)


def _needs_staging(device: torch.device) -> bool:
    return device.type != "cpu"


def _count_elements(layout: SliceLayout, *, untrained: bool) -> int:
    return sum(length for length, kind in layout if kind == untrained)


def _max_blocks(layouts: Sequence[SliceLayout]) -> int:
    return math.ceil(max(_count_elements(each, untrained=False) for each in layouts) / _INT8_BLOCK)


def _slice_layouts(slices: Sequence[Sequence[torch.Tensor]], untrained: Container[torch.Tensor]) -> list[SliceLayout]:
    return [[(view.numel(), view in untrained) for view in part] for part in slices]


def _interleave_views(trained: torch.Tensor, untrained: torch.Tensor, layout: SliceLayout) -> list[torch.Tensor]:
    """Return the views of a slice whose elements are stored in two flat tensors."""
    rest, views = {False: trained, True: untrained}, []
    for length, kind in layout:
        views.append(rest[kind][:length])
        rest[kind] = rest[kind][length:]
    return views
