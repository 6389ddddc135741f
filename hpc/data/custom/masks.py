"""The targets of a segmentation: masks with a class number for each pixel or voxel.

Mask files use the value 255 in three ways, which the other values tell apart:

| values in the masks | 255 is | example |
|---|---|---|
| 0 and 255 | the foreground, class 1 | black and white images |
| class numbers, and 255 far above them | the void label, which is ignored | Pascal VOC, Cityscapes |
| class numbers that reach up to 255 | a class | ADE20K with all its classes |
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.hpc.data.custom.arrays import Array, to_array
from structlearn.hpc.data.dataset import PartName
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.regularizers.label_smoothing import IGNORE_INDEX

Integers = npt.NDArray[np.int64]

WHITE: Final = 255
MAX_CLASSES: Final = 10_000
"""Limit on class numbers. The model has an output channel for each number up to the largest."""
MIN_VOID_GAP: Final = 5
"""255 is a class if a number this close to it is one."""
MAX_UNCHECKED_CLASSES: Final = 40
"""Beside 255, larger numbers are taken for gray levels if most of the numbers below them do not occur."""


class MaskCounts(NamedTuple):
    """The number of pixels of each value in each mask, as a sparse table with one entry for each pair."""

    samples: Integers
    values: Integers
    pixels: Integers

    @classmethod
    def of_mask(cls, mask: Array) -> Self:
        """Count the values of one mask, as :func:`to_masks` returns it."""
        counts = np.bincount(np.subtract(mask.ravel(), IGNORE_INDEX, dtype=np.int64))
        present = np.flatnonzero(counts)
        return cls(np.zeros(len(present), np.int64), present + IGNORE_INDEX, counts[present])

    @classmethod
    def join(cls, tables: Sequence[MaskCounts]) -> Self:
        """Concatenate the counts of single masks, and number these in their order."""
        _, values, pixels = map(np.concatenate, zip(*tables, strict=True))
        return cls(np.repeat(np.arange(len(tables)), [len(table.values) for table in tables]), values, pixels)

    def select(self, samples: Integers) -> Self:
        """Return the entries of these samples."""
        chosen = np.isin(self.samples, samples)
        return type(self)(self.samples[chosen], self.values[chosen], self.pixels[chosen])

    def class_counts(self) -> Integers:
        """Return the number of pixels of each class, without the ignored ones."""
        kept = self.values >= 0
        return np.bincount(self.values[kept], self.pixels[kept]).astype(np.int64)

    def labelled_fractions(self) -> npt.NDArray[np.float64]:
        """Return the fraction of each mask's pixels that are not ignored."""
        return np.bincount(self.samples, self.pixels * (self.values >= 0)) / np.bincount(self.samples, self.pixels)


def encode_masks(masks: Array, white: int) -> Tensor:
    """Return masks as int64 targets, with `white` in the place of 255. The user's array is not changed."""
    targets = masks.astype(np.int64, order="C", copy=bool(masks.max() >= WHITE) or not masks.flags.writeable)
    if white != WHITE and (is_white := targets == WHITE).any():
        targets[is_white] = white
    return torch.from_numpy(targets)


