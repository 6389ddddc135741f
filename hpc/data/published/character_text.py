"""Text as a sequence of characters: one file each for training, validation and test, or one file for all.

The form is that of the Penn Treebank as T. Mikolov prepared it. Every character counts, also line breaks (CR LF is read
as LF). The vocabulary is that of the training file, sorted. A character of the other files that is not in it is an
error, whose message names it: a network can give no probability to a character on which it was never trained, and a
silent substitute would make the loss incomparable with published ones.

The user of a single file has not chosen the split, so its vocabulary is that of the whole text.
"""

import codecs
import io
import os
import sys
import weakref
from bisect import bisect_left, bisect_right
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt
import torch

from structlearn.hpc.config.data_files.dataset_metadata import split_sequences
from structlearn.hpc.config.data_files.plain_text import check_text, codec_name
from structlearn.hpc.data.dataset import RawDataset, TensorSamples
from structlearn.hpc.data.published.token_windows import Ids, Spans, count_windows, lazy_windows
from structlearn.hpc.data.reading import lazy_rows
from structlearn.hpc.data.reading.overlapped_reads import map_overlapped
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.runtime.errors import RunError

Codes = npt.NDArray[np.uint32]

_PAGE: Final = 8192
"""Bytes between two positions at which decoding can start."""


class TextFile:
    """An open text whose characters can be read from any position, whatever its encoding and line ends.

    Attributes:
        size: number of characters.
        characters: the code points that occur, sorted.
    """

    def __init__(self, path: Path, encoding: str) -> None:
        self.path, self.size, self._encoding = path, 0, codec_name(encoding)
        self._file = path.open("rb")
        weakref.finalize(self, self._file.close)
        check_text(path, self._file, encoding)
        decoder, occurs = self._new_decoder(), np.zeros(sys.maxunicode + 1, np.bool_)
        # Before each page: the number of characters, and the decoder's state, such as half a character or line end.
        self._page_starts, self._states = list[int](), list[tuple[bytes, int]]()
        distinct_states: dict[tuple[bytes, int], tuple[bytes, int]] = {}
        is_last = False
        while not is_last:
            state, page = decoder.getstate(), self._file.read(_PAGE)
            self._page_starts.append(self.size)
            self._states.append(distinct_states.setdefault(state, state))
            is_last = len(page) < _PAGE
            text = decoder.decode(page, final=is_last)
            occurs[_code_points(text).astype(np.intp)] = True
            self.size += len(text)
        self.characters = np.flatnonzero(occurs)

    def _new_decoder(self) -> io.IncrementalNewlineDecoder:
        return io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(self._encoding)(), translate=True)

    def read(self, start: int, count: int) -> str:
        """Return up to `count` characters from a position on. Several threads may call this at once."""
        first, end = bisect_right(self._page_starts, start) - 1, bisect_left(self._page_starts, start + count)
        offset, content = first * _PAGE, b""
        while more := os.pread(self._file.fileno(), end * _PAGE - offset, offset):
            offset, content = offset + len(more), content + more
            if offset == end * _PAGE:
                break
        decoder, skipped = self._new_decoder(), start - self._page_starts[first]
        decoder.setstate(self._states[first])
        return decoder.decode(content, final=end == len(self._states))[skipped : skipped + count]

    def read_windows(self, ids: Indices, length: int, starts: Indices) -> Ids:
        """Return the windows, (n, length + 1), that begin at these positions, given the id of each code point."""
        spans = Spans.of_windows(length, starts)
        wanted = list(zip(spans.starts.tolist(), spans.counts.tolist(), strict=True))
        try:
            text = "".join(map_overlapped(lambda span: self.read(*span), wanted))
            return spans.cut_windows(ids.take(_code_points(text)))
        except (ValueError, IndexError) as error:
            raise RunError(f"{self.path} has changed during the run; put it back, and resume") from error
        except OSError as error:
            raise RunError(f"{self.path}: cannot be read ({error.strerror}); restore it, and resume") from None

    def line_of(self, character: str) -> int:
        """Return the number of the first line that has a character."""
        line = 1
        for start in range(0, self.size, _PAGE):
            before, found, _ = self.read(start, _PAGE).partition(character)
            line += before.count("\n")
            if found:
                break
        return line


def _code_points(text: str) -> Codes:
    return np.frombuffer(text.encode("utf-32-le"), np.uint32)


def read_character_text(
    files: Mapping[str, Path], length: int, encoding: str = "utf-8", *, all_characters: bool = False
) -> RawDataset:
    """Read windows of characters: inputs int64 (N, T), and as targets the next character at each position.

    Windows are consecutive and do not overlap, so every character but the first is a target exactly once. Trailing
    characters that do not fill a window are dropped.

    Args:
        files: the path of each part's file.
        length: T, the characters per window.
        encoding: that of the files.
        all_characters: take the vocabulary from all files, for a trained model that has its own.

    Raises:
        RunError: a file is no text in that encoding, is too short, or has a character that is not in the training file.
    """
    texts = {name: TextFile(path, encoding) for name, path in files.items()}
    known = [text.characters for name, text in texts.items() if all_characters or name in {"all", "train"}]
    vocabulary, parts = np.unique(np.concatenate(known)), {}
    for part, (name, span) in split_sequences({name: text.size for name, text in texts.items()}).items():
        _check_characters(texts[name], vocabulary, files)
        parts[part] = _cut_windows(texts[name], span, vocabulary, length)
    return RawDataset(parts["train"], parts["valid"], parts["test"], tuple(map(chr, vocabulary)), "sequence")


def _check_characters(text: TextFile, vocabulary: Indices, files: Mapping[str, Path]) -> None:
    """Raise RunError if a text has a character that is not in the vocabulary."""
    unknown = np.setdiff1d(text.characters, vocabulary)
    if len(unknown):
        line = text.line_of(chr(unknown[0]))
        more = f" and {len(unknown) - 1} more" if len(unknown) > 1 else ""
        raise RunError(
            f"{text.path}: character {chr(unknown[0])!r} (U+{unknown[0]:04X}, line {line}){more} is not in "
            f"the training file {files['train']}; replace it, or make the training file contain it"
        )


def _cut_windows(text: TextFile, span: range, vocabulary: Indices, length: int) -> TensorSamples:
    count = count_windows(text.path, len(span), length, "characters")
    ids = np.searchsorted(vocabulary, np.arange(vocabulary[-1] + 1))
    if text.path.stat().st_size > lazy_rows.MAX_HELD_BYTES:
        return lazy_windows(partial(text.read_windows, ids, length), span.start, count, length)
    stream = torch.from_numpy(ids[_code_points(text.read(span.start, len(span)))])
    end = count * length  # inputs and targets are two views of one stream: no memory twice
    return TensorSamples(stream[:end].view(count, length), stream[1 : end + 1].view(count, length))
