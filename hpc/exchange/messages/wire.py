"""The format of a message: a short header and numbers, in one flat buffer.

The header is ten int64: a mark of the format, the mass, the sender's step, the version of the network's structure, the
slice, the sender, the time of sending, the number of bytes, a checksum of a sample of the payload, and one of the
header itself. Only a sample is checked, because a checksum of forty megabytes takes as long as a training step of a
small network. This detects messages that were overwritten while they were read, and ranks whose networks differ.
"""

import math
import time
import zlib
from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

import numpy as np
import torch

from structlearn.hpc.comm.flat import copy_all
from structlearn.hpc.errors import RunError
from structlearn.structure.averaging import keeping_constants
from structlearn.structure.wide import wide, wide_type

Bytes = np.ndarray[Any, np.dtype[np.uint8]]
Payload = Literal["float32", "bfloat16", "int8", "float64"]
Layout = Sequence[tuple[int, bool]]
"""For each view of a slice: its length, and whether it is untrained."""

_MARK: Final = 0x5354_5255_4354_0002  # "STRUCT", version 2
_FIELDS: Final = 10
_LINE: Final = 64  # bytes of a cache line
_HEADER: Final = 128  # the numbers after it start at a cache line
_SAMPLED: Final = 256
_BLOCK: Final = 256
"""Numbers that share a scale in int8 messages."""


@dataclass(frozen=True)
class Letter:
    """The header of a message: what is sent with the weights."""

    mass: int
    step: int
    slice: int
    sent_ns: int
    """Time of packing, on the sender's clock (time.time_ns)."""
    sender: int = 0
    """The sender's rank."""
    structure: int = 0
    """Version of the network that the weights belong to: the number of times that it had been cut."""

    def check(self, structure: int) -> None:
        """Raise RunError if the weights belong to another version of the network than this."""
        if self.structure != structure:
            raise RunError(f"a message is of structure {self.structure}, but this rank holds {structure}")


