"""The token ids of several files, read as those of one.

Files are read with ``preadv``, and never mapped into memory: a mapped file that shrinks ends the process with SIGBUS.
"""

import os
import zlib
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, pairwise
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from structlearn.hpc.config.data_files.token_files import TokenLayout
from structlearn.hpc.data.reading import lazy_rows
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.tree_dataset import MAX_CLASSES
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.kept_open import KeptOpen

Ids = npt.NDArray[Any]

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
        advice = "raise data.vocab_size, or check" if self.vocab_size and ids[wrong] > 0 else "check"
        raise ConfigError(
            f"{self.layout.path}: token {start + wrong:,} is {ids[wrong]}, but the vocabulary has at most the ids 0 to "
            f"{limit - 1}; {advice} that the file was written as {self.layout.dtype.name} (data.dtype)"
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
        for start in self._piece_starts:
            piece = self._read_from(descriptor, start, self._piece)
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
        self.shards = [Shard(layout, pieces, vocab_size) for layout in layouts]
        self._starts = [0, *accumulate(layout.tokens for layout in layouts)]
        self._held: Ids | None = None
        if 0 < sum(layout.tokens * layout.dtype.itemsize for layout in layouts) <= lazy_rows.MAX_HELD_BYTES:
            self._held = np.concatenate([block for shard in self.shards for block in shard.blocks()])

    def __len__(self) -> int:
        return self._starts[-1]

    def read_windows(self, length: int, starts: Indices) -> Indices:
        """Return the windows [starts, length] that begin at these positions. One may span several files.

        Raises:
            RunError: a file has changed, or an id is outside the vocabulary.
        """
        if self._held is not None:
            windows: Indices = np.lib.stride_tricks.sliding_window_view(self._held, length)[starts].astype(np.int64)
            return windows
        joined = np.empty(len(starts) * length, np.int64)
        wanted = self._divide(length, starts)
        for shard, spans in wanted.items():
            for (place, (_, count)), ids in zip(spans.items(), shard.read(spans.values()), strict=True):
                joined[place : place + count] = ids
        if joined.min() < 0 or joined.max() >= (self.shards[0].vocab_size or MAX_CLASSES):
            for shard, spans in wanted.items():
                for place, (start, count) in spans.items():
                    shard.check_ids(joined[place : place + count], start)
        return joined.reshape(len(starts), length)

    def _divide(self, length: int, starts: Indices) -> dict[Shard, dict[int, tuple[int, int]]]:
        """Return the (start, count) to read from each shard, by their place in the joined windows."""
        wanted: dict[Shard, dict[int, tuple[int, int]]] = {}
        firsts = [0, *(1 + np.flatnonzero(np.diff(starts) != length)).tolist()]  # consecutive windows are read at once
        for first, after in pairwise([*firsts, len(starts)]):
            position, place = int(starts[first]), first * length
            while place < after * length:
                number = bisect_right(self._starts, position) - 1
                count = min(after * length - place, self._starts[number + 1] - position)
                wanted.setdefault(self.shards[number], {})[place] = position - self._starts[number], count
                position, place = position + count, place + count
        return wanted
