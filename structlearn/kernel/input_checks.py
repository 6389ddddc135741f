"""Validation of the arguments of the kernel functions."""

from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

type Values = Tensor | npt.NDArray[Any]
MAX_ENTRIES: Final = 2**28
"""Maximum number of elements in one result: 2 GiB."""


def count_samples(what: str, given: Values) -> int:
    """Return the number of samples in a real, non-empty array with at least one axis, without reading its values."""
    array = isinstance(given, np.ndarray) and given.dtype.kind in "biuf"
    if not array and (not isinstance(given, Tensor) or given.is_complex()):
        kind = f"{type(given).__name__} {getattr(given, 'dtype', '')}".strip()
        raise ValueError(f"{what} must be a tensor or an array of real numbers, got {kind}; convert it")
    if not given.shape or 0 in given.shape:
        raise ValueError(f"{what} must have samples along the first axis, got the shape {tuple(given.shape)}")
    return len(given)


def as_finite_tensor(what: str, given: Values) -> Tensor:
    """Return a finite, real, non-empty array with at least one axis as a detached tensor."""
    count_samples(what, given)
    if not isinstance(given, Tensor):
        given = torch.from_numpy(given.copy())
    if not given.isfinite().all():
        raise ValueError(f"{what} must be finite, got NaN or infinity; remove or replace these values")
    return given.detach()


def check_size(what: str, entries: int, advice: str, most: int = MAX_ENTRIES) -> None:
    """Raise ValueError if a result would have too many elements."""
    if entries > most:
        raise ValueError(f"{what} would have {entries:,} numbers, and at most {most:,} are allowed; {advice}")
