"""Read the collected file inside the zip file of `structlearn collect --artifact`. Nothing is unpacked to disk."""

import io
import zipfile
import zlib
from functools import lru_cache
from pathlib import Path
from typing import Final

from structlearn.analysis.records.record_schema import RecordError

_RECORDS_ENTRY: Final = "records.h5"


def open_artifact_records(path: Path) -> io.BytesIO:
    """Return an artifact's collected file. Raises RecordError or OSError."""
    about = path.stat()
    return io.BytesIO(_read_records(path, (about.st_ino, about.st_size, about.st_mtime_ns)))


@lru_cache(maxsize=1)  # each run opens the file again, and a compressed entry has no random access
def _read_records(path: Path, _version: tuple[int, int, int]) -> bytes:
    try:
        with zipfile.ZipFile(path) as archive:
            return archive.read(_RECORDS_ENTRY)
    except zipfile.BadZipFile, zlib.error, KeyError, EOFError, RuntimeError:
        raise RecordError(
            path,
            f"a zip file that is damaged, or has no {_RECORDS_ENTRY}",
            "what structlearn collect --artifact has written",
            "copy it again, or unpack it and give the folder or file with the records",
        ) from None
