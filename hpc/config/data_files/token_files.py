"""Find the ids in a file, by its content: an .npy file, numbers after llm.c's header, or bare numbers."""

import re
import struct
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from structlearn.hpc.config.data_files.foreign_formats import HEAD_BYTES, check_not_foreign
from structlearn.hpc.config.data_files.token_shards import TOKEN_SUFFIXES
from structlearn.hpc.config.data_files.token_side_files import read_stated_type
from structlearn.hpc.runtime.errors import ConfigError

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

_HEADER_BYTES: Final = 1024
_HEADER_DTYPES: Final = {(20240520, 1): "uint16", (20240801, 7): "uint32"}
"""llm.c's header begins with three int32: a magic number, a version, and the number of tokens."""
_MIN_CHECKED_IDS: Final = 256
_MIN_UNEVEN_PAIRS: Final = 32
_SINGLE_BYTES: Final = "single bytes"
_DATATROVE_SIDE_FILES: Final = (".ds.index", ".ds.metadata", ".ds.loss")


class TokenLayout(NamedTuple):
    """Where a file has its token ids."""

    path: Path
    dtype: "np.dtype[Any]"
    offset: int
    """Bytes before the first id."""
    tokens: int


def read_token_layout(path: Path, dtype: str | None) -> TokenLayout:
    """Read the beginning of a file. Raises ConfigError if it holds no ids, or none of ``data.dtype``."""
    import numpy as np  # a configuration loads without it

    try:
        with path.open("rb") as file:
            head = file.read(HEAD_BYTES)
        if not head.startswith(b"\x93NUMPY"):  # OLMo's .npy files have no header
            return _bin_layout(path, head, dtype)
        ids = np.lib.format.open_memmap(path, mode="r")
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path}: cannot be read as token ids ({error}); write it again") from None
    if ids.dtype.kind not in "iu" or not ids.flags.c_contiguous:
        raise ConfigError(f"{path}: holds {ids.dtype} {ids.shape}, but token ids are integers in C order; convert it")
    if dtype not in {None, ids.dtype.name}:
        raise ConfigError(f"data.dtype: got {dtype}, but {path} holds {ids.dtype.name}; leave it out")
    return TokenLayout(path, ids.dtype, ids.offset, ids.size)


def _bin_layout(path: Path, head: bytes, dtype: str | None) -> TokenLayout:
    if not head:
        raise ConfigError(f"{path}: this is an empty file, without token ids; remove it, or write it again")
    magic, version, count = struct.unpack_from("<3i", head.ljust(12))
    if magic not in {known for known, _ in _HEADER_DTYPES}:
        return _bare_layout(path, head, dtype)
    if (magic, version) not in _HEADER_DTYPES:
        raise ConfigError(f"{path}: this is an unknown version of llm.c's format; write the ids with numpy.save")
    kind = _agreed_type(dtype, _HEADER_DTYPES[magic, version], path, "its header")
    size = path.stat().st_size - _HEADER_BYTES
    if size != count * kind.itemsize:
        raise ConfigError(
            f"{path}: its {size:,} bytes are not the {count:,} ids that its header names; replace the file"
        )
    return TokenLayout(path, kind, _HEADER_BYTES, count)


def _agreed_type(dtype: str | None, stated: str, path: Path, source: str) -> "np.dtype[Any]":
    """Return the type of a file that states one. ``data.dtype`` may differ from that in its sign."""
    import numpy as np

    kind = np.dtype(dtype or stated).newbyteorder("<")
    if kind.itemsize != np.dtype(stated).itemsize:
        raise ConfigError(f"data.dtype: got {dtype}, but {path} holds {stated}, as {source} says; leave it out")
    return kind


