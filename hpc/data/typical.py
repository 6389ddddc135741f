"""Small representative samples of the training data, to calibrate a model and to compute its weights' saliency."""

from collections.abc import Iterator
from dataclasses import dataclass
from math import prod
from typing import Final

import numpy as np
import numpy.typing as npt
from torch import Tensor

from structlearn.hpc.data.batches import Batch, Batches
from structlearn.hpc.data.dataset import DataSet, Part
from structlearn.seeding import generator

SAMPLES: Final = (8, 256)
"""Minimum and maximum number of calibration samples."""
VALUES: Final = 2**17
"""Total input values of these samples, within those bounds. The host holds the outputs of all layers for them."""
EACH: Final = 10
"""Saliency samples per class."""
WITHOUT_CLASSES: Final = 100
"""Saliency samples for a regression or a text, or if the classes are unknown until the samples are read."""


def typical(dataset: DataSet, feed: Batches, seed: int) -> Tensor:
    """Return the inputs of a few training samples on the host. They depend on neither world size nor batch size."""
    count = min(max(SAMPLES[0], VALUES // prod(dataset.input_shape)), SAMPLES[1], len(dataset.train))
    ((inputs, _),) = feed.chosen([generator(seed, "init", 1).choice(len(dataset.train), count, replace=False)])
    return inputs.cpu().contiguous()


def for_scores(dataset: DataSet, batch_size: int, seed: int) -> list[npt.NDArray[np.int64]]:
    """Return the indices of ten training samples per class, in batches of nearly equal size, for any world size."""
    train, order = dataset.train, generator(seed, "sparsity", 3).permutation(len(dataset.train))
    classes = None
    if dataset.task == "classification":
        classes = train.targets.numpy() if isinstance(train, Part) else train.strata
    if classes is None or classes.ndim > 1:
        chosen = order[: max(WITHOUT_CLASSES, EACH * dataset.outputs * (dataset.task == "classification"))]
    else:
        by_class = np.argsort(classes[order], kind="stable")
        ranked = classes[order][by_class]
        chosen = order[np.sort(by_class[np.arange(len(order)) - np.searchsorted(ranked, ranked) < EACH])]
    count = -(-len(chosen) // batch_size)
    return np.array_split(chosen, max(1, min(count, len(chosen) // 2)))  # a BatchNorm needs two samples


@dataclass(frozen=True)
class Chosen:
    """A fixed list of training batches that is read again on each iteration."""

    feed: Batches
    indices: list[npt.NDArray[np.int64]]

    def __iter__(self) -> Iterator[Batch]:
        return self.feed.chosen(self.indices)
