"""The index of one tar file: where its images are, and the labels that accompany them.

Only headers and label files are read. Nothing is extracted, and a member's name is never used as a path. Python parses
some ten thousand headers a second, so the index of a large file is cached under its inode, size and times.
"""

import contextlib
import hashlib
import json
import os
import posixpath
import tarfile
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from structlearn.hpc.config.data_files.plain_text import codec_name, decoding_error
from structlearn.hpc.images.file_scan import SETTLED_NS, has_image_suffix, is_system_name
from structlearn.hpc.images.label_table import LABEL_NAMES, fold_name
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.errors import ConfigError, RunError

CACHE_FOLDER: Final = "~/.cache/structlearn/tar-index-1"
CACHE_FROM_IMAGES: Final = 500
LABEL_SUFFIXES: Final = (".cls", ".json", ".txt")
"""Suffixes of the members that may hold an image's label. The first that gives a label is used for a whole shard."""
MAX_LABEL_BYTES: Final = 1 << 20
MAX_LABEL_LENGTH: Final = 200
_COMPRESSIONS: Final = {b"\x1f\x8b": "gunzip", b"BZh": "bunzip2", b"\xfd7zXZ": "unxz", b"\x28\xb5\x2f\xfd": "unzstd"}
"""The first bytes of a compressed file, and the program that unpacks it."""

_Members = dict[str, tuple[int, int]]
"""The offset and size of each member."""
_LabelReader = Callable[[str, str, tuple[int, int]], str]
"""Returns the label in a member, given its key, its suffix, and its offset and size."""


class TarIndex(NamedTuple):
    """The images of a tar file, in its order."""

    names: list[str]
    offsets: list[int]
    sizes: list[int]
    labels: list[str]
    """The label of each image; empty: it has none."""
    label_suffix: str
    """The suffix of the members that the labels are from; empty: there are none."""
    skipped: dict[str, int]
    """Number of other members, by extension."""
    file_size: int


