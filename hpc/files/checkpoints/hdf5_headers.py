"""A minimal HDF5 writer for contiguous arrays: the superblock, and a header for each dataset and group.

The structures follow the HDF5 File Format Specification 3.0, whose sections are cited below: superblock version 0,
object headers version 1, groups as link messages. They have no checksums; a checkpoint has its own.

h5py is not used because it takes 0.3 ms per dataset, however small, and holds the GIL and its own lock meanwhile. A
background thread that wrote with it would stall training.
"""

from collections.abc import Mapping
from functools import lru_cache
from struct import pack
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

_UNDEFINED_ADDRESS: Final = 2**64 - 1
_SUPERBLOCK, _HEAP = 96, 4096
"""Bytes of the superblock, and of the smallest global heap."""
_DATASPACE, _LINK_INFO, _DATATYPE, _FILL, _LINK, _LAYOUT, _GROUP_INFO, _ATTRIBUTE = 1, 2, 3, 5, 6, 8, 10, 12
"""Types of messages (IV.A.2)."""
ARRAYS_OFFSET: Final = _SUPERBLOCK + _HEAP
_MAX_COUNT: Final = 65_000
"""Limit on the members of a group and the bytes of a name: headers use 16-bit counts."""


class FileFrame(NamedTuple):
    """The bytes before and after a file's arrays, which are stored back to back, and each array's offset."""

    before: bytes
    after: bytes
    offsets: dict[str, int]


def build_frame(
    arrays: Mapping[str, npt.NDArray[Any]],
    group: str,
    format_name: str,
    version: int,
    links: Mapping[str, tuple[str, str]] | None = None,
) -> FileFrame:
    """Build the HDF5 metadata that surrounds arrays of integers or floats.

    Args:
        arrays: the datasets by path, in file order. Their values are not read.
        group: a top-level group that exists even if it is empty.
        format_name: the root attribute ``format``, a short string.
        version: the root attribute ``version``.
        links: further paths, each with the file and the path of its dataset. An empty file name means one of `arrays`.

    Raises:
        TypeError: a group has too many members, or a name is too long.
    """
    root: dict[str, Any] = {group: {}}
    offsets, position = {}, ARRAYS_OFFSET
    start = position + sum(array.nbytes for array in arrays.values())
    after = bytearray()
    for path, array in arrays.items():
        offsets[path] = position if array.nbytes else 0
        position += array.nbytes
    for path, (file, target) in ({path: ("", path) for path in arrays} | dict(links or {})).items():
        *folders, name = path.split("/")
        members = root
        for folder in folders:
            members = members.setdefault(folder, {})
        if file:
            members[name] = _pack_external_link(name, file, target)
            continue
        # A repeated array gets a header of its own, since h5py's `visit` would skip a second link to the same header.
        members[name], array = start + len(after), arrays[target]
        after += _pack_dataset_header(array.dtype, array.shape)
        after += pack("<QQ6x", offsets[target] or _UNDEFINED_ADDRESS, array.nbytes)

    def add(members: dict[str, Any], *more: bytes) -> int:
        if len(members) > _MAX_COUNT:
            raise TypeError(
                f"state: {len(members)} tensors side by side, but a checkpoint holds {_MAX_COUNT}; nest them"
            )
        messages = [*_GROUP, *more]
        for name, member in members.items():
            if isinstance(member, bytes):
                messages.append(member)
                continue
            head, padding = _pack_link(name)
            messages.append(head + pack("<Q", add(member) if isinstance(member, dict) else member) + padding)
        address = start + len(after)
        after.extend(_pack_object_header(*messages))
        return address

    heap, attributes = _pack_root_attributes(format_name.encode(), version)
    address = add(root, *attributes)
    return FileFrame(_pack_superblock(address, start + len(after)) + heap, bytes(after), offsets)


def _pack_superblock(root: int, size: int) -> bytes:
    """Return the superblock (II.A): addresses and lengths of 8 bytes, the file's size, the root's entry (III.C)."""
    return b"\x89HDF\r\n\x1a\n" + pack(
        "<5xBBxHH4x4Q8xQ24x", 8, 8, 4, 16, 0, _UNDEFINED_ADDRESS, size, _UNDEFINED_ADDRESS, root
    )


def _pad_to_8(content: bytes) -> bytes:
    return content + bytes(-len(content) % 8)


