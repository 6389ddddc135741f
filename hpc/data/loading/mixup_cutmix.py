"""Random erasing, Mixup (Zhang 2018) and CutMix (Yun 2019), applied to a whole batch of images on its device.

The parameters are drawn on the host ahead of the step, so that no step has to synchronize with the device.
"""

from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn.functional import one_hot

from structlearn.hpc.config.sections.data_images import ImageAugment

MIXING_DRAWS: Final = 9
"""Uniform numbers for each image."""
Numbers = npt.NDArray[np.float64]


class BatchMixer:
    """Apply random erasing, Mixup and CutMix to batches.

    Args:
        config: the augmentations to apply.
        classes: number of classes.
    """

    def __init__(self, config: ImageAugment, classes: int) -> None:
        self._config, self._classes = config, classes
        self.soft = config.mixup > 0 or config.cutmix > 0
        """Whether targets become class probabilities."""
        self._any = self.soft or config.erase > 0

    def draw(self, uniform: Numbers, size: int) -> Tensor | None:
        """Return the parameters for a batch, float32 (N, 9); None if no augmentation is enabled.

        Args:
            uniform: uniform numbers in [0, 1), (N, MIXING_DRAWS).
            size: side length of the images.
        """
        if not self._any:
            return None
        config = self._config
        area, ratio = 0.02 + 0.31 * uniform[:, 1], np.exp(np.log(0.3) + np.log(3.3 / 0.3) * uniform[:, 2])
        area = np.where(uniform[:, 0] < config.erase, area, 0)
        erased = _pixel_boxes(np.sqrt(area / ratio), np.sqrt(area * ratio), uniform[:, 3:5], size)
        cut = uniform[:, 5] < (0.5 if config.mixup > 0 else 1) if config.cutmix > 0 else np.zeros(len(uniform), bool)
        lam = np.where(cut, _beta_quantile(uniform[:, 6], config.cutmix), _beta_quantile(uniform[:, 6], config.mixup))
        side = np.where(cut, np.sqrt(1 - lam), 0)
        pasted = _clipped_squares(side, uniform[:, 7:9], size)
        kept = np.where(cut, 1, lam)[:, None]
        return torch.from_numpy(np.concatenate([erased, pasted, kept], 1).astype(np.float32))

    def mix(self, images: Tensor, targets: Tensor, changes: Tensor | None) -> tuple[Tensor, Tensor]:
        """Erase and mix normalized images. Each image is mixed with its predecessor in the batch.

        Returns:
            The images, and their targets: class indices or, if images are mixed, probabilities, float32 (N, classes).
        """
        if changes is None:
            return images, targets
        if self._config.erase > 0:
            images = images.masked_fill(_box_mask(changes[:, :4], images), 0)  # 0 is the mean colour
        if not self.soft:
            return images, targets
        pasted = _box_mask(changes[:, 4:8], images)
        kept = changes[:, 8, None, None, None].expand_as(pasted).masked_fill(pasted, 0)
        images = images.roll(1, 0).lerp(images, kept)
        classes = one_hot(targets, self._classes).to(images.dtype)
        return images, classes.roll(1, 0).lerp(classes, kept.mean((1, 2, 3))[:, None])


def _beta_quantile(uniform: Numbers, parameter: float) -> Numbers:
    """Map uniform numbers to a symmetric beta distribution; all 1 if the parameter is 0."""
    if parameter == 0:
        return np.ones_like(uniform)
    from scipy.special import betaincinv

    found: Numbers = betaincinv(parameter, parameter, uniform)
    return found


def _pixel_boxes(height: Numbers, width: Numbers, position: Numbers, size: int) -> Numbers:
    """Return boxes (N, 4) as top, bottom, left and right in pixels. Their sides are given as fractions of `size`."""
    sides = np.round(np.clip(np.stack([height, width], 1), 0, 1) * size)
    first = np.floor(position * (size - sides + 1))
    return np.stack([first, first + sides], 2).reshape(-1, 4)


def _clipped_squares(side: Numbers, position: Numbers, size: int) -> Numbers:
    """Return boxes like `_pixel_boxes`: what lies inside the image of squares that are centered on any pixel."""
    center, half = np.floor(position * size), np.floor(side * size / 2)[:, None]
    return np.stack([center - half, center + half], 2).clip(0, size).reshape(-1, 4)


def _box_mask(boxes: Tensor, images: Tensor) -> Tensor:
    """Return a mask of the pixels inside each image's box, bool (N, 1, H, W)."""
    top, bottom, left, right = boxes[:, :, None].unbind(1)
    down: Any = torch.arange(images.shape[2], device=images.device)
    across: Any = torch.arange(images.shape[3], device=images.device)
    rows, columns = (down >= top) & (down < bottom), (across >= left) & (across < right)
    inside: Tensor = (rows[:, :, None] & columns[:, None, :])[:, None]
    return inside
