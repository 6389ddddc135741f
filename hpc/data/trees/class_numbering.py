"""The classes of trees with one whole number or name as their target, where the dataset declares none.

If the model gets its number of outputs from the data, these numbers are read as those of (input, target) pairs are:
quantities need ``data.task``, and ids, years or -1 and 1 are renumbered from 0. A model with outputs of its own gets
them as they are, because its head or its loss gives them their meaning.
"""

import re
from collections.abc import Mapping
from typing import Final

import numpy as np

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data.custom.arrays import Array
from structlearn.hpc.data.custom.target_encoding import TargetScan, check_two_classes, without_ignored
from structlearn.hpc.data.dataset import PartName
from structlearn.hpc.data.integer_targets import are_mostly_distinct, quantity_notes
from structlearn.hpc.data.prior_training import PriorTraining, legacy_reading_note
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.regularizers.label_smoothing import IGNORE_INDEX

RENUMBERED_KEY: Final = "renumbered"
"""Key in a dataset's metadata: its labels are the targets that the user gives, and the model gets their indices."""
_MAX_FIRST_CLASS: Final = 100
"""Thousands of samples of classes that are numbered from 0 include a smaller one."""


def number_classes(
    scans: Mapping[PartName, TargetScan],
    largest_token: int,
    config: CustomData,
    prior: PriorTraining,
    *,
    sizes_model: bool,
) -> tuple[Array | None, tuple[str, ...]]:
    """Return the target that each class stands for, or None if targets are class numbers; and notes for the user.

    Args:
        scans: the targets of each part that were read before the run.
        largest_token: the largest int64 input of some samples; 0 without such inputs.
        config: the ``data`` section.
        prior: the model's prior training.
        sizes_model: whether the model gets its number of outputs from the data.

    Raises:
        ConfigError: the targets may be quantities, or are all of one class.
    """
    train, what = without_ignored(scans["train"].rows), f"the targets of {config.name}"
    values = np.unique(np.concatenate([scan.values for scan in scans.values()]))
    is_complete = all(scan.is_complete for scan in scans.values())
    if config.encode_targets and is_complete and not prior.classes:
        check_two_classes(values, scans["train"].rows, f"data: {what}")
    if values.dtype.kind == "U":
        return np.union1d(values, list(prior.classes)) if prior.classes else values, ()
    if prior.classes:
        return _trained_classes(list(prior.classes), prior.evaluated), ()
    if not sizes_model or not len(train):
        return None, ()
    notes = quantity_notes(train, what) if config.task == "auto" else ()
    if 0 <= values[0] <= values[-1] < 2 * largest_token:  # they may be tokens too, such as the next word
        return None, notes
    if config.task == "auto" and _may_be_quantities(train, scans["train"].samples):
        fault = f"{what} are whole numbers from {train.min()} to {train.max()}, which may be classes or quantities"
        if not config.legacy_reader:
            raise ConfigError(f"data.task: {fault}; set data.task: classification, or regression")
        return None, (legacy_reading_note(f"{fault}, and are taken for {values[-1] + 1:,} classes"),)
    gaps = values[-1] + 1 - len(values)
    is_numbered = values[0] == 0 and (gaps == 0 if config.encode_targets else gaps < len(values))
    # A negative target that training lacks marks a part without labels. A class that was not read needs its output.
    can_renumber = train.min() < 0 or (values[0] >= 0 and is_complete)
    return values if can_renumber and not is_numbered and not config.legacy_reader else None, notes


def _may_be_quantities(train: Indices, samples: int | None) -> bool:
    """Return whether most targets are distinct, and cannot be numbers of classes that each have a sample."""
    if not are_mostly_distinct(len(np.unique(train)), len(train)):
        return False
    if train.min() < 0:
        return True
    return bool(train.min() > _MAX_FIRST_CLASS if samples is None else train.max() >= samples)


def _trained_classes(labels: list[str], evaluated: Mapping[str, object] | None) -> Indices | None:
    """Return the targets that the classes of a trained model stand for, if they were renumbered."""
    if evaluated is not None and not evaluated.get(RENUMBERED_KEY):
        return None
    if not all(re.fullmatch(r"-?\d+", label) for label in labels) or str(IGNORE_INDEX) in labels:
        return None
    values = np.array(labels, np.int64)
    return None if np.array_equal(values, np.arange(len(values))) else values
