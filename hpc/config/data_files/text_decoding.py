"""Tell text from binary files, and find its encoding."""

import codecs
import re
import unicodedata
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from structlearn.hpc.runtime.errors import ConfigError, RunError

_HEAD_BYTES: Final = 1 << 16
_BYTE_ORDER_MARKS: Final = {  # UTF-32 first: its mark begins with that of UTF-16
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_BINARY_FORMATS: Final = {
    rb"\x1f\x8b|BZh\d1AY&SY|\xfd7zXZ|\x28\xb5\x2f\xfd": "a compressed file",
    rb"PK\x03\x04": "a zip file, such as .npz, .pt, .docx or .xlsx",
    rb".{257}ustar[\0 ][0 ]": "a tar file",
    rb"\x93NUMPY": "a NumPy array",
    rb"\x80[\x02-\x05]": "a pickle",
    rb"PAR1\x15": "a Parquet file",
    rb"\x89HDF": "an HDF5 file",
    rb"\x89PNG|\xff\xd8\xff|GIF8[79]a": "an image",
    rb"%PDF-\d": "a PDF",
}
"""Patterns for the first bytes of files that may hold long stretches of text."""
_CONTROL: Final = re.compile(r"[\x00-\x06\x0e-\x19\x1c-\x1f]")
"""Control characters, without those of ordinary texts and terminal logs."""
_MAX_CONTROL_SHARE: Final = 0.1
"""The limit for UTF-8 text, where some are separators. Small 16-bit numbers have 50 %, bytes below 65 have 35 %."""
_STRAY_SHARE: Final = 0.001
"""Characters that are rarer than this say nothing about a file."""
_MAX_ACCENTED_SHARE: Final = 0.2
"""The limit for text in Windows-1252. The code pages of other scripts have far more bytes above 127."""


def detect_text_encoding(path: Path) -> str:
    """Return the encoding in which all of a file can be read: UTF-8, UTF-16, UTF-32 or Windows-1252.

    Raises:
        ConfigError: the file is binary.
        RunError: it is damaged, or in another encoding.
    """
    with path.open("rb") as file:
        head = file.read(_HEAD_BYTES)
    encoding = detect_wide_encoding(head)
    if encoding is None:
        _check_not_binary(path, head)
        encoding = "utf-8-sig"
    decoder, position = codecs.getincrementaldecoder(encoding)(), 0
    try:
        for block in _read_blocks(path):
            position += len(block)
            decoder.decode(block)
        decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        if encoding == "utf-8-sig" and _is_windows_1252(path):
            return "cp1252"
        position += error.start - len(error.object)
        raise RunError(
            f"{path}: not {error.encoding.upper()} text at byte {position} ({error.reason}); convert it to UTF-8"
        ) from error
    return encoding


def _read_blocks(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        yield from iter(lambda: file.read(_HEAD_BYTES), b"")


def detect_wide_encoding(head: bytes) -> str | None:
    """Return the encoding of a file that begins with these bytes, if it is text in UTF-16 or UTF-32."""
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if head.startswith(mark):
            return encoding
    if b"\0" not in head or not _has_many_controls(head):  # every space and line break has a zero byte
        return None
    for encoding in ("utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be"):
        try:
            text = codecs.getincrementaldecoder(encoding)().decode(head)
        except UnicodeDecodeError:
            continue
        if _is_written_text(text):
            return encoding
    return None


def _is_written_text(text: str) -> bool:
    """Return whether characters are a text. Token numbers decode too, but to controls and unassigned code points."""
    counts = Counter(text)
    strange = sum(
        count
        for character, count in counts.items()
        if _CONTROL.match(character) or unicodedata.category(character) in {"Cn", "Co"}
    )
    has_breaks = counts[" "] + counts["\n"] + counts["\r"] > 1 + _STRAY_SHARE * len(text)
    return strange < _STRAY_SHARE * len(text) and (text.isascii() or has_breaks)


def _check_not_binary(path: Path, head: bytes) -> None:
    """Raise ConfigError if a file that is neither UTF-16 nor UTF-32 is no text."""
    kind = next((name for pattern, name in _BINARY_FORMATS.items() if re.match(pattern, head, re.DOTALL)), None)
    if kind or _has_many_controls(head):
        raise ConfigError(
            f"{path}: this is no text, but {kind or 'binary data, perhaps token numbers'}; give data.name: text the "
            f"plain text, set data.name: tokens for token ids, or return the samples from a function of your own "
            f'(data.name: "module:function")'
        )


def _has_many_controls(head: bytes) -> bool:
    """Return whether bytes have more control characters than a text in UTF-8 or in a code page has."""
    try:
        codecs.getincrementaldecoder("utf-8")().decode(head)
        allowed = _MAX_CONTROL_SHARE
    except UnicodeDecodeError:
        allowed = _STRAY_SHARE
    return len(_CONTROL.findall(head.decode("latin-1"))) > allowed * len(head)


def _is_windows_1252(path: Path) -> bool:
    """Return whether a file that is not UTF-8 is a Western text, rather than damaged UTF-8 or another script."""
    decoder, accented, in_utf8 = codecs.getincrementaldecoder("utf-8")("ignore"), 0, 0
    for block in _read_blocks(path):
        try:
            ascii_length = len(block.decode("cp1252").encode("ascii", "ignore"))
        except UnicodeDecodeError:
            return False
        in_utf8 += len(decoder.decode(block).encode()) - ascii_length
        accented += len(block) - ascii_length
    return accented <= _MAX_ACCENTED_SHARE * path.stat().st_size and 2 * in_utf8 < accented
