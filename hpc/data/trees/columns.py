"""Arrays with a row for each sample, in a dict or a tuple, as a map-style dataset."""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.data.conversions import Conversions
from structlearn.hpc.data.custom.arrays import is_array, is_holdable
from structlearn.hpc.data.custom.stored_arrays import convert_rows, is_stored
from structlearn.hpc.data.reading.lazy_rows import LazyRows, Rows
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.collate import CollateError, array_to_tensor, stack_entries
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.tasks.batch_tree import Batch


def is_columns(value: Any) -> bool:
    """Return whether a value is an array, or dicts and tuples of arrays."""
    if isinstance(value, Mapping | tuple):
        return bool(value) and all(map(is_columns, value.values() if isinstance(value, Mapping) else value))
    return is_array(value) and getattr(value, "ndim", 1) > 0


class Columns:
    """A dataset whose samples have the structure of `tree`, with one row of each column.

    Args:
        tree: the columns; see :func:`is_columns`.
        what: name of the data in errors.
        float_type: the type that float64 becomes.

    Raises:
        ConfigError: the columns differ in length.
    """

    def __init__(self, tree: Any, what: str, float_type: torch.dtype = torch.float32) -> None:
        self.tree = _map_columns(partial(_to_column, what, float_type), tree)
        (first, column), *others = _named_columns(self.tree, "")
        self._length = len(column)
        for name, other in others:
            if len(other) != self._length:
                raise ConfigError(
                    f"{what} has {self._length} rows in {first}, but {len(other)} in {name}; give each column a row "
                    f"for each sample"
                )
        self.has_only_tensors = all(isinstance(each, Rows) for _, each in _named_columns(self.tree, ""))

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: int) -> Any:
        """Return a sample. Its tensors are copies, since a collate function may change them."""
        return _map_columns(lambda each: each[index].clone() if isinstance(each, Tensor) else each[index], self.tree)

    def read_samples(self, index: Indices) -> list[Any]:
        """Return some samples. A column that stays in its file is read for all of them at once."""
        rows, numbers = torch.from_numpy(index), index.tolist()

        def read_column(column: Rows | list[Any]) -> Iterator[Any]:
            if isinstance(column, LazyRows):
                return map(Tensor.clone, column.index_select(0, rows))
            return (column[number].clone() if isinstance(column, Tensor) else column[number] for number in numbers)

        columns = _map_columns(read_column, self.tree) if numbers else None
        return [_map_columns(next, columns) for _ in numbers]

    def select_rows(self, index: Indices) -> Batch:
        """Return the stacked samples, if all columns are tensors."""
        rows = torch.from_numpy(index)
        return _map_columns(lambda column: column.index_select(0, rows), self.tree)


def _to_column(what: str, float_type: torch.dtype, values: Any) -> Rows | list[Any]:
    if isinstance(values, list | LazyRows):
        return values
    convert = partial(array_to_tensor, float_type=float_type)
    if is_stored(values):
        keeps_type = isinstance(values, Tensor) and values.dtype != torch.float64
        return convert_rows(values, lambda rows, _: (torch.from_numpy if keeps_type else convert)(rows), what)
    if isinstance(values, Tensor):
        return values.detach().to("cpu", float_type if values.dtype == torch.float64 else values.dtype)
    array = np.asarray(values)
    return convert(array) if array.dtype.kind in "biufc" else list(array.tolist())


def hold_column(values: Any, what: str, conversions: Conversions) -> Rows | None:
    """Return all rows of an array, as a batch of them would be stacked; None unless that is a holdable tensor."""
    column = _to_column(what, conversions.float_type, values)
    if isinstance(column, list):
        try:
            column = stack_entries(column, conversions, is_target=False)
        except CollateError, IndexError:  # rows of several sizes, or none
            return None
    return column if isinstance(column, Rows) and is_holdable(column) else None


def _map_columns(function: Callable[[Any], Any], tree: Any) -> Any:
    if isinstance(tree, Mapping):
        return {key: _map_columns(function, value) for key, value in tree.items()}
    return tuple(_map_columns(function, each) for each in tree) if isinstance(tree, tuple) else function(tree)


def _named_columns(tree: Any, path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(tree, dict | tuple):
        for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree):
            yield from _named_columns(value, f"{path}[{key!r}]")
    else:
        yield path, tree