class Envelope:
    """The bytes of a message, in host memory.

    Args:
        room: bytes of the longest payload.
        pinned: use pinned memory, which a CUDA device reads and writes by itself.
    """

    def __init__(self, room: int, *, pinned: bool = False) -> None:
        whole = _host_memory(_HEADER + room, pinned=pinned)
        whole.zero_()  # takes the memory now, not when some later message needs it
        self.payload = whole[_HEADER:]
        self.bytes = whole.numpy()
        self._header = self.bytes[:_HEADER].view(np.int64)

    @property
    def size(self) -> int:
        """Bytes of the message that has arrived, header included, as the header says."""
        return int(self._header[_FIELDS - 3])

    def seal(self, letter: Letter, size: int) -> None:
        """Write the header of a message of ``size`` bytes, header included."""
        fields = (_MARK, letter.mass, letter.step, letter.structure, letter.slice, letter.sender, letter.sent_ns, size)
        self._header[:] = 0
        self._header[: len(fields)] = fields
        self._header[_FIELDS - 2] = self._sample(size)
        self._header[_FIELDS - 1] = zlib.crc32(self._header[: _FIELDS - 1].tobytes())

    def open(self) -> Letter:
        """Read and verify the header of a message that has arrived. Raises RunError."""
        mark, mass, step, structure, part, sender, sent, size, sample, check = (
            int(value) for value in self._header[:_FIELDS]
        )
        if mark != _MARK or check != zlib.crc32(self._header[: _FIELDS - 1].tobytes()):
            raise RunError("a message arrived with a damaged header; the network between the ranks is faulty")
        if not _HEADER <= size <= len(self.bytes):
            raise RunError(f"a message of {size} bytes arrived where at most {len(self.bytes)} were expected")
        if sample != self._sample(size):
            raise RunError("a message arrived with a damaged payload; the network between the ranks is faulty")
        return Letter(mass, step, part, sent, sender, structure)

    def _sample(self, size: int) -> int:
        words = self.bytes[_HEADER:size]
        return zlib.crc32(words[:: max(1, len(words) // _SAMPLED)].tobytes())


def _host_memory(size: int, *, pinned: bool) -> torch.Tensor:
    """Return bytes that start at a cache line.

    Unlike torch, numpy asks Linux for huge pages. Another rank of the machine copies 40 MB out of these in 4.6 ms, and
    out of small ones in 6.6 (MPICH 5.0).
    """
    if pinned:
        return torch.empty(size, dtype=torch.uint8, pin_memory=True)
    memory = np.empty(size + _LINE, np.uint8)
    return torch.from_numpy(memory[-memory.ctypes.data % _LINE :][:size])


def message_size(payload: int) -> int:
    """Return the bytes of a message, given those of its payload."""
    return _HEADER + payload


class Message:
    """A buffer that holds one message, at the sender or at the receiver.

    On a CUDA device the weights are gathered on the device and copied to pinned memory on a separate stream.

    Args:
        slices: the views of every slice (see ``slices_of``), on one device.
        payload: the type in which the numbers are sent.
        untrained: the views that may be constants. :meth:`mix` keeps those. In an int8 message they follow the others
            as float32: a mask would take the scale of its neighbours, and a table would not be recognized.
    """

    def __init__(
        self,
        slices: Sequence[Sequence[torch.Tensor]],
        payload: Payload,
        untrained: Container[torch.Tensor] = frozenset(),
    ) -> None:
        self._device = next(view.device for part in slices for view in part)  # a slice may be empty
        cuda = self._device.type == "cuda"
        self._quantised, self._dtype = payload == "int8", getattr(torch, payload)
        layouts = _layouts(slices, untrained)
        if self._quantised:
            size = _most_blocks(layouts) * (4 + _BLOCK) + 4 * max(_count(each, untrained=True) for each in layouts)
        else:
            size = max(sum(view.numel() for view in part) for part in slices) * self._dtype.itemsize
        self.envelope = Envelope(size, pinned=cuda)
        self._host = self.envelope.payload
        self._staging = torch.empty_like(self._host, device=self._device) if cuda else self._host
        self._stream = torch.cuda.Stream(self._device) if cuda else None
        self._event = torch.cuda.Event() if cuda else None
        self._letter: Letter | None = None
        self._landed = False
        self.arrived_ns = 0
        """Time at which a received message was complete, on this rank's clock."""
        self.fit(slices, untrained)

    def fit(self, slices: Sequence[Sequence[torch.Tensor]], untrained: Container[torch.Tensor] = frozenset()) -> None:
        """Hold messages of these slices from now on. None may be longer than the longest so far.

        A message of other slices that arrived before stays there for :meth:`numbers`.
        """
        self._slices = slices
        self.layouts = _layouts(slices, untrained)
        """The layout of each slice."""
        if self._quantised:  # gathered and scattered as float32, in a buffer beside the message
            self._numbers = [_count(each, untrained=False) for each in self.layouts]
            blocks = _most_blocks(self.layouts)
            self._plain = torch.zeros(blocks * _BLOCK, device=self._device)
            self._scales, self._small = self._blocks(blocks)
            self._views = [_interleave(self._plain, self._after(blocks), each) for each in self.layouts]
        else:
            self._numbers = [sum(view.numel() for view in part) for part in slices]
            self._plain = self._staging[: max(self._numbers) * self._dtype.itemsize].view(self._dtype)
            self._views = [_split(self._plain, part) for part in slices]

    @property
    def bytes(self) -> Bytes:
        """All bytes of the message, as MPI sees them."""
        return self.envelope.bytes

    def size(self, part: int) -> int:
        """Return the bytes of the message that carries a slice."""
        if self._quantised:  # scales and numbers lie apart: as many blocks for all slices
            exact = 4 * _count(self.layouts[part], untrained=True)
            return message_size(self._scales.nbytes + self._small.numel() + exact)
        return message_size(self._numbers[part] * self._plain.element_size())

    def pack(self, letter: Letter, base: torch.Tensor | None = None) -> None:
        """Copy a slice of the weights in. On a CUDA device this only queues the copy; see :meth:`ready`.

        Args:
            letter: the header; it says which slice.
            base: flat numbers. The first of the weights are sent as differences from these, which then become equal to
                them.
        """
        copy_all(self._views[letter.slice], self._slices[letter.slice])
        if base is not None:
            base.add_(self._plain[: len(base)].sub_(base))
        if self._quantised:
            self._plain[self._numbers[letter.slice] :].zero_()  # a longer slice's rest would coarsen the last block
            self._quantise()
        self._letter = letter
        if self._stream is not None and self._event is not None:
            self._stream.wait_stream(torch.cuda.current_stream(self._device))
            with torch.cuda.stream(self._stream):
                self._host.copy_(self._staging, non_blocking=True)
                self._event.record(self._stream)

    def ready(self) -> bool:
        """Return whether the message is in host memory. If so, its header is complete and it can be sent."""
        if self._event is not None and not self._event.query():
            return False
        if (letter := self._letter) is not None:
            self.envelope.seal(letter, self.size(letter.slice))
            self._letter = None
        return True

    def open(self) -> Letter:
        """Read and verify the header of a message that has arrived. Raises RunError."""
        return self.envelope.open()

    def take(self, part: int) -> list[torch.Tensor]:
        """Return the received numbers on the device of the weights, as views in the shapes of the slice's.

        They are valid until the next message is packed, or arrives.
        """
        self._bring()
        if self._quantised:
            torch.mul(self._small, self._scales[:, None], out=self._plain.view(-1, _BLOCK))
        return self._views[part]

    def numbers(self, layout: Layout = ()) -> torch.Tensor:
        """Return all received numbers, flat, whatever slices they belong to. There may be padding at the end.

        Args:
            layout: that of the sender's slice, if it has untrained views.
        """
        self._bring()
        length = self.envelope.size - _HEADER
        if not self._quantised:
            return self._staging[:length].view(self._dtype)
        blocks = (length - 4 * _count(layout, untrained=True)) // (4 + _BLOCK)
        scales, small = self._blocks(blocks)
        rounded = (small * scales[:, None]).flatten()
        return torch.cat(_interleave(rounded, self._after(blocks), layout)) if layout else rounded

    def mix(self, part: int, share: float) -> None:
        """Move the weights towards the message's: ``w <- (1 - share) w + share w_s``."""
        own, came = list(self._slices[part]), self.take(part)
        if not own:  # torch refuses to mix nothing
            return
        kept = [index for index, (_, untrained) in enumerate(self.layouts[part]) if untrained]
        with torch.no_grad(), keeping_constants([own[index] for index in kept], [came[index] for index in kept]):
            if all(view.dtype == self._plain.dtype for view in own):
                torch._foreach_lerp_(own, came, share)
            elif any(view.element_size() < 4 for view in own):  # rounded once, not twice
                for view, received in zip(own, came, strict=True):
                    view.copy_(wide(view).lerp(received.to(wide_type(view)), share))
            else:
                torch._foreach_mul_(own, 1.0 - share)
                torch._foreach_add_(own, came, alpha=share)

    def reusable(self) -> bool:
        """Return whether the device has read the whole message. Then another one may arrive here."""
        return self._event is None or bool(self._event.query())

    def hand_over(self) -> None:
        """Record an event on the device: once it has passed, the message has been read."""
        if self._event is not None:
            self._event.record()

    def _quantise(self) -> None:
        blocks = self._plain.view(-1, _BLOCK)
        scales = blocks.abs().amax(1).div_(127).clamp_(min=torch.finfo(torch.float32).tiny)
        self._scales.copy_(scales)
        self._small.copy_((blocks / scales[:, None]).round_())

    def land(self) -> None:
        """Start to copy the bytes that have come to the device of the weights, beside the kernels of the steps."""
        if self._stream is not None and self._event is not None:
            length = self.envelope.size - _HEADER
            with torch.cuda.stream(self._stream):
                self._staging[:length].copy_(self._host[:length], non_blocking=True)
                self._event.record(self._stream)
            self._landed = True

    def _bring(self) -> None:
        """Let the kernels that follow wait for the received bytes."""
        if not self._landed:
            self.land()
        if self._event is not None:
            self._event.wait()
        self._landed = False

    def _blocks(self, blocks: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Return (scales [blocks], numbers [blocks, _BLOCK]) of a message with so many blocks."""
        small = self._staging[4 * blocks : (4 + _BLOCK) * blocks]
        return self._staging[: 4 * blocks].view(torch.float32), small.view(torch.int8).view(blocks, _BLOCK)

    def _after(self, blocks: int) -> torch.Tensor:
        """Return the float32 numbers that follow so many blocks."""
        return self._staging[(4 + _BLOCK) * blocks :].view(torch.float32)


def _count(layout: Layout, *, untrained: bool) -> int:
    return sum(length for length, kind in layout if kind == untrained)


def _most_blocks(layouts: Sequence[Layout]) -> int:
    return math.ceil(max(_count(each, untrained=False) for each in layouts) / _BLOCK)


def _layouts(slices: Sequence[Sequence[torch.Tensor]], untrained: Container[torch.Tensor]) -> list[Layout]:
    return [[(view.numel(), view in untrained) for view in part] for part in slices]


def _interleave(trained: torch.Tensor, untrained: torch.Tensor, layout: Layout) -> list[torch.Tensor]:
    """Return the views of a slice, whose numbers lie in two flat tensors."""
    rest, views = {False: trained, True: untrained}, []
    for length, kind in layout:
        views.append(rest[kind][:length])
        rest[kind] = rest[kind][length:]
    return views


def now_ns() -> int:
    """Return the time that goes into a header."""
    return time.time_ns()


def _split(flat: torch.Tensor, like: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    used = flat[: sum(view.numel() for view in like)]
    return list(used.split([view.numel() for view in like]))
