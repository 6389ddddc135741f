"""Lossy codecs for blocks of numbers. They run on any device, and wait for it only to copy their tables once."""

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import Final, NamedTuple

import torch
from torch import Tensor

from structlearn.arguments.method_defaults import CODEC_BLOCK, CODEC_BLOCK_BYTES

SIGN_SCALE: Final = math.pi / 2
"""The magnitude of a decoded sign, over the mean magnitude of its block.

With pi / 2, normally distributed numbers arrive at their full length, and the error is orthogonal to them. The factor 1
has the smallest error, but delivers only 64 % at once, and the delay slows learning. Any factor below 2 leaves an error
that is shorter than the block, which is what error feedback needs.
"""
_CODES_PER_OCTAVE: Final = 4
_CODE_OF_ONE: Final = 214  # so that scales from 1e-16 to 1,024 have a code
_NAN_CODE: Final = 255
_GATHER_BITS: Final = 0x0102_0408_1020_4080  # as a factor, it moves bit 0 of each of 8 bytes into the highest byte
_INTEGERS: Final = {2: torch.int16, 4: torch.int32, 8: torch.int64}
_INT4_STEP_BITS: Final = 21  # so that seven steps are exact in the 24 bits of a float32
_INT4_ROUNDER: Final = 128 + 8  # as a summand in bfloat16, it leaves a rounded number plus 8 in the lowest bits


@dataclass(frozen=True)
class Decoded:
    """Decoded blocks: `values`, times a scale for each block if there are `scales`.

    The operator that uses the values applies their scale, which saves a pass. As they come from a codec, these products
    are exact. So an anchor gets the same bits whether or not a device fuses them with the addition.
    """

    values: Tensor
    scales: Tensor | None = None

    def dense(self) -> Tensor:
        """Return the numbers. Without scales, that is `values` itself."""
        return self.values if self.scales is None else self.values * self.scales

    def divided(self, divisor: int, dtype: torch.dtype) -> Decoded:
        """Return the numbers over a divisor, for sums in `dtype`. This uses up the values."""
        if self.scales is None:
            return Decoded(self.values.div_(divisor).to(dtype))
        return Decoded(self.values, (self.scales / divisor).to(dtype))

    def multiply(self, factor: float, *, out: Tensor) -> Tensor:
        """Return the numbers times a factor."""
        return torch.mul(self.values, factor if self.scales is None else self.scales * factor, out=out)

    def add_to_(self, blocks: Tensor, factor: float = 1) -> Tensor:
        """Add the numbers, times a factor, to blocks."""
        if self.scales is None:
            return blocks.add_(self.values, alpha=factor) if abs(factor) == 1 else blocks.add_(self.values * factor)
        return blocks.addcmul_(self.scales, self.values, value=factor)  # with a sign last, the product is exact

    def subtract_from(self, blocks: Tensor) -> Tensor:
        """Return blocks minus the numbers."""
        if self.scales is None:
            return blocks - self.values
        return torch.addcmul(blocks, self.values, self.scales, value=-1)


class Codec(ABC):
    """Encodes each block of CODEC_BLOCK numbers on its own, as a row of bytes. A non-finite number stays non-finite.

    Decoding is exact arithmetic or a single product, so all ranks get the same bits.
    """

    name: str
    overshoot = 1.0
    """The largest ratio of a decoded block's length to the original's, apart from rounding."""

    @property
    def block_bytes(self) -> int:
        """The bytes of an encoded block."""
        return CODEC_BLOCK_BYTES[self.name]

    @abstractmethod
    def encode_into(self, blocks: Tensor, rows: Tensor) -> None:
        """Write the bytes, (n, block_bytes), of floats of the shape (n, CODEC_BLOCK)."""

    @abstractmethod
    def unpack(self, rows: Tensor) -> Decoded:
        """Return the float32 numbers of encoded blocks, in new memory."""

    def encode(self, blocks: Tensor) -> Tensor:
        """Return the bytes of :meth:`encode_into`."""
        rows = blocks.new_empty((len(blocks), self.block_bytes), dtype=torch.uint8)
        self.encode_into(blocks, rows)
        return rows

    def decode(self, rows: Tensor) -> Tensor:
        """Return the numbers of :meth:`unpack` as one tensor, (n, CODEC_BLOCK)."""
        return self.unpack(rows).dense()

    def encode_with_feedback_(self, blocks: Tensor, rows: Tensor) -> None:
        """Encode blocks into rows, and leave in them what the bytes miss."""
        self.encode_into(blocks, rows)
        self.unpack(rows).add_to_(blocks, -1)


