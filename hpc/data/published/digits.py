"""Digits: 1,797 handwritten digits of 8 x 8 pixels, embedded in scikit-learn.

Source: UCI, "Optical Recognition of Handwritten Digits", test part; see sklearn.datasets.load_digits.
"""

from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray

from structlearn.hpc.data.dataset import RawDataset, TensorSamples

FILE: Final = "datasets/data/digits.csv.gz"


def read_digits() -> RawDataset:
    """Read all samples: images uint8 (1797, 1, 8, 8) with the values 0 to 16 as published, classes int64."""
    rows = _load_rows()
    images = torch.from_numpy(rows[:, :-1].copy()).view(-1, 1, 8, 8)
    targets = torch.from_numpy(rows[:, -1].astype(np.int64))
    return RawDataset(TensorSamples(images, targets), None, None, tuple("0123456789"))


def _load_rows() -> NDArray[np.uint8]:
    """Return the pixels and class of each sample from scikit-learn's file. Importing it takes as long as torch does."""
    spec = find_spec("sklearn")
    if spec is not None and spec.origin and (path := Path(spec.origin).parent / FILE).is_file():
        return _parse_file(path)
    from sklearn.datasets import load_digits  # a version that keeps the file elsewhere

    return np.column_stack(load_digits(return_X_y=True)).astype(np.uint8)


@cache
def _parse_file(path: Path) -> NDArray[np.uint8]:
    """Parse the file once in a process: that takes as long as an epoch of a small model."""
    return np.loadtxt(path, delimiter=",", dtype=np.uint8)
