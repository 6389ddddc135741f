"""Text under ``data.legacy_reader``: any valid UTF-8 is read as such, even if it is binary data or UTF-16."""

from contextlib import suppress
from pathlib import Path

from structlearn._compat.data.notes import legacy_reading_note
from structlearn.hpc.config.data_files.text_decoding import detect_text_encoding
from structlearn.hpc.config.sections.data import TextFiles
from structlearn.hpc.data.published.character_text import TextFile, TextOpener, open_text
from structlearn.hpc.runtime.errors import RunError


def text_opener(config: TextFiles) -> TextOpener:
    """Return the function with which a run opens its files."""
    return open_as_utf8 if config.legacy_reader else open_text


def open_as_utf8(path: Path) -> tuple[TextFile, tuple[str, ...]]:
    """Return the text of a file, and notes for the user."""
    if not _is_utf8_text(path):
        with suppress(UnicodeDecodeError):  # no run has begun on such a file
            note = legacy_reading_note(f"{path} is no UTF-8 text, but its bytes are read as characters")
            return TextFile(path, "utf-8-sig"), (note,)
    return open_text(path)


def _is_utf8_text(path: Path) -> bool:
    try:
        return detect_text_encoding(path) == "utf-8-sig"
    except RunError:
        return False