def _pack_message(kind: int, content: bytes) -> bytes:
    content = _pad_to_8(content)
    return pack("<HH4x", kind, len(content)) + content


def _pack_object_header(*messages: bytes) -> bytes:
    """Return an object header (IV.A.1.a) with one link to it."""
    content = b"".join(messages)
    return pack("<BxHII4x", 1, len(messages), 1, len(content)) + content


_GROUP: Final = (
    _pack_message(_LINK_INFO, pack("<2xQQ", _UNDEFINED_ADDRESS, _UNDEFINED_ADDRESS)),
    _pack_message(_GROUP_INFO, bytes(2)),
)


@lru_cache(maxsize=4096)
def _pack_link(name: str) -> tuple[bytes, bytes]:
    """Return a hard link with a name in UTF-8 (IV.A.2.g), as the bytes before and after its address."""
    text = name.encode()
    if len(text) > _MAX_COUNT:
        raise TypeError(
            f"state {name[:40]}...: a key of {len(text)} bytes, but a checkpoint holds {_MAX_COUNT}; shorten it"
        )
    content = pack("<BBBH", 1, 0x11, 1, len(text)) + text
    whole = _pack_message(_LINK, content + bytes(8))
    return whole[: 8 + len(content)], whole[16 + len(content) :]


def _pack_external_link(name: str, file: str, path: str) -> bytes:
    """Return a link to a dataset of another file in the same folder (IV.A.2.g)."""
    text, target = name.encode(), f"\0{file}\0/{path}\0".encode()
    return _pack_message(_LINK, pack("<4BH", 1, 0x19, 64, 1, len(text)) + text + pack("<H", len(target)) + target)


@lru_cache(maxsize=1024)
def _pack_dataset_header(dtype: np.dtype[Any], shape: tuple[int, ...]) -> bytes:
    """Return a contiguous dataset's header without its last 22 bytes: address, size and padding (IV.A.2.i)."""
    return _pack_object_header(
        _pack_message(_DATASPACE, _pack_dataspace(shape)),
        _pack_message(_DATATYPE, _pack_datatype(dtype)),
        _pack_message(_FILL, bytes([2, 2, 2, 1, 0, 0, 0, 0])),  # the library's default
        _pack_message(_LAYOUT, pack("<BB22x", 3, 1)),
    )[:-22]


def _pack_dataspace(shape: tuple[int, ...]) -> bytes:
    """Return a shape (IV.A.2.b)."""
    return pack(f"<BB6x{len(shape)}Q", 1, len(shape), *shape)


def _pack_datatype(dtype: np.dtype[Any]) -> bytes:
    """Return a type of integers or of IEEE floats (IV.A.2.d)."""
    bits, big = 8 * dtype.itemsize, dtype.str.startswith(">")
    if dtype.kind != "f":
        return pack("<BB2xIHH", 0x10, big | 8 * (dtype.kind == "i"), dtype.itemsize, 0, bits)
    about = np.finfo(dtype)
    fields = pack("<4BI", about.nmant, about.nexp, 0, about.nmant, about.maxexp - 1)
    return pack("<BBBxIHH", 0x11, big | 0x20, bits - 1, dtype.itemsize, 0, bits) + fields


@lru_cache(maxsize=1)
def _pack_root_attributes(format_name: bytes, version: int) -> tuple[bytes, tuple[bytes, bytes]]:
    """Return the global heap (III.E), which stores the variable-length string, and the two root attributes."""
    heap = b"GCOL" + pack("<B3xQH6xQ", 1, _HEAP, 1, len(format_name)) + _pad_to_8(format_name)
    heap += pack("<8xQ", _HEAP - len(heap))  # the rest is free
    text = pack("<BBBxI", 0x19, 1, 1, 16) + _pack_datatype(np.dtype("u1"))
    return heap.ljust(_HEAP, b"\0"), (
        _pack_attribute(b"format\0", text, pack("<IQI", len(format_name), _SUPERBLOCK, 1)),
        _pack_attribute(b"version\0", _pack_datatype(np.dtype("<i8")), pack("<q", version)),
    )


def _pack_attribute(name: bytes, datatype: bytes, value: bytes) -> bytes:
    """Return a scalar attribute (IV.A.2.m)."""
    fields = name, datatype, _pack_dataspace(())
    return _pack_message(_ATTRIBUTE, pack("<Bx3H", 1, *map(len, fields)) + b"".join(map(_pad_to_8, fields)) + value)
