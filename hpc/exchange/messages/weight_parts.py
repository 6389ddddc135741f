"""The weights as contiguous blocks that an exchange changes in place: large ones where they lie, others in a copy.

Weights in 16 bits or in `channels_last` are copied for each round, which adds to its time.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from structlearn.arguments.method_defaults import CODEC_BLOCK
from structlearn.hpc.comm.flat_buffer import copy_all


@dataclass(frozen=True)
class Part:
    """Consecutive blocks of the weights. Whoever changes them calls :meth:`store`.

    Attributes:
        rows: their place among all blocks.
        blocks: their numbers, (n, CODEC_BLOCK).
        gaps: the numbers in them that belong to no weight. Each gap is the end of a block.
        weights: the weights, or their ends, that were copied; empty if `blocks` is a weight's own memory.
        copies: the views of `blocks` that hold these.
    """

    rows: slice
    blocks: Tensor
    gaps: Sequence[slice] = ()
    weights: Sequence[Tensor] = ()
    copies: Sequence[Tensor] = ()

    @property
    def is_rounded(self) -> bool:
        """Whether :meth:`store` rounds some numbers, because their weight has fewer bits."""
        return any(weight.dtype != self.blocks.dtype for weight in self.weights)

    def load(self) -> None:
        """Read the blocks from the weights, with zeros as padding."""
        copy_all(self.copies, self.weights)
        self.zero_padding_(self.blocks)

    def store(self) -> None:
        """Write the blocks to the weights."""
        copy_all(self.weights, self.copies)

    def zero_padding_(self, blocks: Tensor) -> Tensor:
        """Zero the gaps in a tensor like :attr:`blocks`."""
        if self.gaps:
            torch.foreach.zero_([blocks.view(-1)[gap] for gap in self.gaps])
        return blocks

    def chunk(self, rows: slice) -> Part:
        """Return a view of some blocks, counted from this part's first. Only the whole part loads and stores."""
        blocks, first = self.blocks[rows], self.rows.start + rows.start
        start = rows.start * CODEC_BLOCK
        gaps = [_shift(gap, -start) for gap in self.gaps if start <= gap.start < start + blocks.numel()]
        return Part(slice(first, first + len(blocks)), blocks, gaps)


class Placed(NamedTuple):
    """A weight or an end of one, and the index of its first number in the blocks."""

    start: int
    values: Tensor


class PartReader:
    """Divides weights into parts. It keeps no view of them, because a user's code may assign to their ``data``.

    Args:
        like: a tensor with the dtype and the device of the blocks.
        min_viewed: a contiguous weight of that dtype is changed in place if its whole blocks have this many numbers.
    """

    def __init__(self, like: Tensor, min_viewed: int) -> None:
        self._scratch, self._min_viewed = like.new_empty(0), max(min_viewed, CODEC_BLOCK)

    def read(self, buckets: Sequence[Sequence[Placed]]) -> Iterator[Part]:
        """Yield the parts of each bucket of weights. Those that are copied share their memory."""
        planned = [part for weights in buckets for part in self._divide(weights)]
        largest = max((_padded_numel(part) for part in planned if not isinstance(part, Part)), default=0)
        if len(self._scratch) < largest:
            with torch.inference_mode(mode=False):  # later passes must be able to write to it
                self._scratch = self._scratch.new_empty(largest)
        for part in planned:
            yield part if isinstance(part, Part) else self._copy(part)

    def _divide(self, weights: Sequence[Placed]) -> Iterator[Part | list[Placed]]:
        """Yield the views of large weights, and the lists of what lies between them."""
        between: list[Placed] = []
        for start, weight in weights:
            head, tail = -start % CODEC_BLOCK, (start + weight.numel()) % CODEC_BLOCK
            whole = weight.numel() - head - tail
            if whole < self._min_viewed or not self._can_view(weight):
                between.append(Placed(start, weight))
                continue
            flat = weight.view(-1)
            if head:
                between.append(Placed(start, flat[:head]))
            if between:
                yield between
            yield Part(_rows_of(start + head, whole), flat[head : head + whole].view(-1, CODEC_BLOCK))
            between = [Placed(start + head + whole, flat[-tail:])] if tail else []
        if between:
            yield between

    def _can_view(self, weight: Tensor) -> bool:
        is_plain = type(weight) in {Tensor, torch.nn.Parameter}  # a subclass may have no memory of its own
        is_alike = weight.dtype == self._scratch.dtype and weight.device == self._scratch.device
        return is_plain and is_alike and weight.is_contiguous()

    def _copy(self, pieces: list[Placed]) -> Part:
        first, numel = pieces[0].start, _padded_numel(pieces)
        weights = [weight for _, weight in pieces]
        spans = [slice(start - first, start - first + weight.numel()) for start, weight in pieces]
        copies = [self._scratch[span].view_as(weight) for span, weight in zip(spans, weights, strict=True)]
        next_starts = [span.start for span in spans[1:]] + [numel]
        gaps = [slice(span.stop, end) for span, end in zip(spans, next_starts, strict=True) if span.stop < end]
        part = Part(_rows_of(first, numel), self._scratch[:numel].view(-1, CODEC_BLOCK), gaps, weights, copies)
        part.load()
        return part


def _padded_numel(pieces: list[Placed]) -> int:
    numel = pieces[-1].start + pieces[-1].values.numel() - pieces[0].start
    return numel + -numel % CODEC_BLOCK


def _rows_of(start: int, numel: int) -> slice:
    return slice(start // CODEC_BLOCK, (start + numel) // CODEC_BLOCK)


def _shift(span: slice, distance: int) -> slice:
    return slice(span.start + distance, span.stop + distance)
