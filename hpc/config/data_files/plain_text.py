"""Decode a user's file in the encoding that ``data.encoding`` names, and refuse what is no text in it.

The encoding is never guessed: most code pages decode any bytes, so a wrong guess would garble names without an error.
An `encoding` of None stands for UTF-8 in a file to which no key applies.
"""

import codecs
import re
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import IO, Final

from structlearn.hpc.config.sections.data_common import check_encoding
from structlearn.hpc.runtime.errors import ConfigError

_BLOCK_BYTES: Final = 1 << 16
_BINARY_FORMATS: Final = {
    rb"\x1f\x8b|BZh\d1AY&SY|\xfd7zXZ|\x28\xb5\x2f\xfd": "a compressed file",
    rb"PK\x03\x04": "a zip file, such as .npz, .pt, .docx or .xlsx",
    rb".{257}ustar[\0 ][0 ]": "a tar file",
    rb"\x93NUMPY": "a NumPy array",
    rb"\x80[\x02-\x05]": "a pickle",
    rb"PAR1\x15": "a Parquet file",
    rb"\x89HDF": "an HDF5 file",
    rb"\x89PNG|\xff\xd8\xff|GIF8[79]a|BM.{4}\0{4}": "an image",
    rb"%PDF-\d": "a PDF",
}
"""Patterns for the first bytes of files that may hold long stretches of text."""
_CONTROL: Final = re.compile(r"[\x00-\x06\x0e-\x19\x1c-\x1f]")
"""Control characters, without those of ordinary texts and terminal logs."""
_MAX_CONTROL_SHARE: Final = 0.1
"""The limit for UTF-8, where some are separators. UTF-16 and small 16-bit numbers have 50 %, bytes below 65 35 %."""
_MAX_CONTROL_SHARE_OF_OTHERS: Final = 0.02
"""The limit for other encodings, which may decode any bytes. Random ones have 9 %."""
_WESTERN_ENCODINGS: Final = ("cp1252", "latin-1")
"""They decode nearly any bytes, so a model may have been trained on a file of another code page in one of them."""


class EncodingError(ConfigError):
    """A file is no text in the encoding that it is read in."""


def parse_encoding(given: object) -> str:
    """Return a value of ``data.encoding`` that is given outside a configuration. Raises ConfigError."""
    try:
        return check_encoding(str(given))
    except ValueError as error:
        raise ConfigError(f"data.encoding: got {given!r}; {error}") from None


def codec_name(encoding: str | None) -> str:
    """Return the codec that reads an encoding. That of UTF-8 skips a byte-order mark."""
    name = codecs.lookup(encoding or "utf-8").name
    return "utf-8-sig" if name == "utf-8" else name


def read_text(path: Path, file: IO[bytes], encoding: str | None) -> str:
    """Return the text of an open file, with its line ends as they are. Errors are those of :func:`check_text`."""
    check_text(path, file, encoding)
    return file.read().decode(codec_name(encoding))


def check_text(path: Path, file: IO[bytes], encoding: str | None) -> None:
    """Read an open file through, and rewind it.

    Raises:
        EncodingError: it is binary, some bytes are not in the encoding, or it is UTF-8 that the encoding would garble.
    """
    codec = codec_name(encoding)
    if _would_garble_utf8(file, codec):
        raise EncodingError(
            f"{path}: is text in UTF-8, which data.encoding: {encoding} would garble; set data.encoding: utf-8, and "
            f"save any other files that are read with it as UTF-8"
        )
    file.seek(0)
    decode_start(path, file.read(_BLOCK_BYTES), encoding)
    file.seek(0)
    decoder, line = codecs.getincrementaldecoder(codec)(), 1
    try:
        for block in iter(partial(file.read, _BLOCK_BYTES), b""):
            line += decoder.decode(block).count("\n")
        decoder.decode(b"", final=True)
    except UnicodeError as error:
        if isinstance(error, UnicodeDecodeError):
            line += error.object[: error.start].count(b"\n")
        raise decoding_error(f"{path}: line {line}", encoding) from None
    file.seek(0)


