"""The two forms in which a record is stored, behind one interface: the same checks are made of both."""

from __future__ import annotations

from typing import Any, Protocol

import h5py
import numpy as np

from structlearn.analysis.packed import unpack


class Stored(Protocol):
    """A record that has not been validated yet.

    Attributes:
        attributes: Its attributes, as Python values.
        config: The parsed value of the YAML attribute `config`; None if it has not been parsed yet.
    """

    attributes: dict[str, Any]
    config: Any

    def __contains__(self, name: str) -> bool: ...

    def is_group(self, name: str) -> bool:
        """Return whether there is a group at a path."""

    def array(self, name: str) -> np.ndarray | None:
        """Return the dataset at a path; None if there is none."""

    def below(self, name: str) -> list[str]:
        """Return the paths of all datasets within a group, relative to it, in the order of their names."""


class InHdf5(Stored):
    """A record in an open HDF5 file.

    This uses h5py's low-level API: for a short column, creating a `Dataset` takes longer than reading it.
    """

    def __init__(self, group: h5py.Group) -> None:
        self._group, self._id = group, group.id
        self.attributes = {name: plain(value) for name, value in group.attrs.items()}
        self.config = None

    def __contains__(self, name: str) -> bool:
        return name.encode() in self._id

    def is_group(self, name: str) -> bool:
        """Return whether there is a group at a path."""
        return isinstance(self._open(name), h5py.h5g.GroupID)

    def array(self, name: str) -> np.ndarray | None:
        """Read a dataset."""
        if not isinstance(node := self._open(name), h5py.h5d.DatasetID):
            return None
        shape, dtype = node.shape, node.dtype
        if not shape or dtype.kind not in "iuf":
            return np.asarray(self._group[name][()])
        values: np.ndarray = np.zeros(shape, dtype)
        node.read(h5py.h5s.ALL, h5py.h5s.ALL, values)
        return values

    def below(self, name: str) -> list[str]:
        """List the datasets within a group."""
        found: list[str] = []
        if self.is_group(name):
            self._group[name].visit(found.append)
        return [each for each in found if not self.is_group(f"{name}/{each}")]

    def _open(self, name: str) -> Any:
        try:
            return h5py.h5o.open(self._id, name.encode())
        except KeyError:
            return None


class Packed(Stored):
    """A record's packed copy."""

    def __init__(self, copy: bytes) -> None:
        ((about, self._nodes),) = unpack(copy)
        self.attributes, self.config = dict(about["attributes"]), about["config"]

    def __contains__(self, name: str) -> bool:
        return name in self._nodes

    def is_group(self, name: str) -> bool:
        """Return whether there is a group at a path."""
        return name in self._nodes and self._nodes[name] is None

    def array(self, name: str) -> np.ndarray | None:
        """Return a view of a dataset."""
        return self._nodes.get(name)

    def below(self, name: str) -> list[str]:
        """List the datasets within a group."""
        found = [path for path, array in self._nodes.items() if array is not None and path.startswith(f"{name}/")]
        return [path.removeprefix(f"{name}/") for path in sorted(found, key=lambda path: path.split("/"))]


def plain(value: Any) -> Any:
    """Convert a numpy scalar or bytes, as h5py returns them, to an ordinary Python value."""
    if isinstance(value, bytes):
        return value.decode("utf-8", errors="replace")
    return value.item() if isinstance(value, np.generic) else value
