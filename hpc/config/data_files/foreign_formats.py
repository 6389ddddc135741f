"""Recognize files that hold no plain token ids, or hold them in a layout that is not read. No ``data.dtype`` helps."""

import re
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

from structlearn.hpc.runtime.errors import ConfigError

HEAD_BYTES: Final = 1 << 14
"""The beginning of a file that is looked at."""
_WRITE: Final = "write the ids with numpy.save"
_CONVERT: Final = f"{_WRITE}, as the guide 'Pre-train language models' shows"
_LITDATA: Final = "a chunk of litdata, which LitGPT writes", _CONVERT
_SIGNATURES: Final = {
    rb"PK\x03\x04": ("a zip file, as torch.save and numpy.savez write", _WRITE),
    rb"\x80\x02\x8a\x0a\x6c\xfc|\x80[\x02\x03]cnumpy|\x80[\x04\x05]\x95.{4}\0{4}": ("a pickle", _WRITE),
    rb"\x1f\x8b\x08[\0\x04\x08]|BZh\d1AY&SY|\xfd7zXZ|\x28\xb5\x2f\xfd|\x04\x22\x4d\x18|7z\xbc\xaf\x27\x1c": (
        "a compressed file",
        "unpack it",
    ),
    rb'.{4}\0{4}\{"[ -~]{4}': ("a safetensors file", _WRITE),
    rb"GGUF": ("a GGUF model", "give the files of the corpus"),
    rb"\x89HDF": ("an HDF5 file", _WRITE),
    rb"SQLite format 3\0": ("an SQLite database", _WRITE),
    rb"PAR1\x15": ("a Parquet file", _CONVERT),
    rb"ARROW1|\xff{4}.{3}\0[\x04\x10\x14]\0{3}": ("an Arrow file", _CONVERT),
    rb"LDFZ\d\d\0\0": _LITDATA,
    rb"\x89PNG|\xff\xd8\xff[\xe0\xe1]": ("an image", "give the files of the corpus"),
    rb".{257}ustar[\0 ]": ("a tar file", "unpack it"),
    rb"MMIDIDX": ("Megatron's index", "give the .bin file beside it"),
    rb"LITPKDS": ("a packed file of Lit-LLaMA or TinyLlama", _WRITE),
    rb"version https://git-lfs": ("a pointer of Git LFS", "get the file with git lfs pull"),
}
"""Each format and its remedy, by a pattern for its first bytes. It spans two ids or more, so none match by chance."""
_MIN_OFFSETS: Final = 16
_MDS_COLUMNS: Final = b'{"column_'


def check_not_foreign(path: Path, head: bytes) -> None:
    """Raise ConfigError, with the format's name, if a file with this beginning is of a known other format."""
    found = next((about for pattern, about in _SIGNATURES.items() if re.match(pattern, head, re.DOTALL)), None)
    if _has_offset_table(path, head) or _is_listed_chunk(path):
        found = _LITDATA
    elif _is_mds_shard(path, head):
        found = "a shard of MosaicML's streaming", _WRITE
    elif _is_tfrecord(head):
        found = "a TFRecord file", _WRITE
    if found:
        raise ConfigError(f"{path}: this is {found[0]}, and token ids are not read from that; {found[1]}")


def _has_offset_table(path: Path, head: bytes) -> bool:
    """Return whether a file begins with the number of its documents, and then the offsets of their starts and end."""
    count, *offsets = struct.unpack_from(f"<{max(2, len(head) // 4)}I", head.ljust(8))
    offsets = offsets[: count + 1]
    if not count or offsets[0] != 4 * (count + 2) or offsets != sorted(offsets):
        return False
    return len(offsets) >= _MIN_OFFSETS or int(offsets[-1]) == path.stat().st_size  # a few ids may rise by chance


def _is_mds_shard(path: Path, head: bytes) -> bool:
    """Return whether the names of columns follow the number of a file's samples and their offsets."""
    with path.open("rb") as file:
        file.seek(4 * (int.from_bytes(head[:4], "little") + 2))
        return file.read(len(_MDS_COLUMNS)) == _MDS_COLUMNS


def _is_listed_chunk(path: Path) -> bool:
    """Return whether litdata's index names a file as a compressed chunk, which has no table to be seen."""
    if re.fullmatch(r"chunk-\d+-\d+\.[\w:]+\.bin", path.name):
        with suppress(OSError):
            return path.name.encode() in path.with_name("index.json").read_bytes()
    return False


def _is_tfrecord(head: bytes) -> bool:
    """Return whether a file begins with a record's length, a checksum, and a protocol buffer of that length."""
    found = re.match(rb"(.{4})\0{4}.{4}\n([\x80-\xff]{0,4}[\x01-\x7f])\n", head, re.DOTALL)
    if not found:
        return False
    inner = sum((byte & 0x7F) << 7 * place for place, byte in enumerate(found[2]))
    return int.from_bytes(found[1], "little") == 1 + len(found[2]) + int(inner)
