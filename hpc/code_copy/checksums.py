"""The checksums in a run's record. Unlike a file's hash, that of Python ignores comments."""

import io
import tokenize
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from structlearn.hpc.code_copy.overlay.files import MAX_TEXT_BYTES, MISSING, read_original, short_hash


def code_checksum(name: str, content: bytes) -> str:
    """Return a file's checksum. That of Python ignores comments and blank lines, alike in all versions of Python."""
    if not name.endswith(".py") or len(content) > MAX_TEXT_BYTES:
        return short_hash(content)
    try:
        lines = io.StringIO(content.decode(), newline=None).readlines()
        for token in list(tokenize.generate_tokens(iter(lines).__next__)):
            row, column = token.start
            if token.type in {tokenize.COMMENT, tokenize.NL, tokenize.NEWLINE} and row <= len(lines):
                code = lines[row - 1][:column].rstrip()
                lines[row - 1] = f"{code}\n" if code else ""
    except tokenize.TokenError, SyntaxError, ValueError:  # the import will report it
        return short_hash(content)
    return short_hash("".join(lines).encode())


def file_checksum(file: Path) -> str:
    """Return the checksum of a file as it is on the disk; `MISSING` if it cannot be read."""
    try:
        return code_checksum(file.name, read_original(file))
    except OSError:
        return MISSING


@lru_cache(maxsize=100_000)
def version_checksum(file: Path, content_hash: str) -> str:
    """Return the checksum of the version of a file that has this hash; the hash itself if that version is gone."""
    with suppress(OSError):
        if file.suffix == ".py" and short_hash(content := read_original(file)) == content_hash:
            return code_checksum(file.name, content)
    return content_hash
