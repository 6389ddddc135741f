"""Lossy codecs for blocks of numbers. They run on any device, and never wait for it."""

import math
from abc import ABC, abstractmethod
from functools import cache
from typing import Final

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
    def encode(self, blocks: Tensor) -> Tensor:
        """Return the bytes, (n, block_bytes), of floats of the shape (n, CODEC_BLOCK)."""

    @abstractmethod
    def decode(self, rows: Tensor) -> Tensor:
        """Return a new float32 tensor, (n, CODEC_BLOCK), from the contiguous result of :meth:`encode`."""

    def encode_with_feedback_(self, blocks: Tensor) -> Tensor:
        """Encode blocks, and leave in them what the bytes miss."""
        rows = self.encode(blocks)
        blocks.sub_(self.decode(rows))
        return rows


class Bfloat16Codec(Codec):
    """Rounds to bfloat16."""

    name = "bf16"

    def encode(self, blocks: Tensor) -> Tensor:
        """Return the bytes of the rounded numbers."""
        return blocks.to(torch.bfloat16).view(torch.uint8)

    def decode(self, rows: Tensor) -> Tensor:
        """Return the rounded numbers."""
        return rows.view(torch.bfloat16).float()


class Int8Codec(Codec):
    """Rounds to 255 even steps between the largest magnitude of a block and its negative."""

    name = "int8"

    def encode(self, blocks: Tensor) -> Tensor:
        """Return the step as float32, followed by the multiples of it."""
        step = blocks.abs().amax(1, keepdim=True).float().div_(127).clamp_(min=torch.finfo(torch.float32).tiny)
        multiples = blocks.div(step).round_().to(torch.int8)
        return torch.cat([step.view(torch.uint8), multiples.view(torch.uint8)], 1)

    def decode(self, rows: Tensor) -> Tensor:
        """Return the multiples times their step."""
        return rows[:, 4:].view(torch.int8).float().mul_(rows[:, :4].view(torch.float32))


class Int4Codec(Codec):
    """Rounds to 15 even steps around zero. One byte gives the size of a block's step, as it does for signs."""

    name = "int4"

    def encode(self, blocks: Tensor) -> Tensor:
        """Return the logarithm of the step, followed by its multiples. A byte has one from each half of the block."""
        code = blocks.abs().amax(1, keepdim=True).div_(7).log2_().mul_(_CODES_PER_OCTAVE).add_(_CODE_OF_ONE)
        code = code.ceil_().clamp(1, _NAN_CODE - 1).where(code < math.inf, _NAN_CODE).to(torch.uint8)
        low, high = blocks.div(self._steps(code)).round_().clamp_(-7, 7).to(torch.int8).chunk(2, 1)
        return torch.cat([code, low.bitwise_and_(15).add_(high, alpha=16).view(torch.uint8)], 1)

    def decode(self, rows: Tensor) -> Tensor:
        """Return the multiples times their step."""
        pairs = rows[:, 1:].view(torch.int8)
        multiples = torch.cat([pairs << 4, pairs], 1).bitwise_right_shift_(4)
        return multiples.float().mul_(self._steps(rows))

    @staticmethod
    def _steps(rows: Tensor) -> Tensor:
        return _sign_tables(rows.device)[0].index_select(0, rows[:, 0].int())[:, None]


class SignCodec(Codec):
    """Keeps one bit of each number, and one byte for the magnitude of the block (after Karimireddy et al. 2019)."""

    name = "sign"
    overshoot = SIGN_SCALE

    def encode(self, blocks: Tensor) -> Tensor:
        """Return the logarithm of the magnitude, followed by the signs. Code 0 stands for a block of zeros."""
        code = blocks.abs().mean(1, keepdim=True).mul_(SIGN_SCALE).log2_().mul_(_CODES_PER_OCTAVE).add_(_CODE_OF_ONE)
        code = code.round_().clamp(0, _NAN_CODE - 1).where(code < math.inf, _NAN_CODE)
        signs = blocks.signbit().view(torch.int64).mul_(_GATHER_BITS).bitwise_right_shift_(56)
        return torch.cat([code.to(torch.uint8), signs.to(torch.uint8)], 1)

    def decode(self, rows: Tensor) -> Tensor:
        """Return the signs times their magnitude."""
        magnitudes, signs = _sign_tables(rows.device)
        codes = rows.int()
        decoded = signs.index_select(0, codes[:, 1:].flatten()).view(-1, CODEC_BLOCK)
        return decoded.mul_(magnitudes.index_select(0, codes[:, 0])[:, None])


@cache
def _sign_tables(device: torch.device) -> tuple[Tensor, Tensor]:
    """Return (the magnitude of each code, the eight signs of each byte)."""
    magnitudes = [0.0, *(2 ** ((code - _CODE_OF_ONE) / _CODES_PER_OCTAVE) for code in range(1, _NAN_CODE)), math.nan]
    signs = [[-1.0 if byte >> bit & 1 else 1.0 for bit in range(8)] for byte in range(256)]
    return torch.tensor(magnitudes, dtype=torch.float32).to(device), torch.tensor(signs, dtype=torch.float32).to(device)


CODECS: Final = {codec.name: codec for codec in (Bfloat16Codec(), Int8Codec(), Int4Codec(), SignCodec())}
"""The codecs, by their value of ``exchange.compress``."""
