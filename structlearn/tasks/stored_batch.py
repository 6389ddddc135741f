"""A batch as plain values, which a checkpoint or a worker's message can hold, and a stand-in for it.

The classes of a user's batch are neither imported nor unpickled. A stand-in has their fields, but not their methods.
"""

from collections import namedtuple
from collections.abc import Mapping, Sequence
from functools import cache
from types import SimpleNamespace
from typing import Any, Final

import numpy as np
from torch import Tensor
from torch.nn.utils.rnn import PackedSequence

from structlearn.tasks.batch_tree import Batch, is_record, record_fields

_TUPLE: Final = "fields of a namedtuple"
_RECORD: Final = "fields of an object"


def to_stored(batch: Batch) -> Any:
    """Return a batch as dicts, tuples, lists, plain tensors, numbers and text. Any other value becomes None."""
    if isinstance(batch, Tensor):
        return batch if type(batch) is Tensor else batch.as_subclass(Tensor)
    if isinstance(batch, Mapping):
        return {key: to_stored(value) for key, value in batch.items()}
    if isinstance(batch, tuple | list):
        entries = (tuple if isinstance(batch, tuple) else list)(map(to_stored, batch))
        names = getattr(batch, "_fields", None)
        return entries if names is None else {_TUPLE: list(names), "entries": entries}
    if isinstance(batch, np.ndarray | np.generic):
        return to_stored(batch.tolist())
    if is_record(batch) or any(isinstance(each, Tensor) for each in record_fields(batch).values()):
        return {_RECORD: to_stored(record_fields(batch))}
    return batch if type(batch) in {bool, int, float, str} else None


def from_stored(stored: Any) -> Batch:
    """Return the stand-in for the batch that :func:`to_stored` was given."""
    if isinstance(stored, Mapping):
        entries = {key: from_stored(value) for key, value in stored.items()}
        if _TUPLE in entries:
            return named_tuple(entries[_TUPLE], entries["entries"])
        return SimpleNamespace(**entries[_RECORD]) if _RECORD in entries else entries
    return type(stored)(map(from_stored, stored)) if isinstance(stored, tuple | list) else stored


def named_tuple(names: Sequence[str], entries: Sequence[Any]) -> tuple[Any, ...]:
    """Return a namedtuple with these fields: torch's `PackedSequence`, or a stand-in."""
    found: tuple[Any, ...] = _tuple_class(tuple(names))(*entries)
    return found


@cache
def _tuple_class(names: tuple[str, ...]) -> Any:
    return PackedSequence if names == PackedSequence._fields else namedtuple("Entries", names, rename=True)  # noqa: PYI024
