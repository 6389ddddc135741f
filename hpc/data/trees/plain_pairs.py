"""Give the batches of the plain path the faster loader and the features of built-in data, where they are two tensors.

The batches stay the same: arrays are then held on the device, and `landscape` or `signal` take the run.
"""

from dataclasses import dataclass, replace
from typing import Self

import torch
from torch import Tensor

from structlearn.hpc.data.custom.arrays import is_holdable
from structlearn.hpc.data.dataset import PartName, RawDataset, Samples, TensorSamples
from structlearn.hpc.data.input_conversion import describe_inputs
from structlearn.hpc.data.reading.lazy_rows import Rows
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.batcher import is_tensor_pair
from structlearn.hpc.data.trees.pair_samples import PairSamples
from structlearn.hpc.data.trees.targets import TRIAL_SAMPLES
from structlearn.hpc.data.trees.tree_dataset import training_batches_on_host
from structlearn.hpc.data.trees.tree_samples import TreeSamples


@dataclass(frozen=True, eq=False)
class PlainTensorSamples(TensorSamples):
    """Samples whose targets have any type and shape.

    Attributes:
        classes: the class of each sample, (N,), if the targets look like that; else None.
    """

    classes: Indices | None = None

    def select(self, index: Tensor) -> Self:
        """Return the samples with these indices."""
        return replace(super().select(index), classes=None if self.classes is None else self.classes[index.numpy()])

    @property
    def strata(self) -> Indices | None:
        """The classes."""
        return self.classes

    def known_targets(self) -> Tensor | None:
        """Return the classes, or targets that are finite numbers."""
        targets = self.targets
        if self.classes is None and isinstance(targets, Tensor) and targets.is_floating_point():
            return targets if targets.isfinite().all() else None
        return Samples.known_targets(self)

    def class_counts(self) -> Indices | None:  # type: ignore[override]
        """Return the number of samples of each class."""
        return None if self.classes is None else Samples.class_counts(self)


def with_tensors(source: RawDataset, tensors: dict[PartName, tuple[Rows, Rows]]) -> RawDataset:
    """Return a dataset that was read from inputs and targets for each part, with these in the place of its parts."""
    read = source.given_parts()
    return source.with_parts({name: PlainTensorSamples(*tensors[name], classes=read[name].strata) for name in read})


def as_pairs(source: RawDataset) -> RawDataset:
    """Return stacked samples by index as pairs, if their batches are two tensors."""
    if not isinstance(source.train, TreeSamples):
        return source
    batches = training_batches_on_host(source.train, TRIAL_SAMPLES, 1)
    if not all(is_tensor_pair(batch) and all(map(is_holdable, batch)) for batch in batches):
        return source
    size = batches[0][1].numel()
    parts = {
        name: PairSamples(part.dataset, part.part, part.batcher, part.indices, part.classes, target_size=size)
        for name, part in source.given_parts().items()
        if isinstance(part, TreeSamples)
    }
    details = {**source.details, **describe_inputs(torch.cat([inputs.flatten() for inputs, _ in batches]))}
    return replace(source, details=details).with_parts(parts)