class Bfloat16Codec(Codec):
    """Rounds to bfloat16."""

    name = "bf16"

    def encode_into(self, blocks: Tensor, rows: Tensor) -> None:
        """Write the bytes of the rounded numbers."""
        rows.view(torch.bfloat16).copy_(blocks)

    def unpack(self, rows: Tensor) -> Decoded:
        """Return the rounded numbers."""
        return Decoded(rows.view(torch.bfloat16).float())


class Int8Codec(Codec):
    """Rounds to 255 even steps between the largest magnitude of a block and its negative."""

    name = "int8"

    def encode_into(self, blocks: Tensor, rows: Tensor) -> None:
        """Write the step as float32, followed by the multiples of it."""
        step = _largest_magnitudes(blocks).div_(127).clamp_(min=torch.finfo(torch.float32).tiny)
        rows[:, :4] = step.view(torch.uint8)
        rows[:, 4:].view(torch.int8).copy_(blocks.div(step).round_())

    def unpack(self, rows: Tensor) -> Decoded:
        """Return the multiples times their step. These products are not exact, so they are rounded at once."""
        return Decoded(rows[:, 4:].view(torch.int8) * rows[:, :4].view(torch.float32))


class Int4Codec(Codec):
    """Rounds to 15 even steps around zero. One byte gives the size of a block's step, as it does for signs."""

    name = "int4"

    def encode_into(self, blocks: Tensor, rows: Tensor) -> None:
        """Write the logarithm of the step, followed by its multiples. A byte has one from each half of the block."""
        tables, largest = codec_tables(blocks.device), _largest_magnitudes(blocks)
        rows[:, :1] = codes = tables.int4.codes_of(largest)
        steps = tables.int4.scales_of(codes).maximum(largest.div_(7))  # a block beyond the largest step is scaled down
        rounded = torch.addcdiv(tables.int4_rounders, blocks, steps, out=torch.empty_like(blocks, dtype=torch.bfloat16))
        low, high = rounded.view(torch.int16).chunk(2, 1)
        torch.add(low, high, alpha=16, out=rows[:, 1:]).bitwise_xor_(0x88)  # which subtracts 8 from both

    def unpack(self, rows: Tensor) -> Decoded:
        """Return 16 times the multiples and a sixteenth of their step. That is exact, and spares two shifts."""
        pairs = rows[:, 1:].view(torch.int8)
        multiples = pairs.new_empty((len(rows), CODEC_BLOCK))
        low, high = multiples.chunk(2, 1)
        torch.mul(pairs, 16, out=low)
        torch.bitwise_and(pairs, -16, out=high)
        steps = codec_tables(rows.device).int4.scales_of(rows[:, :1]).div_(16)
        if rows.is_cpu:  # there, each operator would convert the multiples anew
            return Decoded(multiples.float().mul_(steps))
        return Decoded(multiples, steps)


class SignCodec(Codec):
    """Keeps one bit of each number, and one byte for the magnitude of the block (after Karimireddy et al. 2019)."""

    name = "sign"
    overshoot = SIGN_SCALE

    def encode_into(self, blocks: Tensor, rows: Tensor) -> None:
        """Write the logarithm of the magnitude, followed by the signs. Code 0 stands for a block of zeros."""
        dtype = torch.promote_types(blocks.dtype, torch.float32)
        sums = torch.linalg.vector_norm(blocks, 1, 1, keepdim=True, dtype=dtype)
        rows[:, :1] = codec_tables(blocks.device).sign.codes_of(sums.float())
        is_negative = blocks.view(_INTEGERS[blocks.itemsize]).signbit()  # on a CPU, twice as fast as for floats
        rows[:, 1:] = is_negative.view(torch.int64).mul_(_GATHER_BITS).view(torch.uint8)[:, 7::8]

    def unpack(self, rows: Tensor) -> Decoded:
        """Return the signs and their magnitude."""
        tables, indices = codec_tables(rows.device), rows.int()
        signs = tables.signs_of_bytes.index_select(0, indices.flatten()).view_as(indices)[:, 1:].view(torch.int8)
        if rows.is_cpu:  # there, each operator would convert the signs anew
            signs = signs.float()
        return Decoded(signs, tables.sign.scales_of(indices[:, :1]))


