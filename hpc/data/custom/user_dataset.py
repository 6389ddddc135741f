"""A user's map-style dataset of (input, target) pairs: read and convert one sample."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
from torch import Tensor

from structlearn.hpc.config.user_code import describe_user_error
from structlearn.hpc.data.custom.arrays import (
    Array,
    image_to_array,
    to_array,
    to_input_tensor,
)
from structlearn.hpc.data.custom.class_names import is_subset
from structlearn.hpc.data.custom.masks import MaskCounts, MaskEncoding, to_masks
from structlearn.hpc.data.custom.target_encoding import regression_targets, sequence_targets
from structlearn.hpc.data.dataset import PartName, Task
from structlearn.hpc.data.multilabel_targets import multilabel_targets
from structlearn.hpc.data.reading.rng import ThreadLocalRng
from structlearn.hpc.runtime.errors import RunError


class NotAPairError(RunError):
    """A sample is not an input and its target. Such a dataset is read as a tree."""


class MapStyleDataset(Protocol):
    """A map-style dataset in the sense of ``torch.utils.data``."""

    def __len__(self) -> int:
        """Return the number of samples."""
        ...

    def __getitem__(self, index: int, /) -> Any:
        """Return input and target of a sample."""
        ...


@dataclass(frozen=True, eq=False)
class UserDataset:
    """A user's map-style dataset, and what is known about its samples.

    Attributes:
        samples: the user's object.
        name: name of the function that returned it, for errors.
        part: the part of the data that it holds.
        seed: the master seed, which determines the random numbers that the object draws.
        task: the kind of task.
        outputs: number of model outputs.
        classes: int64 (N,) in a classification; else None.
        labelled: the fraction of each sample's tokens, labels or pixels that are not ignored, (N,); else None.
        scanned: the multi-label targets (N, K), or the classes in each mask, as read before the run; else None.
        mask_encoding: the encoding of a segmentation's masks; else None.
        unmatched: the classes before they were matched by name, which the fingerprint covers; None: `classes`.
        convert: converts inputs to the form that a trained model takes; None: no conversion.
    """

    samples: MapStyleDataset
    name: str
    part: PartName
    seed: int
    task: Task = "regression"
    outputs: int = 0
    classes: Tensor | None = None
    labelled: npt.NDArray[np.float64] | None = None
    scanned: Tensor | MaskCounts | None = None
    mask_encoding: MaskEncoding | None = None
    unmatched: Tensor | None = None
    convert: Callable[[Tensor], Tensor] | None = None

    def describe(self, number: int) -> str:
        """Return the name of a sample, for errors."""
        dataset: Any = self.samples
        index = number
        while is_subset(dataset) and len(dataset.indices) == len(dataset):
            dataset, index = dataset.dataset, int(dataset.indices[index])
        whole = f" (index {index} in the dataset of its Subset)" if index != number else ""
        return f"{self.name}: sample {number} of {self.part!r}{whole}"

    def read_raw(self, number: int, draw: int = 0) -> tuple[Tensor, Any]:
        """Return a sample's input as a tensor, and its target as it is given; both on the host.

        Args:
            number: the sample's index.
            draw: seed of the random numbers that the dataset draws meanwhile.

        Raises:
            RunError: the dataset raises an error, or does not return an (input, target) pair.
        """
        what = self.describe(number)
        try:
            with ThreadLocalRng(draw):
                sample = self.samples[number]
        except Exception as error:
            raise RunError(f"{what} cannot be read: {describe_user_error(error)}") from error
        if not _is_pair(sample):
            raise NotAPairError(
                f"{what} is of type {type(sample).__name__}; return an input and its target: (input, target)"
            )
        found = to_input_tensor(_add_batch_axis(sample[0]), f"{what}: its inputs", single=True)[0]
        target = sample[1].cpu() if isinstance(sample[1], Tensor) else sample[1]
        return found if self.convert is None else self.convert(found), target

    def read_mask(self, number: int, draw: int = 0) -> tuple[Tensor, Array]:
        """Return a sample's input, and its mask with the values that the dataset gives."""
        found, given = self.read_raw(number, draw)
        if hasattr(given, "getbands"):  # the palette indices of a PIL image are the classes
            given = np.asarray(given)
        what = f"{self.describe(number)}: the values of its mask"
        return found, to_masks(_add_batch_axis(given), found.dim() + 1, what)[0]

    def read_sample(self, number: int, draw: int) -> tuple[Tensor, Tensor]:
        """Return a sample, with its target in the form that the loss takes."""
        what = f"{self.describe(number)}: its targets" if self.classes is None else ""
        if self.mask_encoding is not None:
            found, mask = self.read_mask(number, draw)
            return found, self._check_classes(self.mask_encoding.encode(mask), what)
        found, given = self.read_raw(number, draw)
        if self.classes is not None:
            return found, self.classes[number]
        values = to_array(_add_batch_axis(given), what)
        if self.task == "regression":
            return found, regression_targets(values, what, single=True)[0].double()  # samples may differ in type
        if self.task == "multilabel":
            return found, multilabel_targets(values, what)[0]
        return found, self._check_classes(sequence_targets(values, what)[0], what)

    def _check_classes(self, target: Tensor, what: str) -> Tensor:
        if (largest := int(target.max())) >= self.outputs:
            raise RunError(f"{what} have {largest}, but before the run the largest was {self.outputs - 1}")
        return target


def _is_pair(sample: Any) -> bool:
    """Return whether a sample is an array of inputs and a target, which may be text."""
    if not isinstance(sample, tuple | list) or len(sample) != 2:
        return False
    for value, kinds in zip(sample, ("biuf", "biufU"), strict=True):
        try:
            if isinstance(value, Mapping) or (
                isinstance(value, tuple | list | str | None) and np.asarray(value).dtype.kind not in kinds
            ):
                return False
        except ValueError:  # entries of several shapes
            return False
    return True


def _add_batch_axis(value: Any) -> Any:
    """Add a leading batch axis to a value. A PIL image becomes (1, channels, height, width)."""
    if hasattr(value, "getbands"):
        return image_to_array(value)[None]
    return value[None] if isinstance(value, Tensor | np.ndarray) else [value]
