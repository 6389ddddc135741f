"""Open a file of token ids: bare numbers as nanoGPT writes them, the same after llm.c's header, or an .npy file."""

from __future__ import annotations

import re
import struct
from typing import TYPE_CHECKING, Any, Final

from structlearn.hpc.runtime.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path

    import numpy.typing as npt

_HEADER_BYTES: Final = 1024
_HEADER_DTYPES: Final = {(20240520, 1): "uint16", (20240801, 7): "uint32"}
"""llm.c's header begins with three int32: a magic number, a version, and the number of tokens."""


def open_tokens(path: Path, dtype: str | None) -> npt.NDArray[Any]:
    """Map a file into memory, as one axis. Raises ConfigError if it holds no ids, or none of ``data.dtype``."""
    import numpy as np  # a configuration loads without it

    try:
        with path.open("rb") as file:
            head = file.read(1 << 14)
        if not head.startswith(b"\x93NUMPY") and path.suffix.lower() != ".npy":
            return _open_bin(path, head, dtype)
        ids = np.lib.format.open_memmap(path, mode="r")
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path}: cannot be read as token ids ({error}); write it again") from None
    if ids.dtype.kind not in "iu" or not ids.flags.c_contiguous:
        raise ConfigError(f"{path}: holds {ids.dtype} {ids.shape}, but token ids are integers in C order; convert it")
    if dtype not in {None, ids.dtype.name}:
        raise ConfigError(f"data.dtype: got {dtype}, but {path} holds {ids.dtype.name}; leave it out")
    return np.asarray(ids).reshape(-1)


def _open_bin(path: Path, head: bytes, dtype: str | None) -> npt.NDArray[Any]:
    import numpy as np

    magic, version, count = struct.unpack_from("<3i", head.ljust(12))
    declared = _HEADER_DTYPES.get((magic, version))
    kind = np.dtype(dtype or declared or "uint16").newbyteorder("<")
    offset = _HEADER_BYTES if declared else 0
    size = path.stat().st_size - offset
    if size % kind.itemsize or (declared and size != count * kind.itemsize):
        expected = f"the {count:,} ids that its header names" if declared else "a whole number of ids"
        raise ConfigError(
            f"data.dtype: the {size:,} bytes of {path} are not {expected}, as {kind.name}; name the type that it was "
            f"written with, or replace the file if it is cut off"
        )
    ids = np.asarray(np.memmap(path, kind, "r", offset))
    if not declared and len(ids) >= 256:
        _check_bare_ids(path, head, ids[: len(head)], is_guessed=dtype is None)
    return ids


def _check_bare_ids(path: Path, head: bytes, ids: npt.NDArray[Any], *, is_guessed: bool) -> None:
    """Raise ConfigError if the first ids of a file without a header are halves of wider numbers, or text."""
    largest_half = 4 if is_guessed and ids.max() > 255 else 0  # the upper half of an id below 327,680
    if ids[1::2].max() <= largest_half < ids[::2].max():
        raise ConfigError(
            f"data.dtype: read as {ids.dtype.name}, every second id of {path} is about 0, so its type is wider; name "
            f"the one that it was written with, such as uint32 or int64"
        )
    if is_guessed and b" " in head and not re.search(rb"[\x00-\x08]", head):  # small ids have such bytes
        raise ConfigError(f"{path}: this looks like text, not token ids; set data.name: text, or name data.dtype")
