"""Text as a sequence of characters: one file each for training, validation and test, or one file for all.

The form is that of the Penn Treebank as T. Mikolov prepared it. Every character counts, also line breaks (CR LF is read
as LF). The vocabulary is that of the training file, sorted. A character of the other files that is not in it is an
error, whose message names it: a network can give no probability to a character on which it was never trained, and a
silent substitute would make the loss incomparable with published ones.

The user of a single file has not chosen the split, so its vocabulary is that of the whole text.
"""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch

from structlearn.hpc.config.data_files.dataset_metadata import split_text
from structlearn.hpc.config.data_files.text_decoding import read_text_file
from structlearn.hpc.data.dataset import RawDataset, TensorSamples
from structlearn.hpc.data.prior_training import legacy_reading_note
from structlearn.hpc.runtime.errors import RunError

Codes = npt.NDArray[np.uint32]


def read_character_text(
    files: Mapping[str, Path], length: int, *, all_characters: bool = False, legacy: bool = False
) -> RawDataset:
    """Read windows of characters: inputs int64 (N, T), and as targets the next character at each position.

    Windows are consecutive and do not overlap, so every character but the first is a target exactly once. Trailing
    characters that do not fill a window are dropped.

    Args:
        files: the path of each part's file.
        length: T, the characters per window.
        all_characters: take the vocabulary from all files, for a trained model that has its own.
        legacy: ``data.legacy_reader``.

    Raises:
        RunError: a file is no text, is too short, or has a character that is not in the training file.
    """
    codes, notes = dict[str, Codes](), tuple[str, ...]()
    for part, path in files.items():
        text, file_notes = _read_text(path, legacy=legacy)
        codes[part] = np.frombuffer(text.encode("utf-32-le"), np.uint32)
        notes += file_notes
    vocabulary = np.unique(np.concatenate(list(codes.values())) if all_characters or "all" in codes else codes["train"])
    if "all" in codes:
        whole, spans = codes["all"], split_text(len(codes["all"]))
        codes = {part: whole[span.start : span.stop] for part, span in spans.items()}
        files = dict.fromkeys(codes, files["all"])
    parts = {
        part: _cut_windows(files[part], _token_ids(codes[part], vocabulary, files, part), length) for part in files
    }
    return RawDataset(parts["train"], parts["valid"], parts["test"], tuple(map(chr, vocabulary)), "sequence", notes)


def _read_text(path: Path, *, legacy: bool) -> tuple[str, tuple[str, ...]]:
    """Return the text of a file, and notes for the user."""
    if legacy and not _is_utf8_text(path):
        with suppress(UnicodeDecodeError):  # no run has begun on such a file
            note = legacy_reading_note(f"{path} is no UTF-8 text, but its bytes are read as characters")
            return path.read_text("utf-8-sig"), (note,)
    text, encoding = read_text_file(path)
    return text, () if encoding.startswith("utf") else (f"{path}: not in UTF-8, read as {encoding}",)


def _is_utf8_text(path: Path) -> bool:
    try:
        return read_text_file(path)[1] == "utf-8-sig"
    except RunError:
        return False


def _token_ids(codes: Codes, vocabulary: Codes, files: Mapping[str, Path], part: str) -> npt.NDArray[np.int64]:
    """Return each character's index in the vocabulary."""
    unknown = np.setdiff1d(codes, vocabulary)
    if len(unknown):
        line = 1 + np.count_nonzero(codes[: np.argmax(codes == unknown[0])] == ord("\n"))
        more = f" and {len(unknown) - 1} more" if len(unknown) > 1 else ""
        raise RunError(
            f"{files[part]}: character {chr(unknown[0])!r} (U+{unknown[0]:04X}, line {line}){more} is not in "
            f"the training file {files['train']}; replace it, or make the training file contain it"
        )
    return np.searchsorted(vocabulary, codes)


def _cut_windows(path: Path, ids: npt.NDArray[np.int64], length: int) -> TensorSamples:
    count = (len(ids) - 1) // length
    if count < 1:
        raise RunError(
            f"{path}: {len(ids)} characters, but one sample takes {length + 1} (data.length + 1); "
            f"lower data.length or use a longer text"
        )
    stream = torch.from_numpy(ids)
    end = count * length  # inputs and targets are two views of one stream: no memory twice
    return TensorSamples(stream[:end].view(count, length), stream[1 : end + 1].view(count, length))