def to_masks(values: Any, input_axes: int, what: str) -> Array:
    """Return masks as integers (N, *size), without a channel axis.

    Args:
        values: the masks; with a single channel first or last, or without one.
        input_axes: number of axes of the inputs, (N, C, *size).
        what: name of the masks in errors, in the plural.

    Raises:
        ConfigError: they have several channels, or values that are no class numbers.
    """
    masks = to_array(values, what)
    if masks.ndim >= max(input_axes, 3) and 1 in {masks.shape[1], masks.shape[-1]}:
        masks = masks.squeeze(1 if masks.shape[1] == 1 else -1)
    if masks.ndim >= max(input_axes, 4):
        raise ConfigError(
            f"{what} have the shape {masks.shape[1:]}, with as many axes as an input, but a mask has one class number "
            f"for each pixel and no channels. Take the argmax of one-hot masks, map colors to class numbers, and give "
            f"volumes inputs with a channel axis"
        )
    if masks.dtype.kind == "U" or masks.ndim < max(2, min(input_axes - 1, 3)):
        raise ConfigError(
            f"{what} are {masks.dtype} of the shape {masks.shape[1:]}, but a segmentation needs a mask with a class "
            f"number for each pixel, (height, width); for one class for each sample set data.task: classification"
        )
    if masks.dtype.kind == "f" and len(odd := masks[masks != np.floor(masks)]):
        raise ConfigError(
            f"{what} have {odd[0]:g}, but masks hold class numbers; do not scale them (ToTensor divides by 255), and "
            f"resize them with nearest-neighbor interpolation"
        )
    if masks.min() < 0 and len(negative := masks[(masks < 0) & (masks != IGNORE_INDEX)]):
        raise ConfigError(
            f"{what} have {negative.min():g}, but classes are numbered from 0; mark pixels without a label with "
            f"{IGNORE_INDEX}, which is ignored"
        )
    if float(masks.max()) >= MAX_CLASSES:
        raise ConfigError(
            f"{what} have {masks.max():g}, but classes are numbered from 0 to at most {MAX_CLASSES - 1}; renumber "
            f"them, and mark pixels without a label with {IGNORE_INDEX}"
        )
    return masks if masks.dtype.kind in "iub" else masks.astype(np.int16)


def find_mask_classes(
    values: Mapping[PartName, Integers], name: str, trained: Mapping[str, Any] | None = None
) -> tuple[int, int, tuple[str, ...]]:
    """Return the number of classes, the target that 255 stands for, and notes for the user.

    Args:
        values: the values in the masks of each part.
        name: name of the user's function, for messages.
        trained: ``DataSet.metadata`` of a model that is only evaluated. Its masks' encoding is kept.

    Raises:
        ConfigError: the training masks have fewer than two classes, or the values look like gray levels.
    """
    present = np.unique(np.concatenate(list(values.values())))
    present = present[present >= 0]
    white = trained["mask_255"] if trained and "mask_255" in trained else _meaning_of_white(present, name)
    largest = int(np.where(present == WHITE, white, present).max(initial=0))
    if trained:
        return max(largest + 1, trained["outputs"]), white, ()
    in_training = np.setdiff1d(np.where(values["train"] == WHITE, white, values["train"]), IGNORE_INDEX)
    if len(in_training) < 2:
        found = f"only the class {in_training[0]}" if len(in_training) else "only ignored pixels"
        raise ConfigError(f"{name}: the masks of 'train' have {found}; give two classes or more, with the background")
    notes = []
    if WHITE in present and white != WHITE:
        meaning = "the foreground, class 1" if white == 1 else f"the void label, and is ignored like {IGNORE_INDEX}"
        notes.append(f"data: the masks have {largest + 1} classes; 255 is taken for {meaning}")
    if len(absent := np.setdiff1d(np.arange(largest + 1), in_training)):
        notes.append(
            f"data: the masks have classes up to {largest}, but {len(absent)} of these, such as {absent[0]}, are in no "
            f"training mask; the model has an output for each all the same"
        )
    return largest + 1, white, tuple(notes)


def _meaning_of_white(present: Integers, name: str) -> int:
    """Return the target that 255 stands for. If it does not occur, a random padding may still bring it as void."""
    others = present[present != WHITE]
    largest = int(others.max(initial=0))
    if WHITE in present and largest >= MAX_UNCHECKED_CLASSES and 4 * len(others) < min(largest, WHITE):
        raise ConfigError(
            f"{name}: the masks have the values {', '.join(map(str, others[:6]))}{', ...' * (len(others) > 6)} and "
            f"255, which look like gray levels; number the classes from 0 without gaps, and mark pixels without a "
            f"label with {IGNORE_INDEX}"
        )
    if largest >= WHITE - MIN_VOID_GAP:
        return WHITE
    return 1 if WHITE in present and largest == 0 else IGNORE_INDEX