def _largest_magnitudes(blocks: Tensor) -> Tensor:
    if blocks.is_cpu:  # there, the norm is slower than two passes
        return blocks.abs().amax(1, keepdim=True).float()
    largest: Tensor = torch.linalg.vector_norm(blocks, math.inf, 1, keepdim=True)
    return largest.float()


class ScaleTable(NamedTuple):
    """The scales that one byte can stand for. Unlike a logarithm, a search in a table is the same on all devices."""

    scales: Tensor
    """The scale of each of the 256 codes. The last is NaN."""
    limits: Tensor
    """For each other code, the largest norm of a block that gets it."""

    @classmethod
    def build(cls, scales: list[float], limits: list[float], device: torch.device) -> ScaleTable:
        """Return the table of 255 finite scales, given the limits between them."""
        columns = [*scales, math.nan], [*limits, torch.finfo(torch.float32).max]
        return cls(*(_codec_table(column, torch.float32, device) for column in columns))

    def codes_of(self, norms: Tensor) -> Tensor:
        """Return the codes of blocks, given their norms. torch sorts NaN above all limits."""
        return torch.bucketize(norms, self.limits, out_int32=True)

    def scales_of(self, codes: Tensor) -> Tensor:
        """Return the scales of codes, both (n, 1)."""
        return self.scales.index_select(0, codes[:, 0].int())[:, None]


def _codec_table(values: Sequence[float], dtype: torch.dtype, device: torch.device) -> Tensor:
    return torch.tensor(values, dtype=dtype, device="cpu").to(device)


def _scale_of(code: float) -> float:
    return float(2 ** ((code - _CODE_OF_ONE) / _CODES_PER_OCTAVE))


def _largest_logarithm(code: int) -> float:
    """Return the largest logarithm that gets a code.

    The code is `round(4 * log2(scale) + 214)` in float32, where a value within rounding of a half is a tie, and goes to
    the even code. With exact halves as limits, one block in 100,000 would differ, and a stored run would end elsewhere.
    """
    middle = code + 0.5
    margin = (math.ulp(middle) + math.ulp(middle - _CODE_OF_ONE)) * 2**28  # half a float32 ulp of each
    return middle - margin if code % 2 else middle + margin


def _sign_scales(device: torch.device) -> ScaleTable:
    """Return the table of signs. A block gets the nearest scale, by the sum of its magnitudes."""
    scales = [0.0, *map(_scale_of, range(1, _NAN_CODE))]
    limits = [_scale_of(_largest_logarithm(code)) * CODEC_BLOCK / SIGN_SCALE for code in range(_NAN_CODE - 1)]
    return ScaleTable.build(scales, limits, device)


def _int4_scales(device: torch.device) -> ScaleTable:
    """Return the table of 4 bits. A block gets the least step above zero of which seven reach its largest magnitude."""
    steps = []
    for code in range(1, _NAN_CODE):
        mantissa, exponent = math.frexp(_scale_of(code))
        steps.append(math.ldexp(round(mantissa * 2**_INT4_STEP_BITS), exponent - _INT4_STEP_BITS))
    return ScaleTable.build([0.0, *steps], [-math.inf, *(7 * step for step in steps[:-1])], device)


class CodecTables(NamedTuple):
    """The constants of the codecs, on one device."""

    sign: ScaleTable
    signs_of_bytes: Tensor
    """The eight signs of each byte, as the eight int8 in an int64."""
    int4: ScaleTable
    int4_rounders: Tensor
    """A whole row, because a CPU vectorizes addcdiv only if at most one argument is constant along it."""


@cache
def codec_tables(device: torch.device) -> CodecTables:
    """Return the tables of a device. The first call copies them there."""
    signs = [-1 if byte >> bit & 1 else 1 for byte in range(256) for bit in range(8)]
    return CodecTables(
        sign=_sign_scales(device),
        signs_of_bytes=_codec_table(signs, torch.int8, device).view(torch.int64),
        int4=_int4_scales(device),
        int4_rounders=_codec_table([_INT4_ROUNDER] * CODEC_BLOCK, torch.float32, device),
    )


CODECS: Final = {codec.name: codec for codec in (Bfloat16Codec(), Int8Codec(), Int4Codec(), SignCodec())}
"""The codecs, by their value of ``exchange.compress``."""
