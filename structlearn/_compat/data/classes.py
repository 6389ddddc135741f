"""How earlier releases numbered the classes of custom data."""

from collections.abc import Collection, Mapping

import numpy as np
from torch import Tensor

from structlearn.hpc.data.custom.arrays import Array
from structlearn.hpc.data.dataset import PartName
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.regularizers.label_smoothing import IGNORE_INDEX


def unmatched_classes(targets: Mapping[PartName, Array], part: PartName, classes: Tensor) -> Indices | None:
    """Return the classes of a part as earlier versions numbered them, so that their runs recognize their samples."""
    train = targets["train"]
    if train.dtype.kind == "U" or (classes == IGNORE_INDEX).any() or (train == IGNORE_INDEX).any():
        return None
    return np.searchsorted(np.unique(train), targets[part]).astype(np.int64)


def has_class_for_ignored(classes: Collection[str]) -> bool:
    """Return whether a run has taken the ignored label, -100, for a class. It keeps that class."""
    return str(IGNORE_INDEX) in classes
