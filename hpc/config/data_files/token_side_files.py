"""The type of bare token ids, from the files that Megatron and datatrove write beside them.

Such a file counts only if it accounts for every byte of the ids. Otherwise it may belong to an earlier corpus.
"""

import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

SIDE_SUFFIXES: Final = (".idx", ".index", ".metadata")
_MEGATRON_HEADER: Final = struct.Struct("<9sQBQQ")
"""A magic string, a version, the code of the type, and the numbers of sequences and of documents."""
_MEGATRON_TYPES: Final = {1: ("uint8", 1), 3: ("uint16", 2), 4: ("int32", 4), 5: ("int64", 8), 8: ("uint16", 2)}
"""Name and size of each type. 3 is int16, whose ids are the same as uint16, the type that runs have read them with."""
_DATATROVE_TYPES: Final = {2: "uint16", 4: "uint32"}


class StatedType(NamedTuple):
    """The type of a file's ids, and the file that states it."""

    dtype: str
    source: Path


def read_stated_type(path: Path, size: int) -> StatedType | None:
    """Return the type that a file beside this one, which has `size` bytes, gives its ids."""
    readers = {path.with_suffix(".idx"): _megatron_type}
    if path.suffix.lower() == ".ds":
        readers = {Path(f"{path}.metadata"): _datatrove_metadata_type, Path(f"{path}.index"): _datatrove_index_type}
    for source, read in readers.items():
        with suppress(OSError, ValueError, LookupError, ArithmeticError, struct.error):  # missing, or something else
            if dtype := read(source, size):
                return StatedType(dtype, source)
    return None


def _megatron_type(source: Path, size: int) -> str | None:
    """The header is followed by the length of each sequence as int32, and then by their byte offsets as int64."""
    with source.open("rb") as file:
        magic, _, code, count, _ = _MEGATRON_HEADER.unpack(file.read(_MEGATRON_HEADER.size))
        if magic != b"MMIDIDX\0\0":
            return None
        file.seek(_MEGATRON_HEADER.size + 4 * (count - 1))
        (last_length,) = struct.unpack("<i", file.read(4))
        file.seek(8 * (count - 1), os.SEEK_CUR)
        (last_offset,) = struct.unpack("<q", file.read(8))
    dtype, width = _MEGATRON_TYPES[code]
    return dtype if last_offset + last_length * width == size else None


def _datatrove_metadata_type(source: Path, size: int) -> str | None:
    """The first line ends with the bytes of an id, and the second has the number of ids."""
    tokenizer, count = source.read_text(encoding="utf-8").splitlines()[:2]
    width = int(tokenizer.rpartition("|")[2])
    return _DATATROVE_TYPES[width] if width * int(count) == size else None


def _datatrove_index_type(source: Path, size: int) -> str | None:
    """The index has the end of each document as uint64, counted in ids."""
    with source.open("rb") as file:
        file.seek(-8, os.SEEK_END)
        width, rest = divmod(size, int.from_bytes(file.read(), "little"))
    return None if rest else _DATATROVE_TYPES[width]
