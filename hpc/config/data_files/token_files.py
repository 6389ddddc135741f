"""Find the ids in a file: bare numbers as nanoGPT writes them, the same after llm.c's header, or an .npy file."""

from __future__ import annotations

import re
import struct
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from structlearn.hpc.runtime.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path

    import numpy as np
    import numpy.typing as npt

_HEADER_BYTES: Final = 1024
_HEADER_DTYPES: Final = {(20240520, 1): "uint16", (20240801, 7): "uint32"}
"""llm.c's header begins with three int32: a magic number, a version, and the number of tokens."""
_OTHER_FORMATS: Final = {
    rb"PK\x03\x04": "a zip file, as torch.save writes",
    rb"\x80\x02\x8a\x0a|\x80[\x04\x05]\x95.{4}\0{4}": "a pickle",
    rb"\x1f\x8b\x08[\0\x08]|BZh\d1AY&SY|\xfd7zXZ|\x28\xb5\x2f\xfd": "a compressed file",
    rb'.{4}\0{4}\{"': "a safetensors file",
    rb"GGUF": "a GGUF model",
    rb"\x89HDF": "an HDF5 file",
    rb"PAR1\x15|ARROW1": "a Parquet or Arrow file",
    rb"\x89PNG|\xff\xd8\xff[\xe0\xe1]": "an image",
    rb".{257}ustar[\0 ]": "a tar file",
    rb"MMIDIDX|LITPKDS": "a file with the header of Megatron or LitGPT",
}
"""Patterns for a file's first bytes. Each spans at least two ids, so that tokens do not match by chance."""


class TokenLayout(NamedTuple):
    """Where a file has its token ids."""

    path: Path
    dtype: np.dtype[Any]
    offset: int
    """Bytes before the first id."""
    tokens: int


def read_token_layout(path: Path, dtype: str | None) -> TokenLayout:
    """Read the beginning of a file. Raises ConfigError if it holds no ids, or none of ``data.dtype``."""
    import numpy as np  # a configuration loads without it

    try:
        with path.open("rb") as file:
            head = file.read(1 << 14)
        if not head.startswith(b"\x93NUMPY") and path.suffix.lower() != ".npy":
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
    import numpy as np

    if not head:
        raise ConfigError(f"{path}: this is an empty file, without token ids; write it again")
    magic, version, count = struct.unpack_from("<3i", head.ljust(12))
    declared = _HEADER_DTYPES.get((magic, version))
    if not declared and not dtype and (other := _other_format(head) or _other_numbers(head)):
        raise ConfigError(
            f"{path}: this looks like {other}, not uint16 token ids; write the ids with numpy's tofile or save, or "
            f"name their type in data.dtype"
        )
    kind = np.dtype(dtype or declared or "uint16").newbyteorder("<")
    offset = _HEADER_BYTES if declared else 0
    size = path.stat().st_size - offset
    if size % kind.itemsize or (declared and size != count * kind.itemsize):
        expected = f"the {count:,} ids that its header names" if declared else "a whole number of ids"
        raise ConfigError(
            f"data.dtype: the {size:,} bytes of {path} are not {expected}, as {kind.name}; name the type that it was "
            f"written with, or replace the file if it is cut off"
        )
    tokens = size // kind.itemsize
    if not declared and tokens >= 256:
        _check_bare_ids(path, head, np.fromfile(path, kind, min(tokens, len(head))), is_guessed=dtype is None)
    return TokenLayout(path, kind, offset, tokens)


def _other_format(head: bytes) -> str:
    if int.from_bytes(head[:4], "little") in {magic for magic, _ in _HEADER_DTYPES}:
        return "an unknown version of llm.c's format"
    return next((name for pattern, name in _OTHER_FORMATS.items() if re.match(pattern, head, re.DOTALL)), "")


def _other_numbers(head: bytes) -> str:
    """Return what the first bytes of a file evidently hold in place of uint16 ids; empty if they may be such ids."""
    import numpy as np

    ids = np.frombuffer(head, "<u2", len(head) // 2)
    distinct = np.unique(ids)
    if len(ids) < 256 or len(distinct) < 32 or _is_text(head):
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
        return "single bytes (uint8)"
    return ""


def _is_text(head: bytes) -> bool:
    return b" " in head and not re.search(rb"[\x00-\x08]", head)  # small ids have such bytes


def _check_bare_ids(path: Path, head: bytes, ids: npt.NDArray[Any], *, is_guessed: bool) -> None:
    """Raise ConfigError if the first ids of a file without a header are halves of wider numbers, or text."""
    largest_half = 4 if is_guessed and ids.max() > 255 else 0  # the upper half of an id below 327,680
    if ids[1::2].max() <= largest_half < ids[::2].max():
        raise ConfigError(
            f"data.dtype: read as {ids.dtype.name}, every second id of {path} is about 0, so its type is wider; name "
            f"the one that it was written with, such as uint32 or int64"
        )
    if is_guessed and _is_text(head):
        raise ConfigError(f"{path}: this looks like text, not token ids; set data.name: text, or name data.dtype")