def _bare_layout(path: Path, head: bytes, dtype: str | None) -> TokenLayout:
    import numpy as np

    size = path.stat().st_size
    if stated := read_stated_type(path, size):
        kind = _agreed_type(dtype, stated.dtype, path, stated.source.name)
        return TokenLayout(path, kind, 0, size // kind.itemsize)
    check_not_foreign(path, head)
    if path.name.lower().endswith(_DATATROVE_SIDE_FILES):
        raise ConfigError(f"{path}: this only describes the token ids of {path.stem}; give that file")
    kind = np.dtype(dtype or "uint16").newbyteorder("<")
    if size >= _MIN_CHECKED_IDS * kind.itemsize:
        if dtype != "uint8" and _is_text(head, is_certain=dtype is not None):
            raise ConfigError(
                f"{path}: this looks like text, not token ids; to train on its characters, set data.name: text, and if "
                f"it lists ids, write them with numpy.save"
            )
        if not dtype and (other := _other_numbers(head)):
            raise ConfigError(f"{path}: this looks like {other}, not uint16 token ids; {_advice_for_numbers(other)}")
        _check_width(path, head, size, kind, is_guessed=dtype is None)
    if not dtype and path.suffix.lower() not in TOKEN_SUFFIXES:
        raise ConfigError(
            f"{path}: the layout of this file is not known; write its ids with numpy.save or, only if it holds "
            f"nothing but ids, name their type in data.dtype"
        )
    if size % kind.itemsize:
        raise ConfigError(
            f"data.dtype: the {size:,} bytes of {path} are not a whole number of ids, as {kind.name}; name the type "
            f"that it was written with, or replace the file if it is cut off"
        )
    return TokenLayout(path, kind, 0, size // kind.itemsize)


def _advice_for_numbers(found: str) -> str:
    if found == _SINGLE_BYTES:
        return "if each byte is an id, set data.dtype: uint8"
    return "load it with its own type, and write the ids as integers with numpy.save"


def _other_numbers(head: bytes) -> str:
    """Return what the first bytes of a file evidently hold in place of uint16 ids; empty if they may be such ids."""
    import numpy as np

    ids = np.frombuffer(head, "<u2", len(head) // 2)
    distinct = np.unique(ids)
    if len(distinct) < 32:
        return ""
    # The upper 16 bits of a float32 between 1e-7 and 1e6, or of an ordinary float of another width.
    is_exponent = (ids & 0x7FFF >= 0x3380) & (ids & 0x7FFF < 0x4980)
    for width in (2, 4):
        upper = slice(width - 1, None, width)
        fits = (is_exponent[upper] | (ids[upper] == 0)).mean() > 0.99
        if fits and is_exponent[upper].mean() > 0.5 > is_exponent[::width].mean():
            return f"float{16 * width} numbers"
    magnitudes = distinct & 0x7FFF
    if 0.4 < (distinct >= 0x8000).mean() < 0.6 and ((magnitudes >= 0x1000) & (magnitudes < 0x4980)).mean() > 0.95:
        return "16-bit floats"
    if 3 * np.median(distinct.byteswap()) < np.median(distinct):  # small ids are the frequent ones
        return "big-endian numbers"
    if len(distinct) > 128 and max(head) < 128:  # the low bytes of so many ids would take all values
        return _SINGLE_BYTES
    return ""


def _is_text(head: bytes, *, is_certain: bool) -> bool:
    """Return whether bytes are words, or numbers in lines or lists. `is_certain` asks for more evidence."""
    if re.search(rb"[\x00-\x08]", head):  # small ids have such bytes
        return False
    is_ascii = not re.search(rb"[^\t\n\r -~]", head)
    if is_ascii and len(set(head)) > 8 and re.search(rb"[\n ,]", head):
        return True
    return b" " in head and not (is_certain and (is_ascii or "\ufffd" in head.decode(errors="replace")[:-1]))


def _check_width(path: Path, head: bytes, size: int, kind: "np.dtype[Any]", *, is_guessed: bool) -> None:
    """Raise ConfigError if the ids of a bare file are parts of wider numbers. Three pieces of it vote."""
    import numpy as np

    pieces = [head]
    with path.open("rb") as file:
        for third in (1, 2) if size > len(head) else ():
            file.seek(size * third // 3 // 8 * 8)
            pieces.append(file.read(HEAD_BYTES))

    def are_halves(width: int) -> bool:
        pairs = (np.frombuffer(piece, f"<u{width}", len(piece) // width // 2 * 2).reshape(-1, 2) for piece in pieces)
        return sum(_vote_on_halves(each, is_guessed=is_guessed) for each in pairs) > 0

    if kind.itemsize == 8 or not are_halves(kind.itemsize):
        return
    width = 2 * kind.itemsize
    while width < 8 and are_halves(width):
        width *= 2
    wider = "int64" if width == 8 else f"uint{8 * width}"
    raise ConfigError(
        f"data.dtype: read as {kind.name}, every second id of {path} is about 0, so its type is wider (ids that "
        f"really are like that need numpy.save); if it was written as bare {8 * width}-bit ids, set data.dtype: {wider}"
    )


def _vote_on_halves(pairs: "npt.NDArray[Any]", *, is_guessed: bool) -> int:
    """Return 1 if pairs of ids look like the halves of wider ids, -1 if they do not, and 0 if they are padding."""
    pairs = pairs[pairs[:, 1] != 256**pairs.itemsize - 1]  # these would be negative marks, such as -100
    largest_halves = [0]
    if pairs.itemsize == 2 and len(pairs):
        if is_guessed and (pairs[:, 0] > 255).sum() > 2:
            largest_halves.append(4)  # of an id below 327,680
        if pairs[:, 0].max() > 60_000:  # beyond 65,536 ids, the lower halves take all values
            largest_halves.append(15)  # of an id below 1,048,576
    vote = 0
    for largest in largest_halves:
        uneven = pairs[(pairs > largest).any(axis=1)]
        if len(uneven) >= _MIN_UNEVEN_PAIRS:
            if (uneven[:, 1] > largest).sum() <= max(2, len(uneven) // 100):
                return 1
            vote = -1
    return vote
