"""The token ids of several files, read as those of one.

Files are read with ``preadv``, and never mapped into memory: a mapped file that shrinks ends the process with SIGBUS.
"""

import os
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby
from operator import itemgetter
from typing import Final

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from structlearn.hpc.config.data_files.token_files import TokenLayout
from structlearn.hpc.data.custom.target_encoding import MAX_CLASSES
from structlearn.hpc.data.published.token_windows import Ids, Spans
from structlearn.hpc.data.reading import lazy_rows
from structlearn.hpc.data.reading.overlapped_reads import map_overlapped, read_overlapped
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.kept_open import KeptOpen

PIECE_TOKENS: Final = 1024
PIECES_PER_SPLIT: Final = 256
"""A split's files are recognized by about so many pieces, but each by at least its beginning, middle and end."""


class Shard:
    """A file of token ids.

    Args:
        layout: where the file has its ids.
        pieces: how many evenly spaced pieces it is recognized by.
        vocab_size: ids must be below this; None: below any size that a model may have.

    Attributes:
        digest: a checksum of the number and type of the ids, and of those pieces.
    """

    def __init__(self, layout: TokenLayout, pieces: int, vocab_size: int | None) -> None:
        self.layout, self.vocab_size = layout, vocab_size
        self._file = KeptOpen(layout.path)
        self._piece = min(PIECE_TOKENS, layout.tokens)
        self._piece_starts = sorted({(layout.tokens - self._piece) * i // (pieces - 1) for i in range(pieces)})
        with self._opened() as descriptor:
            self._stamp = _stamp_of(descriptor)
            self.digest = self._read_digest(descriptor)

    def read(self, spans: Iterable[tuple[int, int]]) -> list[Ids]:
        """Return the ids of each (start, count), unchecked. Raises RunError if the file has changed."""
        with self._opened() as descriptor:
            ids = [self._read_from(descriptor, start, count) for start, count in spans]
            stamp = _stamp_of(descriptor)
            if stamp != self._stamp:  # `touch`, or a copy of the same file, must not end a run
                if stamp[0] != self._stamp[0] or self._read_digest(descriptor) != self.digest:
                    raise RunError(f"{self._file.path}: has changed during the run; restore it, and resume")
                self._stamp = stamp
        return ids

    def blocks(self, part: int = 0, parts: int = 1) -> Iterator[Ids]:
        """Yield all ids in checked blocks, or one of several equal parts of them."""
        first, end = (self.layout.tokens * number // parts for number in (part, part + 1))
        for start in range(first, end, lazy_rows.BLOCK_VALUES):
            (block,) = self.read([(start, min(lazy_rows.BLOCK_VALUES, end - start))])
            self.check_ids(block, start)
            yield block

    def check_ids(self, ids: Ids, start: int) -> None:
        """Raise ConfigError if one of the ids from a position on is outside the vocabulary."""
        limit = self.vocab_size or MAX_CLASSES
        if not len(ids) or (ids.min() >= 0 and ids.max() < limit):
            return
        wrong = int(np.argmax((ids < 0) | (ids >= limit)))
        advice = f"check that the file was written as {self.layout.dtype.name} (data.dtype), and holds nothing but ids"
        if 0 < ids[wrong] < MAX_CLASSES:
            advice = f"raise data.vocab_size only if your tokenizer has so many, and otherwise {advice}"
        raise ConfigError(
            f"{self.layout.path}: token {start + wrong:,} is {ids[wrong]}, but the vocabulary has at most the ids 0 to "
            f"{limit - 1}; {advice}"
        )

    @contextmanager
    def _opened(self) -> Iterator[int]:
        try:
            with self._file.opened() as descriptor:
                yield descriptor
        except OSError as error:
            raise RunError(f"{self._file.path}: cannot be read ({error.strerror}); restore it, and resume") from None

    def _read_from(self, descriptor: int, start: int, count: int) -> Ids:
        ids = np.empty(count, self.layout.dtype)
        missing, offset = ids.view(np.uint8).data, self.layout.offset + start * ids.itemsize
        while len(missing):
            size = os.preadv(descriptor, [missing], offset)
            if not size:
                raise RunError(f"{self._file.path}: has become shorter during the run; restore it, and resume")
            missing, offset = missing[size:], offset + size
        return ids

    def _read_digest(self, descriptor: int) -> int:
        digest = zlib.crc32(f"{self.layout.tokens} {self.layout.dtype.name}".encode())
        pieces = map_overlapped(lambda start: self._read_from(descriptor, start, self._piece), self._piece_starts)
        for start, piece in zip(self._piece_starts, pieces, strict=True):
            self.check_ids(piece, start)
            digest = zlib.crc32(piece.data, digest)
        return digest


def _stamp_of(descriptor: int) -> tuple[int, int, int]:
    """Return a file's size, and what else changes when it is written or replaced."""
    status = os.fstat(descriptor)
    return status.st_size, status.st_mtime_ns, status.st_ino


class JoinedTokens:
    """The shards of a split, one after the other. Small ones are held in memory, all together."""

    def __init__(self, layouts: Sequence[TokenLayout], vocab_size: int | None) -> None:
        pieces = max(3, PIECES_PER_SPLIT // len(layouts))
        self.shards = map_overlapped(lambda layout: Shard(layout, pieces, vocab_size), layouts)
        self._starts = np.cumsum([0, *(layout.tokens for layout in layouts)])
        dtypes = {layout.dtype for layout in layouts}
        self._dtype = dtypes.pop() if len(dtypes) == 1 else np.dtype(np.int64)
        self._held: Ids | None = None
        if 0 < sum(layout.tokens * layout.dtype.itemsize for layout in layouts) <= lazy_rows.MAX_HELD_BYTES:
            self._held = np.concatenate([block for shard in self.shards for block in shard.blocks()])

    def __len__(self) -> int:
        return int(self._starts[-1])

    def read_windows(self, length: int, starts: Indices) -> Ids:
        """Return the windows, (n, length + 1), that begin at these positions. One may span several files.

        Raises:
            RunError: a file has changed, or an id is outside the vocabulary.
        """
        if self._held is not None:
            windows: Ids = sliding_window_view(self._held, length + 1)[starts]
            return windows
        spans = Spans.of_windows(length, starts)
        joined, pieces = np.empty(spans.counts.sum(), self._dtype), self._divide(spans)

        def read_pieces(some: slice) -> None:
            for number, group in groupby(pieces[some], itemgetter(0)):
                own = list(group)
                found = self.shards[number].read((start, count) for _, start, count, _ in own)
                for (_, _, count, place), ids in zip(own, found, strict=True):
                    joined[place : place + count] = ids

        read_overlapped(read_pieces, len(pieces))
        if joined.min() < 0 or joined.max() >= (self.shards[0].vocab_size or MAX_CLASSES):
            for number, start, count, place in pieces:
                self.shards[number].check_ids(joined[place : place + count], start)
        return spans.cut_windows(joined)

    def _divide(self, spans: Spans) -> list[tuple[int, int, int, int]]:
        """Return what to read, by shard: its number, the start in it, the count, and the place in the joined spans."""
        numbers = np.searchsorted(self._starts, spans.starts, side="right") - 1
        starts = spans.starts - self._starts[numbers]
        pieces, place = [], 0
        for first_shard, first, total in zip(numbers.tolist(), starts.tolist(), spans.counts.tolist(), strict=True):
            number, start, end = first_shard, first, place + total
            while place < end:
                count = min(end - place, self.shards[number].layout.tokens - start)
                pieces.append((number, start, count, place))
                number, start, place = number + 1, 0, place + count
        return sorted(pieces)
