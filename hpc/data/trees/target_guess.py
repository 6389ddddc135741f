"""Describe targets that a run leaves as they are (``data.convert_targets: false``).

Built-in models, methods and splits still ask for a task and its outputs. The answer is a guess, so nothing is converted
or refused by it.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from structlearn.hpc.data.custom.arrays import Array
from structlearn.hpc.data.custom.target_encoding import TargetScan, are_flags, guess_task
from structlearn.hpc.data.dataset import PartName, Task


def likely_task(batches: Sequence[Array], inputs: Any) -> Task:
    """Return the task that some batches of training targets suggest; `custom` if there is none."""
    kind = batches[0].dtype.kind
    if kind not in "biuf" or not all(np.isfinite(targets).all() for targets in batches):
        return "custom"
    if kind == "f" and not are_flags(batches):
        return "regression"
    if kind == "f":
        return "multilabel" if batches[0].ndim <= 2 else "regression"
    return guess_task(batches, inputs) or "multilabel"


def are_class_numbers(scans: Mapping[PartName, TargetScan]) -> bool:
    """Return whether targets can be numbers of classes. One negative number beside the class 0 may mark no label."""
    values = np.unique(np.concatenate([scan.values for scan in scans.values()]))
    negative = int((values < 0).sum())
    return not negative or (negative == 1 and 0 in values)
