"""Small representative samples of the training data, to calibrate a model and to compute its weights' saliency."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from math import prod
from operator import itemgetter
from typing import Any, Final

import numpy as np
import numpy.typing as npt
from torch import Tensor

from structlearn.hpc.data.dataset import DataSet
from structlearn.hpc.data.loading.batch_loader import Batch, BatchLoader
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.tasks.batch_tree import describe_tree, iter_tensors, split_batch
from structlearn.torch_utils.seeding import make_generator

SAMPLE_BOUNDS: Final = (8, 256)
"""Minimum and maximum number of calibration samples."""
MAX_VALUES: Final = 2**17
"""Total input values of these samples, within those bounds. The host holds the outputs of all layers for them."""
SAMPLES_PER_CLASS: Final = 10
"""Saliency samples per class."""
SAMPLES_WITHOUT_CLASSES: Final = 100
"""Saliency samples for a regression or a text, or if the classes are unknown until the samples are read."""


def calibration_inputs(dataset: DataSet, loader: BatchLoader, seed: int) -> Tensor:
    """Return the inputs of a few training samples on the host. They depend on neither world size nor batch size."""
    count = min(max(SAMPLE_BOUNDS[0], MAX_VALUES // prod(dataset.input_shape)), SAMPLE_BOUNDS[1], len(dataset.train))
    (batch,) = loader.indexed_batches(
        [make_generator(seed, "init", 1).choice(len(dataset.train), count, replace=False)]
    )
    inputs, *others = iter_tensors(split_batch(batch)[0])
    if others:
        raise ConfigError(
            f"data: the model is measured here on inputs that are one tensor, but a batch is {describe_tree(batch)}; "
            f"take a model.initialisation that needs no data"
        )
    return inputs.cpu().contiguous()


def saliency_batch_indices(dataset: DataSet, batch_size: int, seed: int) -> list[npt.NDArray[np.int64]]:
    """Return the indices of ten training samples per class, in batches of nearly equal size, for any world size."""
    train, generator = dataset.train, make_generator(seed, "sparsity", 3)
    if train.is_large:
        order = generator.choice(len(train), min(len(train), SAMPLES_WITHOUT_CLASSES), replace=False)
    else:
        order = generator.permutation(len(train))
    classes = train.strata if dataset.task == "classification" else None
    if classes is None:
        chosen = order[
            : max(SAMPLES_WITHOUT_CLASSES, SAMPLES_PER_CLASS * dataset.outputs * (dataset.task == "classification"))
        ]
    else:
        by_class = np.argsort(classes[order], kind="stable")
        ranked = classes[order][by_class]
        chosen = order[np.sort(by_class[np.arange(len(order)) - np.searchsorted(ranked, ranked) < SAMPLES_PER_CLASS])]
    count = -(-len(chosen) // batch_size)
    return np.array_split(chosen, max(1, min(count, len(chosen) // 2)))  # a BatchNorm needs two samples


@dataclass(frozen=True)
class FixedBatches:
    """A fixed list of training batches that is read again on each iteration."""

    loader: BatchLoader
    indices: list[npt.NDArray[np.int64]]
    inputs: Callable[[Batch], Any] = itemgetter(0)
    """Returns the model's inputs of a batch."""

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        return ((self.inputs(batch), split_batch(batch)[1]) for batch in self.loader.indexed_batches(self.indices))
