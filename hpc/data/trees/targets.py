"""What the targets of tree batches say about a dataset: the kind of task, the outputs, and each sample's class."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.data.custom.arrays import readable_by_numpy
from structlearn.hpc.data.custom.class_names import is_subset, stored_targets
from structlearn.hpc.data.dataset import Task
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.batcher import is_tensor_pair
from structlearn.hpc.data.trees.columns import Columns
from structlearn.hpc.data.trees.tree_hash import split_sample
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, describe_tree, iter_tensors, label_key, split_batch

TARGET_AXES: Final[Mapping[Task, tuple[range, str]]] = {
    "classification": (range(1, 2), "a class for each sample, (samples,)"),
    "sequence": (range(2, 3), "a class at each position, (samples, positions)"),
    "multilabel": (range(1, 3), "0 or 1 for each label, (samples, labels)"),
    "segmentation": (range(2, 6), "a class for each pixel, (samples, height, width)"),
}
"""The number of axes that the targets of a task may have, and their description."""


def infer_tree_task(batches: Sequence[Batch], name: str) -> Task:
    """Infer the task from some batches. Without a tensor of targets it is custom.

    Raises:
        ConfigError: the targets are text, or suit several tasks.
    """
    inputs, targets = split_batch(batches[0])
    if isinstance(targets, list) and targets and isinstance(targets[0], str):
        raise ConfigError(
            f"{name}: the targets are text, such as {targets[0][:30]!r}; number the classes from 0, in the dataset "
            f"(Hugging Face: class_encode_column) or in data.collate"
        )
    if not isinstance(targets, Tensor) or not targets.dim():
        return "custom"
    values = torch.cat([split_batch(each)[1].flatten() for each in batches])
    binary = bool(((values == 0) | (values == 1) | (values == IGNORE_INDEX)).all())
    widths = {split_batch(each)[1].shape[1:] for each in batches}
    if targets.is_floating_point():
        if not binary:
            return "regression"
        if not is_tensor_pair(batches[0]):  # as transformers decides; the model may bring its own loss
            return "multilabel" if targets.dim() == 2 and targets.shape[1] > 1 else "regression"
    elif widths <= {(), (1,)}:
        return "classification"
    elif targets.dim() > 2:
        return "segmentation"
    elif not binary or len(widths) > 1 or any(each.shape[:2] == targets.shape for each in iter_tensors(inputs)):
        return "sequence"
    raise ConfigError(
        f"data.task: the targets of {name.removeprefix('data.name: ')} are zeros and ones ({describe_tree(targets)}), "
        f"which suit several tasks; set data.task: {'multilabel, sequence' if targets.dim() > 1 else 'classification'}"
        f" or regression"
    )


def declared_classes(dataset: Any, targets: Tensor) -> tuple[str, ...]:
    """Return the names in a Hugging Face ``ClassLabel``, or in the attribute ``classes``; empty without either."""
    while is_subset(dataset):
        dataset = dataset.dataset
    features = getattr(dataset, "features", None)
    if isinstance(features, Mapping) and (key := label_key(features)):
        feature = features[key] if targets.dim() == 1 else getattr(features[key], "feature", None)
        if names := getattr(feature, "names", None):
            return tuple(map(str, names))
    classes = getattr(dataset, "classes", None)
    return tuple(map(str, classes)) if isinstance(classes, Iterable) else ()


def stored_classes(dataset: Any) -> Indices | None:
    """Return the class of each sample if it can be had without decoding the samples; else None.

    A transform or a collate function may still change them, so the caller compares them with a batch.
    """
    column = None
    with suppress(KeyError, TypeError, ValueError):  # they are read with the samples instead
        if is_subset(dataset):
            inner = stored_classes(dataset.dataset)
            column = None if inner is None else inner[np.asarray(dataset.indices)]
        elif isinstance(dataset, Columns):
            column = split_batch(dataset.tree)[1] if isinstance(dataset.tree, dict | tuple) else None
        elif isinstance(dataset, list):
            column = [split_sample(each)[1] for each in dataset]
        elif isinstance(getattr(dataset, "features", None), Mapping) and hasattr(dataset, "with_format"):
            key = label_key(dataset.features)
            column = dataset.with_format("numpy")[key][:] if key else None
        else:
            column = stored_targets(dataset)
        classes = np.asarray(readable_by_numpy(column))
        if classes.dtype.kind in "biu" and classes.shape == (len(dataset),):
            return classes.astype(np.int64)
    return None


@dataclass
class ClassScan:
    """The class numbers that occur in some targets.

    Attributes:
        values: the distinct numbers.
        largest_token: the largest input of (inputs, targets) pairs of tokens.
        targets: in a classification, the target of each sample that was read.
        samples: the number of samples, read or not; None for a stream whose end was not reached.
    """

    values: Indices = field(default_factory=lambda: np.empty(0, np.int64))
    largest_token: int = -1
    targets: Indices = field(default_factory=lambda: np.empty(0, np.int64))
    samples: int | None = None

    def add(self, classes: Indices) -> None:
        """Add class numbers."""
        self.values = np.union1d(self.values, classes)

    def add_batches(self, batches: Iterable[Batch]) -> Iterator[Indices]:
        """Add the targets of batches, and yield those of each."""
        for batch in batches:
            inputs, targets = split_batch(batch)
            if isinstance(inputs, Tensor) and inputs.dtype == torch.int64 and inputs.shape == targets.shape:
                self.largest_token = max(self.largest_token, int(inputs.max()))
            self.add(classes := targets.long().numpy())
            yield classes

    def check_not_negative(self, what: str) -> None:
        """Raise ConfigError if a number is negative, except for -100."""
        if len(negative := self.values[(self.values < 0) & (self.values != IGNORE_INDEX)]):
            raise ConfigError(
                f"{what} have {negative[0]}, but classes are numbered from 0; mark what has no label with "
                f"{IGNORE_INDEX}, and leave out a part without labels. For quantities, set data.task: regression"
            )
