"""The weights as contiguous blocks that an exchange changes in place: large ones where they lie, others in a copy."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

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
            torch._foreach_zero_([blocks.view(-1)[gap] for gap in self.gaps])
        return blocks

    def chunk(self, rows: slice) -> "Part":
        """Return a view of some blocks, counted from this part's first. Only the whole part loads and stores."""
        blocks, first = self.blocks[rows], self.rows.start + rows.start
        start = rows.start * CODEC_BLOCK
        gaps = [_shift(gap, -start) for gap in self.gaps if start <= gap.start < start + blocks.numel()]
        return Part(slice(first, first + len(blocks)), blocks, gaps)


class PartReader:
    """Divides weights into parts. It keeps no view of them, because a user's code may assign to their ``data``.

    Args:
        like: a tensor with the dtype and the device of the blocks.
        min_viewed: a contiguous weight of that dtype is changed in place if its whole blocks have this many numbers.
    """

    def __init__(self, like: Tensor, min_viewed: int) -> None:
        self._scratch, self._min_viewed = like.new_empty(0), max(min_viewed, CODEC_BLOCK)

    def read(self, weights: Sequence[Tensor], spans: Sequence[slice], rows: slice) -> Iterator[Part]:
        """Yield the parts of the blocks ``rows``, whose numbers ``spans`` are the weights."""
        waiting: list[tuple[int, Tensor]] = []  # what lies before the next view, each with its first number's place
        for weight, span in zip(weights, spans, strict=True):
            start = rows.start * CODEC_BLOCK + span.start
            head, tail = -span.start % CODEC_BLOCK, span.stop % CODEC_BLOCK
            whole = weight.numel() - head - tail
            if whole < self._min_viewed or not self._can_view(weight):
                waiting.append((start, weight))
                continue
            flat = weight.view(-1)
            if head:
                waiting.append((start, flat[:head]))
            if waiting:
                yield self._copy(waiting)
            yield Part(_rows_of(start + head, whole), flat[head : head + whole].view(-1, CODEC_BLOCK))
            waiting = [(start + head + whole, flat[-tail:])] if tail else []
        if waiting:
            yield self._copy(waiting)

    def _can_view(self, weight: Tensor) -> bool:
        is_plain = type(weight) in {Tensor, torch.nn.Parameter}  # a subclass may have no memory of its own
        is_alike = weight.dtype == self._scratch.dtype and weight.device == self._scratch.device
        return is_plain and is_alike and weight.is_contiguous()

    def _copy(self, pieces: list[tuple[int, Tensor]]) -> Part:
        first = pieces[0][0]
        weights = [weight for _, weight in pieces]
        spans = [slice(start - first, start - first + weight.numel()) for start, weight in pieces]
        numel = spans[-1].stop + -spans[-1].stop % CODEC_BLOCK
        if len(self._scratch) < numel:
            self._scratch = self._scratch.new_empty(numel)
        copies = [self._scratch[span].view_as(weight) for span, weight in zip(spans, weights, strict=True)]
        next_starts = [span.start for span in spans[1:]] + [numel]
        gaps = [slice(span.stop, end) for span, end in zip(spans, next_starts, strict=True) if span.stop < end]
        part = Part(_rows_of(first, numel), self._scratch[:numel].view(-1, CODEC_BLOCK), gaps, weights, copies)
        part.load()
        return part


def _rows_of(start: int, numel: int) -> slice:
    return slice(start // CODEC_BLOCK, (start + numel) // CODEC_BLOCK)


def _shift(span: slice, distance: int) -> slice:
    return slice(span.start + distance, span.stop + distance)