def read_tar_index(path: Path, label_key: str | None = None, encoding: str | None = None) -> TarIndex:
    """Return the index of a tar file.

    Args:
        path: the file.
        label_key: the key of the label in .json members; None: .cls, a usual key in .json, or .txt.
        encoding: that of .cls and .txt members; None: UTF-8, and no key can change that.

    Raises:
        ConfigError: the file cannot be opened or is compressed, or a label does not decode.
        RunError: it is truncated or damaged.
    """
    try:
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            name = hashlib.sha256(os.fsencode(path.resolve()) + repr((label_key, encoding)).encode()).hexdigest()[:32]
            cache = Path(os.path.expanduser(CACHE_FOLDER), name)  # noqa: PTH111 - never raises
            stamp = b"%d %d %d %d" % (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
            with contextlib.suppress(OSError):
                content = cache.read_bytes()
                if content[:32] == hashlib.sha256(stamp + content[32:]).digest():
                    return TarIndex(*json.loads(content[32:]))
            settled = abs(time.time_ns() - status.st_ctime_ns) >= SETTLED_NS
            read_label = partial(_read_label, path, file, label_key, encoding)
            index = _index_images(read_label, *_read_headers(path, file, status.st_size), label_key, status.st_size)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read ({error.strerror or error}); see that you may read it") from None
    if settled and len(index.names) >= CACHE_FROM_IMAGES:
        content = json.dumps(index).encode()
        with contextlib.suppress(OSError):  # losing the cache only costs time
            cache.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(cache, hashlib.sha256(stamp + content).digest() + content, durable=False, mode=0o600)
    return index


def _read_headers(path: Path, file: BinaryIO, size: int) -> tuple[_Members, Counter[str]]:
    """Return the regular files of an archive, and the number of links and devices."""
    members: _Members = {}
    skipped, end, last = Counter[str](), 0, "its start"
    try:
        with tarfile.open(fileobj=file, mode="r:") as archive:
            for member in archive:
                if member.size < 0 or member.issparse():
                    raise tarfile.ReadError(f"{member.name} is a sparse file, or has a negative size")
                blocks = -(-member.size // tarfile.BLOCKSIZE) if member.isreg() else 0
                end, last = member.offset_data + blocks * tarfile.BLOCKSIZE, repr(member.name)
                name = _member_name(member.name)
                if member.isdir() or any(map(is_system_name, name.split("/"))):
                    continue
                if member.isreg():
                    members[name] = member.offset_data, member.size
                elif member.islnk() and _member_name(member.linkname) in members:  # tar stores hard-linked files once
                    members[name] = members[_member_name(member.linkname)]
                else:
                    skipped["links"] += 1
    except (tarfile.TarError, ValueError, OverflowError, MemoryError, RecursionError) as error:
        if not end:
            raise _no_archive_error(path, file, error) from None
        if end + tarfile.BLOCKSIZE <= size:
            raise RunError(f"{path}: is damaged after {last} ({error}); copy or write it again") from None
    _check_archive_end(path, file, end, size, last)
    return members, skipped


def _check_archive_end(path: Path, file: BinaryIO, end: int, size: int, last: str) -> None:
    """Check for zeros after the `last` member. tarfile stops silently at the file's end, and at a damaged header."""
    if end + tarfile.BLOCKSIZE > size:
        raise RunError(f"{path}: is truncated: it ends after {size:,} bytes, at {last}; copy or write it again")
    file.seek(end)
    if file.read(tarfile.RECORDSIZE * 128).strip(b"\0"):
        raise RunError(
            f"{path}: is damaged after {last}, at byte {end:,}; copy or write it again. If it is several archives "
            f"joined with cat, give them as separate shards"
        )


def _member_name(name: str) -> str:
    return "/".join(part for part in name.split("/") if part not in {"", ".", ".."})


def _no_archive_error(path: Path, file: BinaryIO, error: BaseException) -> ConfigError | RunError:
    file.seek(0)
    start = file.read(8)
    for magic, program in _COMPRESSIONS.items():
        if start.startswith(magic):
            return ConfigError(
                f"{path}: is compressed, but images are read from a tar file in random order; decompress each shard, "
                f"which leaves images about as large: {program} < {path.name} > NAME.tar"
            )
    return RunError(f"{path}: is no tar file, or is truncated ({error}); copy or write it again")


def _index_images(
    read_label: _LabelReader, members: _Members, skipped: Counter[str], label_key: str | None, file_size: int
) -> TarIndex:
    """Pair the images with their labels."""
    images = [name for name in members if has_image_suffix(name)]
    labels, suffix = dict[str, str | None](), ""
    for candidate in (".json",) if label_key else LABEL_SUFFIXES:
        sidecars = {name[: -len(candidate)]: each for name, each in members.items() if name.lower().endswith(candidate)}
        found = {
            image: key and read_label(key, candidate, sidecars[key])
            for image, key in _match_keys(images, sidecars).items()
        }
        if any(found.values()):
            labels, suffix = found, candidate
            break
    kept = [name for name in images if labels.get(name, "") is not None]
    others = members.keys() - set(kept)
    skipped.update(
        posixpath.splitext(name)[1].lower() or "without an ending"
        for name in sorted(others)
        if not (suffix and name.lower().endswith(suffix))
    )
    offsets, sizes = ([members[name][column] for name in kept] for column in (0, 1))
    return TarIndex(kept, offsets, sizes, [labels.get(name) or "" for name in kept], suffix, dict(skipped), file_size)


def _read_label(
    path: Path,
    file: BinaryIO,
    label_key: str | None,
    encoding: str | None,
    key: str,
    suffix: str,
    span: tuple[int, int],
) -> str:
    offset, size = span
    try:
        return _parse_label(os.pread(file.fileno(), min(size, MAX_LABEL_BYTES), offset), suffix, label_key, encoding)
    except UnicodeError:
        raise decoding_error(f"{path}: its member {key}{suffix}", encoding) from None


def _match_keys(images: list[str], sidecars: _Members) -> dict[str, str | None]:
    """Return the key of each image that has a label file; None for a further image of a sample, such as 1.mask.png.

    WebDataset's key ends at the first dot of a file's name. The name without its last suffix is tried before that.
    """
    keys: dict[str, str | None] = {}
    taken = set[str]()
    for exact in (True, False):
        for image in images:
            folder, slash, name = image.rpartition("/")
            key = folder + slash + (name.rpartition(".") if exact else name.partition("."))[0]
            if key in sidecars and image not in keys:
                keys[image] = None if key in taken else key
                taken.add(key)
    return keys


def _parse_label(content: bytes, suffix: str, label_key: str | None, encoding: str | None) -> str:
    """Return the label in a member's content; empty if it has none."""
    if suffix != ".json":
        return content.decode(codec_name(encoding)).strip()[:MAX_LABEL_LENGTH]
    try:
        value = json.loads(content)
    except ValueError, RecursionError:
        return ""
    if isinstance(value, dict):
        folded = {fold_name(key): each for key, each in value.items()}
        wanted = (fold_name(label_key),) if label_key else LABEL_NAMES
        value = next((folded[key] for key in wanted if key in folded), None)
    if isinstance(value, float):
        return repr(value).removesuffix(".0")
    return str(value).strip()[:MAX_LABEL_LENGTH] if isinstance(value, int | str) else ""