def decoding_error(place: str, encoding: str | None) -> EncodingError:
    """Return the error for bytes that do not decode. `place` names the file, and the part of it."""
    example = "cp1252" if codec_name(encoding) == "utf-8-sig" else "utf-8"
    remedy = _remedy(encoding, f"{example} (others are cp1251, latin-1 and utf-16)")
    return EncodingError(f"{place} is not text in {encoding or 'utf-8'}; {remedy}")


def check_same_decoding(place: str, found: Iterable[str], known: Iterable[str], encoding: str | None) -> None:
    """Raise EncodingError if a name that is new to a model has the bytes of one that it knows in a Western encoding.

    Args:
        place: names the file.
        found: names of classes, columns or categories in the file.
        known: those that the model was trained on.
        encoding: that in which the file was read.
    """
    if codec_name(encoding) == "utf-8-sig":
        return
    ours, theirs = set(found), set(known)
    absent = theirs - ours
    for name in sorted(ours - theirs):
        for other in _WESTERN_ENCODINGS:
            trained = None
            with suppress(UnicodeError):
                trained = name.encode(codec_name(encoding)).decode(other)
            if trained in absent:
                raise EncodingError(
                    f"{place}: {name!r} in {encoding} is known to the model as {trained!r}, because its training has "
                    f"read these bytes in {other}; set data.encoding: {other} for this run, or train again in a new "
                    f"run_dir"
                )


def _would_garble_utf8(file: IO[bytes], codec: str) -> bool:
    """Return whether a file is valid UTF-8, which other text hardly ever is, and a codec reads it differently."""
    if codec == "utf-8-sig":
        return False
    decoder, differs = codecs.getincrementaldecoder("utf-8")(), "a".encode(codec) != b"a"
    try:
        for block in iter(partial(file.read, _BLOCK_BYTES), b""):
            if "\0" in decoder.decode(block):  # as in UTF-16 without a byte-order mark
                return False
            differs = differs or not block.isascii()
        decoder.decode(b"", final=True)
    except UnicodeDecodeError:
        return False
    return differs and file.tell() > 0


def decode_start(path: Path, head: bytes, encoding: str | None) -> str:
    """Return the first bytes of a file as text, only to recognize its form: wrong bytes are replaced.

    Raises:
        EncodingError: they show that the file would be garbage even if it decodes.
    """
    other_data = 'token ids need data.name: tokens, and other data a function (data.name: "module:function")'
    for pattern, kind in _BINARY_FORMATS.items():
        if re.match(pattern, head, re.DOTALL):
            advice = f"give plain text; {other_data}" if encoding else "give plain text in UTF-8"
            raise EncodingError(f"{path}: this is no text, but {kind}; {advice}")
    codec = codec_name(encoding)
    try:
        text = codecs.getincrementaldecoder(codec)("replace").decode(head)
    except UnicodeError:  # utf-16 needs a byte-order mark
        text = head.decode("latin-1")
    if text.startswith("\ufeff") and codec.endswith(("-le", "-be")):
        raise EncodingError(f"{path}: begins with a byte-order mark; set data.encoding: {codec[:-3]}, which skips it")
    start = text[:_BLOCK_BYTES]
    is_utf8 = codec == "utf-8-sig" and "\ufffd" not in start
    if len(_CONTROL.findall(start)) > len(start) * (_MAX_CONTROL_SHARE if is_utf8 else _MAX_CONTROL_SHARE_OF_OTHERS):
        remedy = _remedy(encoding, "utf-16 (without a byte-order mark: utf-16-le or utf-16-be)")
        raise EncodingError(
            f"{path}: this is no text in {encoding or 'utf-8'}: it begins with many control characters, as UTF-16 and "
            f"binary data do; {remedy}" + (f"; {other_data}" if encoding else "")
        )
    return text


def _remedy(encoding: str | None, example: str) -> str:
    if encoding is None:
        return "save it as UTF-8"
    return f"name its encoding, as in data.encoding: {example}, or save it as UTF-8"
