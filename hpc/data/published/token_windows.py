"""Windows of token ids or characters that stay in their files. One read gives a window's inputs and its targets."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from numpy.lib.stride_tricks import sliding_window_view
from torch import Tensor

from structlearn.hpc.data.dataset import TensorSamples
from structlearn.hpc.data.reading.lazy_rows import LazyRows, Rows, select_rows
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.runtime.errors import RunError

Ids = npt.NDArray[Any]
WindowReader = Callable[[Indices], Ids]
"""Takes the positions of n windows, and returns their ids as (n, length + 1): each with its last target."""


class Spans(NamedTuple):
    """The stretches of a text that hold some windows. Consecutive windows are in one stretch.

    Attributes:
        length: the tokens of a window, without its last target.
        starts: the position of each stretch in the text.
        counts: its number of tokens.
        places: the position of each window in the joined stretches.
    """

    length: int
    starts: Indices
    counts: Indices
    places: Indices

    @classmethod
    def of_windows(cls, length: int, starts: Indices) -> Spans:
        """Return the stretches of the windows that begin at these positions."""
        begins_span = np.ones(len(starts), np.bool_)
        begins_span[1:] = np.diff(starts) != length
        span_numbers = np.cumsum(begins_span) - 1
        places = length * np.arange(len(starts)) + span_numbers
        return cls(length, starts[begins_span], length * np.bincount(span_numbers) + 1, places)

    def cut_windows(self, joined: Ids) -> Ids:
        """Return the windows, (n, length + 1), given the ids of all stretches."""
        windows: Ids = sliding_window_view(joined, self.length + 1)[self.places]
        return windows


@dataclass(frozen=True, eq=False)
class TokenWindows(TensorSamples):
    """Lazy samples whose targets are their inputs, shifted by one.

    Attributes:
        windows: int32 (N, T + 1), from which a batch takes both.
    """

    windows: Rows = field(kw_only=True)

    def __getitem__(self, index: Tensor) -> tuple[Tensor, Tensor]:
        ids = self.windows.index_select(0, index).numpy()
        return _as_int64(ids[:, :-1]), _as_int64(ids[:, 1:])

    def select(self, index: Tensor) -> TokenWindows:
        """Return the samples with these indices."""
        inputs, targets, windows = (select_rows(rows, index) for rows in (self.inputs, self.targets, self.windows))
        return replace(self, inputs=inputs, targets=targets, windows=windows)


def _as_int64(ids: Ids) -> Tensor:
    return torch.from_numpy(ids.astype(np.int64, order="C"))


def count_windows(path: Path, size: int, length: int, unit: str) -> int:
    """Return how many windows, each with its last target, fit into `size` tokens. Raises RunError if none does."""
    if size <= length:
        raise RunError(
            f"{path}: {size} {unit}, but one sample takes {length + 1} (data.length + 1); "
            f"lower data.length or use a longer text"
        )
    return (size - 1) // length


def lazy_windows(read: WindowReader, start: int, count: int, length: int, checksum: int | None = None) -> TokenWindows:
    """Return `count` consecutive windows from the position `start` on."""

    def rows(columns: slice) -> LazyRows:
        return LazyRows(lambda index: _as_int64(read(start + length * index)[:, columns]), count, checksum)

    windows = LazyRows(lambda index: torch.from_numpy(read(start + length * index).astype(np.int32)), count)
    return TokenWindows(rows(slice(-1)), rows(slice(1, None)), is_fully_labelled=True, windows=windows)
